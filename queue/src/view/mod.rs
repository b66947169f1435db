//! Read-only queries: the views for users and metrics, and what compaction must keep.
//!
//! They are grouped by subject. Each of `system`, `messages`, `queues`, `tasks` and `delivery` imports only from those
//! after it, and from `backlog` and `wait_reason`.

mod backlog;
mod delivery;
mod messages;
mod queues;
mod system;
mod tasks;
mod wait_reason;
pub(crate) mod words;

pub use self::delivery::takers::{AttemptFlags, TakerInfo};
pub use self::messages::dead_letters::{DeadPage, Orphans};
pub use self::messages::history::FinishedWindow;
pub use self::messages::ids::IdMaker;
pub use self::messages::lookup::StateCounts;
pub use self::messages::stored::{STORED_SLICE_MAX, StoredMessage, StoredSlice, Unsearched};
pub use self::messages::unfinished::UnfinishedMessage;
pub use self::queues::activity::{Activity, ConsumerInfo};
pub use self::queues::impact::Survey;
pub use self::queues::lanes::{KeyPage, KeyView, LaneStatus};
pub use self::queues::sqs_queue::QueueInfo;
pub use self::system::stats::{StatsSlice, StatsSource};
pub use self::system::status::StatusRows;
pub use self::tasks::TaskView;
