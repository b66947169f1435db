//! A reader of a stream that keeps a state: the IDs of all messages so far, with a checkpoint.
//!
//! The state is the application's last row of the kind `saved`, so all readers of all workers share it.

use std::fs::File;

use millpond_client::{Error, StreamCheckpoint, StreamEvent, StreamMessage, StreamSubscription};
use serde::Deserialize;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::plan::{BatchPlan, PLAN};
use crate::world::{RETRY, call, write};

#[derive(Clone, Default, PartialEq, Deserialize)]
struct State {
    ids: Vec<String>,
    checkpoint: StreamCheckpoint,
}

/// Reads until it has saved this many batches, or until another reader has changed the state.
pub async fn take_turn(
    topic: &str,
    stream: &mut StreamSubscription,
    plan: BatchPlan,
    mut batches: u32,
) -> Result<(), Error> {
    let mut state = None;
    let fault = |text: String| write(json!({ "kind": "stream_fault", "app": topic, "text": text }));
    while batches > 0 {
        let Ok(event) = timeout(plan.cancel_after(), stream.next_batch_event(plan.limits())).await
        else {
            continue;
        };
        match (event?, state.take()) {
            (StreamEvent::Activated { .. }, None) => state = Some(State::load(topic)),
            (StreamEvent::Revoked, Some(_)) => {}
            (StreamEvent::Message(batch), Some(before)) => {
                let after =
                    before.after(topic, &batch).await.inspect_err(|gap| fault(gap.to_string()))?;
                if !after.replace(&before, topic) {
                    return Ok(());
                }
                drop(stream.commit(batch[batch.len() - 1].next_offset()));
                state = Some(after);
                batches -= 1;
            }
            (event, _) => fault(format!("{event:?} is out of order")),
        }
    }
    Ok(())
}

impl State {
    fn load(topic: &str) -> Self {
        let table = std::fs::read_to_string(&PLAN.table).expect("the table exists");
        // Another worker may be writing the last row.
        let (table, _) = table.rsplit_once('\n').unwrap_or_default();
        let app = format!(r#""app":"{topic}""#);
        let is_saved = |row: &&str| row.contains(r#""kind":"saved""#) && row.contains(&app);
        let last = table.lines().rfind(is_saved);
        last.map_or_else(Self::default, |row| {
            serde_json::from_str(row).expect("`replace` wrote it")
        })
    }

    async fn after(&self, topic: &str, batch: &[StreamMessage]) -> Result<Self, Error> {
        let mut next = self.clone();
        for message in batch {
            if next.checkpoint.try_advance(message)? {
                let id = String::from_utf8_lossy(message.payload()).into_owned();
                while call(topic, &id, &id, "handle").await.is_err() {
                    sleep(RETRY / 2).await;
                }
                next.ids.push(id);
            }
        }
        Ok(next)
    }

    /// Saves this state, unless a reader has saved another since `before`. A reader that is busy learns of a takeover too late.
    fn replace(&self, before: &Self, topic: &str) -> bool {
        let table = File::open(&PLAN.table).expect("the table exists");
        table.lock().expect("the table can be locked");
        let is_current = Self::load(topic) == *before;
        if is_current {
            write(
                json!({ "kind": "saved", "app": topic, "ids": self.ids, "checkpoint": self.checkpoint }),
            );
        }
        is_current
    }
}
