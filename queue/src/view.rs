//! Read-only queries: the views for users and metrics, and what compaction must keep.
//!
//! They include `explain`, browsing, the slices of a search (`stored`), and the `impact` of a change. `tasks` describes the
//! tasks of a queue, and decides their problems.

mod activity;
mod backlog;
mod browse;
mod bulk_actions;
mod dead_letters;
mod explain;
mod flow;
mod groups;
mod history;
mod ids;
mod impact;
mod journal;
mod lanes;
mod ledger;
mod lookup;
mod reports;
mod retention;
mod runnable;
mod saved_values;
mod sqs_queue;
mod stats;
mod status;
mod stored;
mod subscriptions;
mod takers;
mod tasks;
mod tokens;
mod topics;
mod unfinished;
mod wait_reason;

pub use self::activity::{Activity, ConsumerInfo};
pub use self::dead_letters::DeadPage;
pub use self::history::FinishedWindow;
pub use self::ids::IdMaker;
pub use self::impact::Survey;
pub use self::lanes::{KeyPage, KeyView, LaneStatus};
pub use self::lookup::StateCounts;
pub use self::sqs_queue::QueueInfo;
pub use self::stats::{StatsSlice, StatsSource};
pub use self::status::StatusRows;
pub use self::stored::{STORED_SLICE_MAX, StoredMessage, StoredSlice, Unsearched};
pub use self::takers::{AttemptFlags, TakerInfo};
pub use self::tasks::TaskView;
pub use self::unfinished::UnfinishedMessage;
