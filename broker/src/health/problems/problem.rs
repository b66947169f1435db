//! A problem of a topic, a schedule, a subscription or a task. It is built once, and every front end only displays it.

use millpond_api::json::Problem as Kind;
use millpond_protocol::Timestamp;
use millpond_protocol::call::{QueueProblem, TaskProblem, TaskProblemKind};

#[derive(Clone, Debug)]
pub(crate) struct Problem {
    pub code: Code,
    pub subject: Subject,
    /// A clause about the subject, such as `is paused`. It may end with `quote`.
    pub text: String,
    /// The start of `text`, in the broker's own words.
    pub summary: String,
    /// A worker's words, which may be private.
    pub quote: Option<String>,
    pub since: Option<Timestamp>,
    /// The problem from which this one follows, of the same task or of its subscription.
    pub caused_by: Option<Code>,
    /// The messages that it has killed lately, or else those that it holds up.
    pub size: u64,
    /// Whether a deployment, or a worker that is starting, would look the same so far.
    pub is_young: bool,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    SendsRefused,
    ScheduleRefused,
    SchedulePaused,
    Subscription(Kind),
    Task(TaskProblemKind),
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Subject {
    pub topic: String,
    pub subscription: Option<String>,
    pub task: Option<String>,
    pub schedule: Option<String>,
    /// Whether it stands for tasks whose names the caller may not see.
    pub is_hidden: bool,
}

/// Whether a sentence quotes the errors of jobs.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(crate) enum Errors {
    Quoted,
    Omitted,
}

impl Problem {
    pub fn new(code: Code, subject: Subject, summary: String) -> Self {
        Self {
            code,
            subject,
            text: summary.clone(),
            summary,
            quote: None,
            since: None,
            caused_by: None,
            size: 0,
            is_young: false,
        }
    }

    pub(super) fn of_task(subject: Subject, found: &TaskProblem) -> Self {
        Self {
            text: found.text.clone(),
            quote: found.quote.clone(),
            since: found.since,
            caused_by: found.caused_by.map(Code::Task),
            ..Self::new(Code::Task(found.kind), subject, found.summary.clone())
        }
    }

    /// Returns it as the API lists it, with a sentence that names its subject.
    pub fn listed(&self, errors: Errors) -> QueueProblem {
        let clause = match errors {
            Errors::Quoted => &self.text,
            Errors::Omitted => &self.summary,
        };
        let mut it = QueueProblem::default();
        let subject = self.subject.clone();
        it.code = self.code.name();
        it.caused_by = self.caused_by.map(Code::name);
        it.text = format!("{} {clause}", self.subject_name());
        it.since = self.since;
        it.topic = subject.topic;
        it.subscription = subject.subscription.unwrap_or_default();
        it.task = subject.task;
        it.schedule = subject.schedule;
        it
    }

    fn subject_name(&self) -> String {
        let subject = &self.subject;
        let topic = &self.subject.topic;
        let place = || format!("{topic}/{}", subject.subscription.as_deref().unwrap_or_default());
        match (self.code, subject.task.as_ref().or(subject.schedule.as_ref())) {
            (Code::SendsRefused, _) => format!("topic {topic}"),
            (Code::Subscription(_), _) => place(),
            (Code::Task(_), Some(name)) => format!("task \"{name}\" of {}", place()),
            (Code::Task(_), None) if subject.is_hidden => format!("a task of {}", place()),
            (Code::Task(_), None) => format!("the unnamed task of {}", place()),
            (_, Some(name)) => format!("schedule {name} of topic {topic}"),
            (_, None) => format!("a schedule of topic {topic}"),
        }
    }
}

impl Code {
    /// Returns the name in JSON, which must never change.
    pub fn name(self) -> String {
        match self {
            Self::SendsRefused => "sends_refused".to_owned(),
            Self::ScheduleRefused => "schedule_refused".to_owned(),
            Self::SchedulePaused => "schedule_paused".to_owned(),
            Self::Subscription(kind) => kind.as_str().to_owned(),
            Self::Task(kind) => format!("task_{}", kind.as_str()),
        }
    }

    /// Returns the problem that a subscription shows for this one.
    pub fn in_subscription(self) -> Option<Kind> {
        Some(match self {
            Self::SendsRefused | Self::ScheduleRefused | Self::SchedulePaused => return None,
            Self::Subscription(kind) => kind,
            Self::Task(TaskProblemKind::Outage) => Kind::BreakerOpen,
            Self::Task(TaskProblemKind::NoHandler) => Kind::NoHandler,
            Self::Task(TaskProblemKind::NewDeadLetters) => Kind::NewDeadLetters,
            Self::Task(TaskProblemKind::Paused) => Kind::Paused,
            Self::Task(TaskProblemKind::Late | TaskProblemKind::NotFinishing) => Kind::Late,
            Self::Task(_) => Kind::Failing,
        })
    }
}
