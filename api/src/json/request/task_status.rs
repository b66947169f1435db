//! The parameters of the listings of tasks, workers and running jobs, and the body of a task's control.

use millpond_parse::{count, rate};
use millpond_protocol::WireError;
use millpond_protocol::call::StatsSpan;
#[cfg(feature = "openapi")]
use millpond_protocol::limits::NAME_BYTES_MAX;
use serde_json::Value;

use super::kinds::*;
use super::{Fields, request};
use crate::grammar::kind::{spells, with_text};
use crate::grammar::read::not_valid;

/// The maximum number of tasks or workers in a page.
pub const TASK_PAGE_ROWS_MAX: u32 = 200;
const BURST_MAX: u32 = 1_000_000;
const MAX_IN_FLIGHT_MAX: u32 = 100_000;

request! {
    pub struct TaskScope {
        /// Only the queues of this topic.
        topic: Option<String> = Text;
        /// Only this subscription of `topic`.
        subscription: Option<String> = Text;
        of: OfTask = inline();
    }

    pub struct OfTask {
        /// Only this task.
        task: Option<String> = Text, where {"minLength": 1, "maxLength": NAME_BYTES_MAX};
    }

    pub struct TaskWindow {
        /// The number of matches to leave out at the start.
        skip: u32 = Or(Count(0, u32::MAX), 0);
        /// The maximum number of matches to list.
        limit: u32 = Or(Count(1, TASK_PAGE_ROWS_MAX), TASK_PAGE_ROWS_MAX);
    }

    pub struct TaskOptions {
        /// The period of `recent` and `points`, an hour unless it is given.
        span: Option<StatsSpan> = word();
        /// Whether to fill each task's `points`.
        points: bool = Flag;
        /// Whether to list only the tasks that have a problem.
        problems: bool = Flag;
    }

    /// The changes to one task. At least one must be given. A limit overrides the one in the code.
    pub struct TaskControl where {"examples": [{"task": "charge", "rate": "10/s"}]} {
        task: String = Required(Text), where {"minLength": 1, "maxLength": NAME_BYTES_MAX};
        /// Resuming also closes the task's circuit breaker.
        paused: Option<bool> = Switch;
        /// The most jobs to start in a period, such as `10/s` or `500/day`. `none` or null removes the limit.
        rate: Option<u64> = TaskLimit(parse_task_rate);
        /// With `rate`: the most jobs to start at once. Default: one second's worth, and at least 1.
        burst: Option<u32> = Count(1, BURST_MAX);
        /// The most jobs that run at once, from 1 to 100,000. `none` or null removes the limit.
        max_in_flight: Option<u32> = TaskLimit(parse_task_concurrency);
        /// Returns to the code's limits, before any that this request gives are set.
        reset: bool = Flag;
    }
}

/// A limit that this function parses. Null is the same as `none`.
struct TaskLimit<T>(fn(&str) -> Result<T, String>);

impl<T> Kind for TaskLimit<T> {
    type Value = Option<T>;

    fn read(&self, fields: &mut Fields, name: &str) -> Result<Option<T>, WireError> {
        fields.respell(name, |value| value.is_null().then(|| Value::from(NONE)));
        fields.read(name, |value| with_text(&value, self.0).map_err(not_valid))
    }
}

#[cfg(feature = "openapi")]
impl<T> super::describe::Property for TaskLimit<T> {
    fn describe(&self, object: &mut super::describe::Object<'_>, name: &str, about: &str) {
        let schema = serde_json::json!({"type": ["string", "number"], "examples": [NONE]});
        object.add(name, about, schema);
    }
}

/// Parses a task's rate limit, and returns it per day. `none` gives 0.
pub fn parse_task_rate(text: &str) -> Result<u64, String> {
    match spells(text, NONE) {
        true => Ok(0),
        false => rate::parse_per_day(text),
    }
}

/// Parses the limit on a task's running jobs. `none` gives 0.
pub fn parse_task_concurrency(text: &str) -> Result<u32, String> {
    match count::parse(text) {
        _ if spells(text, NONE) => Ok(0),
        Ok(limit @ 1..=MAX_IN_FLIGHT_MAX) => Ok(limit),
        _ => Err(format!(
            "expected `none` or a whole number from 1 to {MAX_IN_FLIGHT_MAX}; to stop a task, pause it"
        )),
    }
}

const NONE: &str = "none";
