//! Warns before a command removes something that its user may not know to be at stake.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use millpond_client::{Client, Offset};
use millpond_queue::counted;
use serde_json::json;

use crate::output::{self, Format};

/// Warns if an empty payload is to replace one that is not, which is what a failed command in a pipe leads to. The
/// broker keeps no copy, so the warning has the whole old payload, in the form that `send --input jsonl` reads.
pub fn warn_of_emptied_payload(owner: &str, old: &[u8], new: &[u8], format: Format) {
    if old.is_empty() || !new.is_empty() {
        return;
    }
    let saved = match std::str::from_utf8(old) {
        Ok(text) => json!({"payload": text}),
        Err(_) => json!({"payload_base64": STANDARD.encode(old)}),
    };
    let text = format!("the new payload of {owner} is empty, and replaces this one: {saved}");
    output::warn(format, text);
}

/// Warns if a reader of a subscription's dead letters, such as an `on_dead` hook, is behind, and so may never get those
/// that are about to be removed. `offsets` are theirs, or empty if they are selected in another way.
pub async fn warn_of_unread_dead_letters(
    client: &Client,
    topic: &str,
    subscription: &str,
    offsets: &[Offset],
    format: Format,
) {
    // The removal itself reports any error, and the token may lack the right to read the dead-letter topic.
    let Ok(source) = client.subscription(topic, subscription).await else {
        return;
    };
    let readers = client.subscriptions(&source.dead_letter).await;
    for reader in readers.unwrap_or_default() {
        let may_be_unread = offsets.is_empty() || offsets.iter().any(|at| *at >= reader.floor);
        if source.dead > 0 && reader.backlog > 0 && may_be_unread {
            let text = format!(
                "{}/{} has yet to handle {}, and will not get any of them that this command removes",
                reader.topic,
                reader.name,
                counted(reader.backlog, "dead letter")
            );
            output::warn(format, text);
        }
    }
}
