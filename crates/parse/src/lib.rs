//! Parsers for values and text files that people write. The command line, the files and the HTTP API use them,
//! so all accept the same spellings and give the same errors.
//!
//! This crate is a part of Millpond's own programs, and may change in any release. Applications use `millpond-client`.

pub mod address;
pub mod count;
pub mod doubt;
pub mod duration;
pub mod encoding;
pub mod json_shape;
pub mod rate;
pub mod size;
pub mod text_file;
pub mod toml_shape;

/// Trims `text` and replaces each run of white space, including no-break spaces, with one space.
fn normalize_spaces(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns true if `separator` appears between two digits, as the comma does in `1,500`.
fn separates_digits(text: &str, separator: u8) -> bool {
    text.as_bytes()
        .windows(3)
        .any(|w| w[0].is_ascii_digit() && w[1] == separator && w[2].is_ascii_digit())
}
