//! Compares the OpenAPI document that the broker serves with the one that the types give.

use std::path::Path;

#[test]
fn the_served_document_is_the_generated_one() {
    let path =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../broker/src/http/native/openapi.json");
    let generated = format!("{:#}\n", millpond_api::openapi::document());
    let is_current = std::fs::read_to_string(&path).unwrap() == generated;
    if !is_current && std::env::var_os("MILLPOND_BLESS").is_some() {
        return std::fs::write(&path, generated).unwrap();
    }
    assert!(is_current, "openapi.json is out of date; run `.ci/generated --write`");
}
