//! Reads a file of request headers, with one `NAME=VALUE` or `Name: value` on each line.
//!
//! The values are usually keys, so an error gives only the number of its line.

use std::fs::File;
use std::path::Path;

use hyper::header::{HeaderName, HeaderValue};
use millpond_net::credentials::FILE_BYTES_MAX;
use millpond_parse::text_file;

/// Maximum number of configured headers in a request.
pub(super) const HEADERS_MAX: usize = 64;

/// A line of the file that holds a header.
pub(super) struct HeaderLine {
    pub number: usize,
    pub name: HeaderName,
    pub value: HeaderValue,
    /// Whether the line has the form `NAME=VALUE`.
    pub is_assignment: bool,
}

/// Returns the file's headers in order, or the reason why it cannot be used. Skips blank lines and comments.
pub(super) fn read(path: &Path) -> Result<Vec<HeaderLine>, String> {
    let file = File::open(path).map_err(|error| error.to_string())?;
    let text = text_file::read(file, FILE_BYTES_MAX).map_err(|error| error.to_string())?;
    let mut headers = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let found = parse(number, line).filter(|_| headers.len() < HEADERS_MAX);
        headers.push(found.ok_or_else(|| {
            format!("line {number} must be NAME=VALUE, and there may be {HEADERS_MAX} such lines")
        })?);
    }
    Ok(headers)
}

fn parse(number: usize, line: &str) -> Option<HeaderLine> {
    // A name cannot contain either character, so the first one ends it.
    let (name, value) = line.split_once(['=', ':'])?;
    let is_assignment = line[name.len()..].starts_with('=');
    let (name, value) = header(name, value)?;
    Some(HeaderLine { number, name, value, is_assignment })
}

pub(super) fn header(name: &str, value: &str) -> Option<(HeaderName, HeaderValue)> {
    // As text, a value outside ASCII would be refused here, and the caller could not name the cause.
    Some((name.trim().parse().ok()?, HeaderValue::from_bytes(value.trim().as_bytes()).ok()?))
}
