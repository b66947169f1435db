//! Selects the finished messages whose history is to be erased or counted, a bounded slice at a time.

use millpond_protocol::call::{MessageOutcome, PurgeFinished};
use millpond_protocol::{ErrorCode, Offset, SubscriptionId, Timestamp, WireError};

use crate::limits::STEP_ROWS_MAX;
use crate::queue::Queue;
use crate::state::groups::PartId;

/// The maximum number of tasks in a selection.
const TASKS_MAX: usize = 1_000;
/// The history is searched anew for a job that is further ahead than this.
const PASSED_RUNS_MAX: u64 = 32;
/// A dead message is selected only once it has no dead letter.
const ERASABLE: [MessageOutcome; 7] = [
    MessageOutcome::Acked,
    MessageOutcome::Dead,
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
    /// Those of them whose task only the body can tell.
    pub unread: Vec<Offset>,
    /// For a count, the number of further messages, which the index has counted without naming them.
    pub counted: u64,
    /// They were all finished before this time, and none can be finished again before it.
    pub before: Timestamp,
    /// The start of the next slice, unless this is the last one.
    pub next: Option<Offset>,
}

#[derive(Copy, Clone, PartialEq, Eq)]
enum Purpose {
    Erase,
    Count,
}

impl Queue {
    /// Returns the next slice of the messages with the call's outcomes, tasks and time. The caller must test the tasks of
    /// the unread ones, and then apply its limit.
    pub fn plan_erasure(
        &self,
        id: SubscriptionId,
        call: &PurgeFinished,
    ) -> Result<Erasure, WireError> {
        check_selection(call, "remove")?;
        let mut erasure = self.select_finished(id, call, Purpose::Erase);
        self.select_lasting_results(call, &mut erasure);
        Ok(erasure)
    }

    /// Like [`Self::plan_erasure`], for a count.
    pub fn finished_to_count(
        &self,
        id: SubscriptionId,
        call: &PurgeFinished,
    ) -> Result<Erasure, WireError> {
        check_selection(call, "count").map(|()| self.select_finished(id, call, Purpose::Count))
    }

    fn select_finished(
        &self,
        id: SubscriptionId,
        call: &PurgeFinished,
        purpose: Purpose,
    ) -> Erasure {
        let latest = self.last.next();
        let mut erasure = Erasure {
            subscription: id,
            offsets: Vec::new(),
            unread: Vec::new(),
            counted: 0,
            before: call.finished_before.map_or(latest, |time| time.min(latest)),
            next: None,
        };
        let Some((sub, topic)) = self.subscription_and_topic(id) else {
            return erasure;
        };
        let mut jobs =
            self.finished_cursor(sub, topic, call.tasks.as_deref(), Some(&call.outcomes));
        if purpose == Purpose::Count
            && let Some(counted) = jobs.count(sub, topic, call)
        {
            (erasure.counted, erasure.next) = counted;
            return erasure;
        }
        let from = call.from.max(call.offset.unwrap_or_default());
        let mut at = from.0.max(topic.first_remembered());
        let is_spent = self.task_slice_limit();
        let mut runs = sub.history.retained.ascending(at).peekable();
        for step in 0.. {
            let Some(job) = jobs.first_from(at) else {
                break;
            };
            if job - at > PASSED_RUNS_MAX {
                runs = sub.history.retained.ascending(job).peekable();
            }
            while runs.next_if(|(run, _)| run.end <= job).is_some() {}
            let Some((run, ending)) = runs.peek() else {
                break;
            };
            let offset = job.max(run.start);
            if call.offset.is_some_and(|only| offset > only.0) {
                break;
            }
            if step == STEP_ROWS_MAX
                || (!jobs.finds_all_below(offset + 1) && step > 0 && is_spent())
            {
                erasure.next = Some(Offset(offset));
                break;
            }
            let is_wanted = !ending.is_tombstone()
                && ending.at < erasure.before
                && call.finished_since.is_none_or(|since| since <= ending.at)
                && call.outcomes.contains(&ending.cause.outcome());
            at = if is_wanted { offset + 1 } else { run.end };
            // Its latest ending may be one that removed it from the topic, which is in no run here.
            if is_wanted
                && jobs.first_from(offset) == Some(offset)
                && sub.can_erase(offset, topic)
                && !sub.history.was_removed_after(offset, ending.at)
            {
                erasure.offsets.push(Offset(offset));
                erasure.unread.extend(jobs.is_unread(offset).then_some(Offset(offset)));
            }
        }
        erasure
    }

    /// Adds to a slice the parts that have no history, but whose groups still have their results.
    fn select_lasting_results(&self, call: &PurgeFinished, erasure: &mut Erasure) {
        let id = erasure.subscription;
        let sub = self.subscriptions.get(&id);
        let Some(sub) = sub.filter(|_| call.outcomes.contains(&MessageOutcome::Acked)) else {
            return;
        };
        let from = call.from.max(call.offset.unwrap_or_default());
        let end = [erasure.next, call.offset.map(Offset::next)];
        let end = end.into_iter().flatten().min().unwrap_or(Offset(u64::MAX));
        let members = &sub.groups.all;
        let members =
            std::iter::successors(members.next_present(from.0), |at| members.next_present(at + 1));
        let is_selected = |(part, at): (PartId, Timestamp)| {
            let task = || self.groups.parts.get(part).map(|it| it.task.to_string());
            let has_task = |tasks: &Vec<String>| task().is_some_and(|it| tasks.contains(&it));
            (call.finished_since.unwrap_or_default()..erasure.before).contains(&at)
                && call.tasks.as_ref().is_none_or(has_task)
        };
        let mut found = Vec::new();
        let mut next = erasure.next;
        for (nth, offset) in members.take_while(|at| *at < end.0).enumerate() {
            if nth == STEP_ROWS_MAX {
                next = Some(Offset(offset));
                break;
            }
            if self.lasting_result(id, offset).is_some_and(is_selected) {
                found.push(Offset(offset));
            }
        }
        erasure.offsets.extend(found);
        erasure.offsets.sort_unstable();
        let surplus = erasure.offsets.get(STEP_ROWS_MAX).copied();
        erasure.next = next.into_iter().chain(surplus).min();
        if let Some(next) = erasure.next {
            erasure.offsets.retain(|offset| *offset < next);
            erasure.unread.retain(|offset| *offset < next);
        }
    }
}

fn check_selection(call: &PurgeFinished, verb: &str) -> Result<(), WireError> {
    let outcomes = &call.outcomes;
    let tasks = call.tasks.as_ref().map_or(0, Vec::len);
    let text = if !(1..=ERASABLE.len()).contains(&outcomes.len())
        || outcomes.iter().any(|it| !ERASABLE.contains(it))
    {
        let names = ERASABLE.map(|outcome| outcome.as_str()).join(", ");
        format!("the outcomes to {verb} must be one or more of {names}, each given once")
    } else if tasks > TASKS_MAX {
        format!("{tasks} tasks are selected, but the limit is {TASKS_MAX}")
    } else {
        return Ok(());
    };
    Err(WireError::new(ErrorCode::Malformed, text))
}
