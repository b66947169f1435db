//! Selects the finished messages whose history is to be erased, a bounded slice at a time.

use millpond_protocol::call::{MessageOutcome, PurgeFinished};
use millpond_protocol::{ErrorCode, Offset, SubscriptionId, Timestamp, WireError};

use crate::level::Level;
use crate::limits::STEP_ROWS_MAX;
use crate::queue::Queue;

/// The maximum number of tasks in a selection.
const TASKS_MAX: usize = 1_000;
const ERASABLE: [MessageOutcome; 6] = [
    MessageOutcome::Acked,
    MessageOutcome::Cancelled,
    MessageOutcome::Replaced,
    MessageOutcome::Expired,
    MessageOutcome::Skipped,
    MessageOutcome::Filtered,
];

/// The messages for one `EraseFinished` record.
#[derive(Clone, Debug)]
pub struct Erasure {
    pub subscription: SubscriptionId,
    /// In rising order.
    pub offsets: Vec<Offset>,
    /// They were all finished before this time, and none can be finished again before it.
    pub before: Timestamp,
    /// The start of the next slice, unless this is the last one.
    pub next: Option<Offset>,
}

impl Queue {
    /// Returns the next slice of the messages with the call's outcomes and time. The caller must apply its tasks, which
    /// only the bodies name, and then its limit.
    pub fn plan_erasure(
        &self,
        id: SubscriptionId,
        call: &PurgeFinished,
    ) -> Result<Erasure, WireError> {
        check_selection(call)?;
        self.check_erasure_level()?;
        let latest = self.last.next();
        let mut erasure = Erasure {
            subscription: id,
            offsets: Vec::new(),
            before: call.finished_before.map_or(latest, |time| time.min(latest)),
            next: None,
        };
        let Some((sub, topic)) = self.subscription_and_topic(id) else {
            return Ok(erasure);
        };
        let (start, mut steps) = (call.from.0.max(topic.first_remembered()), 0);
        for (run, ending) in sub.history.retained.ascending(start) {
            let is_wanted = !ending.is_tombstone()
                && ending.at < erasure.before
                && call.outcomes.contains(&ending.cause.outcome());
            for offset in run {
                if steps == STEP_ROWS_MAX {
                    erasure.next = Some(Offset(offset));
                    return Ok(erasure);
                }
                steps += 1;
                if !is_wanted {
                    break;
                }
                // Its latest ending may be one that removed it from the topic, which is in no run here.
                if sub.can_erase(offset, topic) && !sub.history.was_removed_after(offset, ending.at)
                {
                    erasure.offsets.push(Offset(offset));
                }
            }
        }
        Ok(erasure)
    }

    pub(crate) fn check_erasure_level(&self) -> Result<(), WireError> {
        let text = "removing finished messages needs feature level 4; upgrade every member, and run `millpond cluster upgrade`";
        let has_level = self.has_level(Level::Tasks).then_some(());
        has_level.ok_or_else(|| WireError::new(ErrorCode::InvalidPolicy, text))
    }
}

fn check_selection(call: &PurgeFinished) -> Result<(), WireError> {
    let (outcomes, tasks) = (&call.outcomes, call.tasks.as_ref().map_or(0, Vec::len));
    let text = if outcomes.contains(&MessageOutcome::Dead) {
        "a dead message cannot be removed from the history; purge its dead letter instead"
            .to_owned()
    } else if !(1..=ERASABLE.len()).contains(&outcomes.len())
        || outcomes.iter().any(|it| !ERASABLE.contains(it))
    {
        let names = ERASABLE.map(|outcome| outcome.as_str()).join(", ");
        format!("the outcomes to remove must be one or more of {names}, each given once")
    } else if tasks > TASKS_MAX {
        format!("{tasks} tasks are selected, but the limit is {TASKS_MAX}")
    } else {
        return Ok(());
    };
    Err(WireError::new(ErrorCode::Malformed, text))
}
