//! Lists the keys of a subscription. The queue knows only their hashes, so each key is read from one of its messages.

use std::time::{Duration, Instant};

use bytes::Bytes;
use millpond_protocol::call::{KeyList, KeyStatus, ListKeys};
use millpond_protocol::limits::{KEY_BYTES_MAX, PAGE_ROWS_MAX};
use millpond_protocol::{ErrorCode, MessageView, Timestamp, WireError};
use millpond_queue::{Collection, KeyPage, KeyView, Queue};

use crate::service::Context;
use crate::service::access::auth::Caller;
use crate::service::admin::tasks::Handler;
use crate::service::admin::{PAGE_BYTES, query};
use crate::service::consuming::body_reader::BodyReader;
use crate::shard::admin::messages;
use crate::shard::admin::properties::properties;

properties! {
    ListKeys(c) => query("subscription.keys", &[&c.topic, &c.subscription], Messages(&c.topic)).reads_log();
}

/// The number of keys that the shard selects at once.
const SLICE_KEYS_MAX: usize = 32;
/// The time after which a page ends with the slice that is being read.
const PAGE_TIME: Duration = Duration::from_millis(500);

const _: () = assert!(PAGE_ROWS_MAX as usize * (KEY_BYTES_MAX + 128) <= PAGE_BYTES);

impl Handler for ListKeys {
    async fn run(self, context: &Context, _: &Caller) -> Result<KeyList, WireError> {
        let limit = self.limit.clamp(1, PAGE_ROWS_MAX) as usize;
        let deadline = Instant::now() + PAGE_TIME;
        let mut reader = BodyReader::new(&context.bodies);
        let mut list = KeyList::default();
        list.next = Some(self.from);
        while let Some(from) = list.next {
            let max = (limit - list.keys.len()).min(SLICE_KEYS_MAX);
            let call = ListKeys { from, ..self.clone() };
            let slice = query(context, move |queue, now| select(queue, &call, max, now)).await?;
            for view in slice.keys {
                list.keys.push(status(&view, read_key(&mut reader, &view).await?));
            }
            list.next = slice.next;
            if list.keys.len() >= limit || Instant::now() >= deadline {
                break;
            }
        }
        Ok(list)
    }
}

fn select(
    queue: &Queue,
    call: &ListKeys,
    max: usize,
    now: Timestamp,
) -> Result<KeyPage, WireError> {
    let page = match messages::collection(queue, &call.topic, Some(&call.subscription))? {
        Collection::Subscription(id) => queue.keys(id, call.from, call.only_blocked, max, now),
        _ => None,
    };
    page.ok_or_else(|| {
        let text = format!(
            "subscription {}/{} does not track keys, because it has neither order by key nor fair sharing",
            call.topic, call.subscription
        );
        WireError::new(ErrorCode::WrongMode, text)
    })
}

async fn read_key(reader: &mut BodyReader<'_>, view: &KeyView) -> Result<Option<Bytes>, WireError> {
    let Some(body) = view.body else {
        return Ok(Some(Bytes::new()));
    };
    let run = reader.read(body, std::iter::empty()).await?;
    let message = run.as_ref().and_then(|run| MessageView::split(&run.messages).ok());
    // Copied, so that the page does not keep whole records in memory.
    Ok(message.map(|(message, _)| Bytes::copy_from_slice(message.key())))
}

fn status(view: &KeyView, key: Option<Bytes>) -> KeyStatus {
    let mut status = KeyStatus::default();
    status.key = key;
    status.backlog = view.backlog;
    status.in_flight = view.leases;
    status.holder = view.holder;
    status.holder_due = view.holder_due;
    status.holder_failures = view.holder_failures;
    status.rate_limited_until = view.rate_limited_until;
    status.dead_letters = view.dead_letters;
    status.is_blocked = view.is_blocked;
    status
}
