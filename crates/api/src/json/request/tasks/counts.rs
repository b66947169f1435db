//! The parameters of a count by task, and the fields with which a worker says that it cannot run a task.

use millpond_protocol::filter::Filter;

use crate::json::request::kinds::*;
use crate::json::request::request;

request! {
    pub struct TaskQuery {
        /// Counts the dead letters instead of the unfinished messages.
        dead: bool = Flag;
        /// Only the messages that meet these conditions, such as `millpond-task=charge`.
        filter: Filter = Conditions;
    }

    pub struct MissingHandler {
        /// The message's task, if it is released because this worker has no handler for it. The broker shows it as waiting.
        task: Option<String> = Text;
        /// With `task`: why the worker cannot run it. Cut to 256 bytes.
        reason: Option<String> = Text;
    }
}
