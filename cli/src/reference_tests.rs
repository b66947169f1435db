//! Checks the exit codes and the keys of topic files in the manual against the code.

use millpond_api::settings::{Settings, SubscriptionSettings, TopicSettings};

#[test]
fn the_error_reference_lists_every_exit_code() {
    // Scan the sources, so that a new constant or signal cannot be overlooked.
    let constants =
        include_str!("failure/mod.rs").lines().filter_map(|line| line.split_once(": u8 = "));
    let signals =
        include_str!("failure/stop.rs").lines().filter_map(|line| line.split_once(" => "));
    let codes = constants
        .chain(signals)
        .filter_map(|(_, code)| code.trim_end_matches([';', ',']).parse().ok());
    let mut expected: Vec<u8> = codes.chain([0]).collect();
    expected.sort_unstable();

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/errors.md");
    let page = std::fs::read_to_string(path).unwrap();
    let (_, section) = page.split_once("## Exit codes").unwrap();
    let first_cell = |row: &str| row.split('|').nth(1)?.trim().parse().ok();
    let documented: Vec<u8> = section.lines().filter_map(first_cell).collect();
    assert_eq!(documented, expected);
}

#[test]
fn every_key_of_a_topic_file_is_documented() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/use/topic-files.md");
    let page = std::fs::read_to_string(path).unwrap();
    let of_topic = TopicSettings::TABLE.iter().map(|setting| setting.name);
    let of_subscription = SubscriptionSettings::TABLE.iter().map(|setting| setting.name);
    for key in of_topic.chain(of_subscription).chain(["from"]) {
        assert!(page.contains(&format!("`{key}`")), "`{key}` is not documented");
    }
}
