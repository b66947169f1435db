//! The query strings of requests.

use millpond_protocol::call::{MessageOutcome, StatsSpan};
use millpond_protocol::limits;

use super::kinds::*;
use super::{MessageOptions, request};
use crate::json::Named;

request! {
    pub struct Publish {
        options: MessageOptions = inline();
        /// NAME=VALUE. It may be repeated.
        header: Option<Vec<String>> = Texts, where {"items": {"type": "string", "pattern": "="}, "maxItems": limits::HEADERS_MAX};
    }

    pub struct PublishBatch {
        /// Makes the idempotency key a unique key, whose claim ends when the message is finished.
        unique: bool = Flag;
    }

    pub struct Preview {
        /// Only counts the affected messages, and changes nothing.
        preview: bool = Flag;
    }

    pub struct CountedAt {
        /// The `position` of a preview. The request is refused with 409 if messages have arrived since.
        position: Option<u64> = AtLeast(0);
    }

    pub struct Force {
        /// Deletes it even if its subscriptions have dead letters.
        force: bool = Flag;
    }

    pub struct Start {
        /// The first offset.
        from: u64 = Or(AtLeast(0), 0);
    }

    pub struct DeadLetters {
        /// The first offset. By default, the list starts with the oldest or the newest dead letter.
        from: Option<u64> = AtLeast(0);
        /// Which come first. The default is `oldest`.
        order: Option<Order> = word();
    }

    pub struct Limit {
        /// The maximum number of results.
        limit: u32 = Or(Count(1, limits::PAGE_ROWS_MAX), 100);
    }

    pub struct After {
        /// The last name of the previous page.
        after: Option<String> = Text;
    }

    pub struct Topics {
        /// The last name of the previous page.
        after: Option<String> = Text;
        /// The maximum number of results.
        limit: u32 = Or(Count(1, limits::PAGE_ROWS_MAX), limits::PAGE_ROWS_MAX);
    }

    pub struct Peek {
        /// The first offset.
        from: u64 = Or(AtLeast(0), 0);
        /// The maximum number of results.
        limit: u32 = Or(Count(1, limits::PAGE_ROWS_MAX), 10);
    }

    pub struct Keys {
        /// Lists only the blocked keys.
        blocked: bool = Flag;
        /// The `next` of the previous page.
        from: Option<u64> = AtLeast(0), where {"type": "string", "pattern": "^[0-9]{1,19}$", "minimum": null};
    }

    pub struct Find {
        /// Only this topic. Without it, every topic that the token may read.
        topic: Option<String> = Text;
        /// The whole key.
        key: Option<String> = Text, where {"minLength": 1, "maxLength": limits::KEY_BYTES_MAX};
        /// The whole idempotency key or unique key.
        idempotency_key: Option<String> = Text, where {"minLength": 1, "maxLength": limits::IDEMPOTENCY_KEY_BYTES_MAX};
        /// The `next` of the previous page.
        from: Option<String> = Text;
        /// The UUID that a publish returns and a consumer sees. It is looked up without a scan.
        id: Option<String> = Text, where {"format": "uuid"};
    }

    pub struct Finished {
        /// Only the messages with this outcome. Purged and dropped ones are no longer stored, and are never listed.
        outcome: Option<MessageOutcome> = word();
        /// Only the messages below this offset: the `next` of the previous page.
        before: Option<u64> = AtLeast(0);
    }

    pub struct Jobs {
        /// Only the bulk actions of this topic.
        topic: Option<String> = Text;
        /// Only the bulk actions of subscriptions with this name.
        subscription: Option<String> = Text;
    }

    pub struct Schedules {
        /// Only the schedules of this topic.
        topic: Option<String> = Text;
        /// The last name of the previous page.
        after: Option<String> = Text;
    }

    /// The part of a list that a dashboard shows.
    pub struct Window {
        /// Text that the name must contain, in any case. A subscription's name is `TOPIC/SUBSCRIPTION`.
        search: Option<String> = Text;
        /// The number of matches to leave out at the start.
        skip: u32 = Or(Count(0, u32::MAX), 0);
        /// The maximum number of matches to list.
        limit: u32 = Or(Count(0, 200), 25);
    }

    pub struct Overview {
        window: Window = inline();
        /// Whether to list only the subscriptions that have dead letters.
        with_dead: bool = Flag;
        /// The order of `subscriptions`, by name unless it is given. Figures come greatest first, and problems most urgent first.
        sort: Option<Sort> = word();
    }

    pub struct Stats {
        /// Only this topic and its subscriptions.
        topic: Option<String> = Text;
        /// Only this subscription of `topic`.
        subscription: Option<String> = Text;
        /// The period, an hour unless it is given.
        span: Option<StatsSpan> = word();
    }

    pub struct Groups {
        /// With `shape`, errors that differ only in IDs, numbers and addresses are counted together. The default is `text`.
        by: Option<Grouping> = word();
    }

    pub struct TopicOverview {
        window: Window = inline();
        /// Whether to include dead-letter topics.
        dead_letter_topics: bool = Flag;
    }
}

/// The order of the subscriptions in an overview.
#[derive(Copy, Clone, Default, PartialEq, Eq)]
pub enum Sort {
    #[default]
    Name,
    Status,
    Backlog,
    In,
    Out,
    Dropped,
    EmptyIn,
    InFlight,
    Scheduled,
    Dead,
    Oldest,
}

crate::json::named!(
    Sort: Name = "name",
    Status = "status",
    Backlog = "backlog",
    In = "in",
    Out = "out",
    Dropped = "dropped",
    EmptyIn = "empty_in",
    InFlight = "in_flight",
    Scheduled = "scheduled",
    Dead = "dead",
    Oldest = "oldest"
);
crate::json::named!(StatsSpan);

/// Which dead letters a list starts with.
#[derive(Copy, Clone, Default, PartialEq, Eq)]
pub enum Order {
    #[default]
    Oldest,
    Newest,
}

crate::json::named!(Order: Oldest = "oldest", Newest = "newest");

/// Whether dead letters are grouped by the exact text of their errors, or by its shape.
#[derive(Copy, Clone, Default, PartialEq, Eq)]
pub enum Grouping {
    #[default]
    Text,
    Shape,
}

crate::json::named!(Grouping: Text = "text", Shape = "shape");
