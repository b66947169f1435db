//! Checks the tables in the error reference and the protocol description against the code.

use std::fmt::Debug;
use std::path::Path;

use crate::wire::frame::FrameType;
use crate::{ErrorClass, ErrorCode};

#[test]
fn the_error_reference_lists_every_code_with_its_class() {
    let known =
        (0..=u16::MAX).map(ErrorCode::from).filter(|code| !matches!(code, ErrorCode::Unknown(_)));
    let row = |code: ErrorCode| {
        let retry = match code.class() {
            ErrorClass::Retriable | ErrorClass::Backpressure => "yes",
            _ => "no",
        };
        format!("{} {code:?} {} {retry}", u16::from(code), snake_case(code.class()))
    };
    let expected: Vec<_> = known.map(row).collect();
    assert_eq!(numbered_rows("reference/errors.md", "Error codes", 4), expected);
}

#[test]
fn the_protocol_description_lists_every_frame_type() {
    let row = |kind: &FrameType| format!("{} {kind:?}", *kind as u8);
    let expected: Vec<_> = FrameType::ALL.iter().map(row).collect();
    assert_eq!(numbered_rows("internals/protocol.md", "Frames", 2), expected);
}

/// Returns the first `columns` cells, joined by spaces, of each table row in a section that starts with a number.
fn numbered_rows(page: &str, heading: &str, columns: usize) -> Vec<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs").join(page);
    let text = std::fs::read_to_string(path).unwrap();
    let section = text.split("\n## ").find(|section| section.starts_with(heading));
    let rows = section.unwrap().lines().filter_map(|line| line.strip_prefix("| "));
    rows.filter(|row| row.starts_with(|c: char| c.is_ascii_digit()))
        .map(|row| {
            let cells = row.split('|').take(columns).map(|cell| cell.trim_matches([' ', '`']));
            cells.collect::<Vec<_>>().join(" ")
        })
        .collect()
}

fn snake_case(variant: impl Debug) -> String {
    let mut name = String::new();
    for letter in format!("{variant:?}").chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}
