//! Limits the public items that the documentation hides.
//!
//! A hidden method of a public type is still offered to every user. An item that only the project's own programs need belongs in
//! its crate's `internal` module.

use std::path::Path;

const HIDDEN_MAX: usize = 15;
const DIRECTORIES: [&str; 6] =
    ["broker/src", "cli/src", "client/src", "crates", "queue/src", "wal/src"];

#[test]
fn few_public_items_are_hidden() {
    let mut places = Vec::new();
    for directory in DIRECTORIES {
        find_hidden(&Path::new(env!("CARGO_MANIFEST_DIR")).join(directory), &mut places);
    }
    assert!(places.iter().any(|place| place.contains("client/src/lib.rs")), "{places:#?}");
    assert!(places.len() <= HIDDEN_MAX, "{} are hidden: {places:#?}", places.len());
}

/// Appends the file and the line of each attribute that hides an item.
fn find_hidden(path: &Path, places: &mut Vec<String>) {
    if path.is_dir() {
        for entry in path.read_dir().unwrap() {
            find_hidden(&entry.unwrap().path(), places);
        }
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        let text = std::fs::read_to_string(path).unwrap();
        for (number, line) in (1..).zip(text.lines()) {
            if line.contains("doc(hidden)") {
                places.push(format!("{}:{number}", path.display()));
            }
        }
    }
}
