//! The types and rules that only the broker and the command line use. Anything here may change in any release.

pub use crate::__http_routes as http_routes;
pub use crate::json::broker::attention::{
    Failing, Overview, OwnProblem, Problem, ProblemOfTask, QueueProblem, SubscriptionActivity,
    SubscriptionRow,
};
pub use crate::json::broker::space::StatusWithSpace;
pub use crate::json::manage::jobs::{Edited, Job, JobStart, ListedRedrive, Redrive};
pub use crate::json::manage::listings::{
    DeadLetter, FinishedCount, FinishedMessage, FinishedPage, FinishedPurged, FoundMessage,
    FoundPage, ListedMessage, MessagePage,
};
pub use crate::json::messages::content::has_many_escapes;
pub use crate::json::messages::groups::{Part, PartCounts, PartOf, PartPage};
pub use crate::json::messages::published::{BatchResult, BatchResults, Published, PublishedBatch};
pub use crate::json::messages::reports::FullExplanation;
pub use crate::json::messages::summary::{
    Counts, LookupResult, LookupResults, MessageSummary, SummaryState,
};
pub use crate::json::messages::taken::{Taken, TakenMessage};
pub use crate::json::request::admin::declare::Declare;
pub use crate::json::request::body::document::Syntax;
pub use crate::json::request::body::unread::{Unread, UnreadItems};
pub use crate::json::request::manage::find::FindById;
pub use crate::json::request::manage::finished::FinishedFilter;
pub use crate::json::request::manage::jobs::{
    DeadLetterFilter, FailingFor, NewDeadLetterJob, NewMessageJob, NewRedrive, Period, WithRate,
};
pub use crate::json::request::messages::batches::{NewBatch, NewBatches};
pub use crate::json::request::messages::coalesce::{CoalesceOptions, NewMessage};
pub use crate::json::request::messages::groups::{After, Output, PartQuery};
pub use crate::json::request::messages::lookup::{SoughtMessage, SoughtMessages, StateQuery};
pub use crate::json::request::messages::reports::{
    AckAndPublish, ProgressField, ResultFields, StackField, quote_reports,
};
pub use crate::json::request::messages::saved_values::{SaveField, quote_saved_values};
pub use crate::json::request::tasks::counts::{MissingHandler, TaskQuery};
pub use crate::json::request::tasks::registration::{RegisterWorker, RegisteredQueue, StatedTask};
pub use crate::json::request::tasks::status::{
    OfTask, TASK_PAGE_ROWS_MAX, TaskControl, TaskOptions, TaskScope, TaskWindow, WorkerOptions,
};
pub use crate::json::request::tasks::worker::{
    SubscriptionName, SubscriptionTake, WorkerSettle, WorkerTake,
};
pub use crate::json::resources::declared::{
    DeclarationResult, Notice, NoticeKind, SubscriptionReport, attempts_warning,
};
pub use crate::json::resources::keys::{KeyWithRate, KeysWithRates};
pub use crate::json::resources::ledger::FullLedger;
pub use crate::json::resources::scheduled_jobs::{Schedule, ScheduledJob};
pub use crate::json::stats::{Durations, Stats};
pub use crate::json::tasks::counts::{TaskCount, TaskCounts, WaitingTask};
pub use crate::json::tasks::status::{
    RunningJob, RunningPage, TaskPage, TaskStatus, WorkerPage, WorkerStatus,
};
pub use crate::json::tasks::worker::{
    QueueRegistration, SubscriptionTaken, WorkerRegistration, WorkerTaken,
};
pub use crate::settings::change::{doubts, round_rates};
pub use crate::settings::task::{TASK_SETTINGS, TaskSetting, TaskSettingKind};
pub use crate::written::{exact_text, field_number, past_due_warning};
