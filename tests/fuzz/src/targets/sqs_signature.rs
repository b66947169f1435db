//! Fuzzes the parser of Signature Version 4. A signature that it accepts covers the host and the action, and its
//! canonical request is not much larger than the request.

use crate::sqs::signature::{RequestHead, Signature};

pub fn check(input: &[u8]) {
    // The first line is the path with the query string, and each other line is `name:value`.
    let mut lines = input.split(|&byte| byte == b'\n');
    let target = String::from_utf8_lossy(lines.next().unwrap_or_default());
    let (path, query) = target.split_once('?').unwrap_or((&target, ""));
    let headers = lines.filter_map(|line| {
        let at = line.iter().position(|&byte| byte == b':')?;
        Some((str::from_utf8(&line[..at]).ok()?, &line[at + 1..]))
    });
    let mut head = RequestHead { method: "POST", path, query, headers: headers.collect() };
    let Ok(Some(signature)) = Signature::parse(&head) else {
        return;
    };
    assert!(signature.day().bytes().all(|byte| byte.is_ascii_digit()));
    assert!(!signature.region.contains([':', '/', '\n']));

    let canonical = signature.canonical_request(&head, "hash");
    // An invalid byte becomes three here, and each of those is escaped as three.
    assert!(canonical.len() <= 12 * input.len() + 256);
    for name in ["host", "x-amz-target"] {
        if let Some(at) = head.headers.iter().position(|header| header.0 == name) {
            let original = std::mem::replace(&mut head.headers[at].1, b"\0");
            let is_changed = original.trim_ascii() != b"\0";
            assert_eq!(signature.canonical_request(&head, "hash") != canonical, is_changed);
            head.headers[at].1 = original;
        }
    }
}
