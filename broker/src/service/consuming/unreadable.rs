//! Sets aside leased messages whose bodies the disk cannot read, so that the others are delivered.
//!
//! A read error may pass, and in a cluster another member has the bodies. So unlike a corrupt message, such a message
//! does not become a dead letter. It is due again a few seconds later, and keeps its attempts and its place in its key's
//! order.

use millpond_queue::Level;

use crate::service::Context;

/// Returns whether the feature level allows [`Input::SetAside`](crate::shard::io::Input::SetAside).
pub(crate) async fn can_set_aside(context: &Context) -> bool {
    context.shard.inspect(|shard| shard.queue().has_level(Level::Holds)).await == Ok(true)
}
