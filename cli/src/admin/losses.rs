//! Guards against a command that removes something which its user may not know to be at stake.

use millpond_client::{Client, Offset};
use millpond_queue::counted;

use crate::failure::InputError;
use crate::output::{self, Format};

/// Refuses to replace a payload with an empty one, which is what a failed command in a pipe leads to. The broker keeps
/// no copy of the old one.
pub fn refuse_emptied_payload(owner: &str, old: &[u8], new: &[u8]) -> Result<(), InputError> {
    if new.is_empty() && !old.is_empty() {
        Err(InputError::EmptiedPayload(owner.to_owned()))
    } else {
        Ok(())
    }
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
