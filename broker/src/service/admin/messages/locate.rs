//! Finds the topic, the subscription and the offset for which the ID of a message stands.

use millpond_protocol::WireError;
use millpond_protocol::call::{LocateMessage, MessageLocation};
use millpond_protocol::limits::FATES_MAX;
use millpond_protocol::message_id::MessageId;
use millpond_queue::Queue;

use crate::service::Context;
use crate::service::access::auth::Caller;
use crate::service::admin::query;
use crate::service::admin::tasks::Handler;
use crate::shard::admin::properties::properties;

properties! {
    // The topic is not known in advance, so the handler checks the rights.
    LocateMessage(_) => query("message.locate", &[], Nothing);
}

impl Handler for LocateMessage {
    async fn run(self, context: &Context, caller: &Caller) -> Result<MessageLocation, WireError> {
        let id: MessageId = self.id.parse()?;
        let location = query(context, move |queue, _| {
            Ok(locate(queue, id, &self.preferred).unwrap_or_default())
        });
        let location = location.await?;
        match location.topic.as_deref() {
            // The caller must not learn the topic's name.
            Some(topic) if !caller.sees(Some(topic)) => {
                Err(caller.forbidden("has no scope for the topic of this message"))
            }
            _ => Ok(location),
        }
    }
}

fn locate(queue: &Queue, id: MessageId, preferred: &str) -> Option<MessageLocation> {
    let place @ (topic, _) = queue.place_of(id)?;
    let mut location = MessageLocation::default();
    location.topic = Some(queue.name_of_topic(topic)?.to_owned());
    let names = || queue.queue_subscription_names(topic);
    location.subscriptions = if names().any(|name| name == preferred) {
        vec![preferred.to_owned()]
    } else {
        names().take(FATES_MAX).map(str::to_owned).collect()
    };
    let subscription = location.subscriptions.first().map(String::as_str);
    location.offset = queue.present_offset(place, subscription);
    Some(location)
}
