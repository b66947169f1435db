//! The requests of a worker, which takes and settles the messages of many subscriptions at once.

use std::marker::PhantomData;

use millpond_protocol::WireError;

use crate::json::request::body::unread::UnreadItems;
use crate::json::request::kinds::*;
use crate::json::request::messages::delivery::{BATCH_MAX, WAIT_MS_MAX};
use crate::json::request::{Fields, request};

request! {
    pub struct WorkerTake where {"examples": [{"count": 16, "subscriptions": [{"topic": "orders", "subscription": "billing"}]}]} {
        /// Each may be listed once.
        subscriptions: UnreadItems = InPlace(Items(BATCH_MAX, PhantomData::<SubscriptionTake>));
        /// The maximum number of messages in all.
        count: u32 = Or(Count(1, BATCH_MAX), 1);
        /// The maximum number of suspects among them. Send 0 while the worker runs one.
        suspects: u32 = Or(Count(0, BATCH_MAX), 1);
        /// How long to wait for the first message.
        wait_ms: u64 = Or(Duration(WAIT_MS_MAX), 0);
        /// A take with settlements does not wait.
        settlements: UnreadItems = Settlements;
        /// Names the worker in failure histories and among the subscriptions' consumers. Default: the token's name.
        consumer: Option<String> = ConsumerName;
        /// A random ID for this run of the worker.
        worker: Option<String> = ConsumerName;
        /// The `worker` of a registration. The take then gets only the tasks that it has stated.
        registered_as: Option<String> = ConsumerName;
        /// Rises with every take of the `worker`. A take ends the earlier ones.
        sequence: Option<u64> = AtLeast(1);
        /// The `sequence` of the last take whose response was read. The messages of a later one are given back.
        received: Option<u64> = AtLeast(0);
    }

    pub struct SubscriptionName {
        topic: String = Required(Text), where {"minLength": 1, "maxLength": millpond_protocol::limits::NAME_BYTES_MAX};
        subscription: String = Required(Text), where {"minLength": 1, "maxLength": millpond_protocol::limits::NAME_BYTES_MAX};
    }

    /// A subscription to take messages from.
    pub struct SubscriptionTake {
        name: SubscriptionName = inline();
        /// The maximum number of its messages. Default: the take's.
        count: Option<u32> = Count(1, BATCH_MAX);
        /// The number of its messages that the worker is running. Subscriptions with fewer are served first.
        running: u32 = Or(Count(0, u32::MAX), 0);
        /// Default: the subscription's.
        lease_ms: Option<u64> = Lease;
        /// Tasks of which it wants no job now. They are ignored if the subscription has rules about keys.
        except_tasks: Option<Vec<String>> = Texts, where {"maxItems": BATCH_MAX};
    }

    pub struct WorkerSettle {
        settlements: UnreadItems = Settlements;
        /// Default: the name of the take.
        consumer: Option<String> = ConsumerName;
        /// The ID that the worker's takes have.
        worker: Option<String> = ConsumerName;
        /// Ends the wait of the `worker`'s takes up to this `sequence`, even if they arrive later.
        cancel: Option<u64> = AtLeast(1);
        /// With `cancel`: the last take whose response was or will be read. The messages of a later one are given back.
        received: Option<u64> = AtLeast(0);
    }
}

/// An optional array of settlements that name their subscriptions. They stay unread, so that each can fail alone.
pub(crate) struct Settlements;

impl Kind for Settlements {
    type Value = UnreadItems;

    fn read(&self, fields: &mut Fields, name: &str) -> Result<Self::Value, WireError> {
        batch(fields, name)
    }
}
