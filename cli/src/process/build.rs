//! How this program was compiled.

pub const IS_OPTIMIZED: bool = !matches!(env!("MILLPOND_OPT_LEVEL").as_bytes(), b"0");

pub const UNOPTIMIZED_WARNING: &str = "this build is unoptimized, and many times slower than a release; \
    for production or measurements, install one with `cargo install --locked --path cli`";

/// Returns the commit, if it is known, and whether the build is optimized, as in `1a2b3c4d, optimized`.
pub fn description() -> String {
    let level = if IS_OPTIMIZED { "optimized" } else { "unoptimized" };
    match env!("MILLPOND_VERSION").split(['(', ')']).nth(1) {
        Some(commit) => format!("{commit}, {level}"),
        None => level.to_owned(),
    }
}
