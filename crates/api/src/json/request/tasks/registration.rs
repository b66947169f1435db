//! The request with which a worker states its tasks, and shows that it is alive.

use std::marker::PhantomData;

use millpond_protocol::WireError;
use millpond_protocol::rules::TaskRules;
use serde_json::Value;

use super::rules::StatedRules;
use super::worker::SubscriptionName;
use crate::json::request::body::unread::Unread;
use crate::json::request::kinds::*;
use crate::json::request::messages::delivery::BATCH_MAX;
use crate::json::request::{Fields, request};

request! {
    /// A worker sends this before its first take. It then repeats it as a heartbeat, without `tasks`.
    pub struct RegisterWorker where {"examples": [{"worker": "f3a9", "consumer": "web-1", "subscriptions": [
        {"topic": "orders", "subscription": "billing", "tasks": [{"task": "charge", "max_attempts": 5}]},
    ]}]} {
        /// A random ID for this run of the worker, which its takes give as `registered_as`.
        worker: String = Required(ConsumerName);
        /// The name that its takes give. Default: the token's name.
        consumer: Option<String> = ConsumerName;
        /// The application's version.
        version: Option<String> = ConsumerName;
        /// The library and its version.
        library: Option<String> = ConsumerName;
        /// How long it has been running. The policies of the most recently started live worker count.
        uptime_ms: u64 = Or(AtLeast(0), 0);
        /// Whether it takes no more jobs of these subscriptions, and finishes the running ones. It holds until it is given again,
        /// or until the worker states its tasks after it was lost.
        draining: Option<bool> = Switch;
        /// Removes its registration with these subscriptions.
        stopping: bool = Flag;
        /// Its declarations have this registration as their `worker`, and decide when its policies replace stored ones.
        declares: bool = Flag;
        subscriptions: Vec<Value> = Items(BATCH_MAX, PhantomData::<RegisteredQueue>);
    }

    /// A queue whose tasks a worker runs.
    pub struct RegisteredQueue {
        name: SubscriptionName = inline();
        /// The number of its jobs that the worker can run at once.
        slots: Option<u32> = Count(1, u32::MAX);
        /// The limit of a task that states none. Default: the subscription's.
        max_attempts: Option<u32> = Count(1, u16::MAX.into());
        /// All that the worker has. It gets no job of another task.
        tasks: Option<Vec<Value>> = StatedTasks;
    }

    /// A task's settings in the application's code.
    pub struct StatedTask {
        task: String = Required(ConsumerName);
        rules: TaskRules = StatedRules;
    }
}

/// An optional array of tasks, which stay unread.
pub(crate) struct StatedTasks;

impl Kind for StatedTasks {
    type Value = Option<Vec<Value>>;

    fn read(&self, fields: &mut Fields, name: &str) -> Result<Self::Value, WireError> {
        fields.read_unread(name, |value| {
            Ok(objects(value, BATCH_MAX)?.map(Unread::into_value).collect())
        })
    }
}
