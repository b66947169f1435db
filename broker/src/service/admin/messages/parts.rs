//! Lists the parts of a follow-up, with their states and results.

use millpond_protocol::call::{ListParts, PartPage};
use millpond_protocol::message_id::MessageId;
use millpond_protocol::{ErrorCode, WireError};
use millpond_queue::Queue;

use crate::service::Context;
use crate::service::access::auth::{Action, Caller};
use crate::service::admin::lookup::audit_denial;
use crate::service::admin::query;
use crate::service::admin::tasks::Handler;
use crate::shard::admin::properties::properties;

const AUDITED_AS: &str = "message.parts";
/// A page has about 1 MiB. It exists as a reply, and then twice as text.
const REPLY_BYTES: u64 = 4 << 20;

properties! {
    // The topics are not known in advance, so the handler checks the rights.
    ListParts(_) => Properties { reply_bytes: REPLY_BYTES, ..query(AUDITED_AS, &[], Nothing) };
}

impl Handler for ListParts {
    async fn run(self, context: &Context, caller: &Caller) -> Result<PartPage, WireError> {
        let id = self.id.parse::<MessageId>()?;
        let reader = caller.clone();
        let listed = query(context, move |queue, _| list(queue, &reader, id, &self));
        let audit = |error: &WireError| {
            audit_denial(context, caller, AUDITED_AS, &id.to_string(), error);
        };
        listed.await.inspect_err(audit)
    }
}

fn list(
    queue: &Queue,
    caller: &Caller,
    id: MessageId,
    call: &ListParts,
) -> Result<PartPage, WireError> {
    let place = queue.place_of(id);
    let Some((place, topic)) = place.zip(place.and_then(|(id, _)| queue.name_of_topic(id))) else {
        let text = "no message has this ID: it is of another broker, or its topic was deleted";
        return Err(WireError::new(ErrorCode::OffsetOutOfRange, text));
    };
    if !caller.sees(Some(topic)) {
        // The caller has not named the topic, and must not learn its name.
        return Err(caller.forbidden("may not read the topic of this message"));
    }
    caller.authorize(Action::Read, Some(topic))?;
    let limits = caller.limits().cloned().unwrap_or_default();
    let page = queue.list_parts(place, call, &limits);
    page.map_err(|error| caller.denial(error))
}
