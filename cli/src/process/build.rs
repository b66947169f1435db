//! How this program was compiled.

pub const IS_OPTIMIZED: bool = !matches!(env!("MILLPOND_OPT_LEVEL").as_bytes(), b"0");

pub const UNOPTIMIZED_WARNING: &str = "this build is unoptimized, and many times slower than a release; \
    for production or measurements, install one with `cargo install --locked --path cli`";
