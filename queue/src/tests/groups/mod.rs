//! Groups of jobs, in which a follow-up runs after its parts.

mod admission;
mod edits;
mod joins;
mod judging;
mod random;
mod results;
mod returns;
mod room;
mod volume;

use millpond_protocol::ack_and_publish::AckAndPublishResult;
use millpond_protocol::call::{EditResult, ListParts, PartPage, TokenLimits};
use millpond_protocol::control::{MessageState, RedriveTarget};
use millpond_protocol::group::{After, GroupMessage, GroupOutputs};
use millpond_protocol::policy::TopicPatch;
use millpond_protocol::rules::{SubscriptionRules, TopicRules};
use millpond_protocol::{MessageView, WireError};

use super::*;
use crate::{
    Change, Collection, EditRecord, GroupsRecord, LeaseKind, PublishingAck, Registration, Report,
    ReportShortage, Rules, Settlement as Action, Statement, kind,
};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
const NONE: [u64; 0] = [];

/// A topic with its subscription `run`.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
struct Line {
    name: &'static str,
    topic: TopicId,
    sub: SubscriptionId,
}

/// Two queues with a day of history: `home` for follow-ups, and `work` for parts.
struct Flows {
    rig: Rig,
    home: Line,
    work: Line,
}

/// The offset of each message of a request, and whether it was a duplicate.
type Sent = Result<Vec<(u64, bool)>, WireError>;

impl Flows {
    fn new() -> Self {
        Self::on(Rig::new())
    }

    fn on(mut rig: Rig) -> Self {
        let [home, work] = ["home", "work"].map(|name| {
            let topic = rig.topic(name);
            let sub = rig.sub(topic, "run");
            Line { name, topic, sub }
        });
        let mut flows = Self { rig, home, work };
        for line in [home, work] {
            flows.set_history(line, DAY_MS);
        }
        flows
    }

    fn line(&mut self, name: &'static str, config: TopicConfig, rules: SubscriptionRules) -> Line {
        let topic = self.rig.topic_with(name, config);
        let record = Record::SubscriptionCreate {
            topic,
            name: "run",
            config: plain(),
            start: StartPosition::Earliest,
        };
        let record = record.with_rules(Rules::Subscription(rules)).unwrap();
        let Applied::SubscriptionCreated(sub) = self.rig.apply(&record) else {
            panic!("the subscription was refused");
        };
        Line { name, topic, sub }
    }

    fn set_history(&mut self, line: Line, ms: u64) {
        let topic = line.topic;
        let patch = TopicPatch::default();
        let rules = Rules::Topic(TopicRules::new().history_ms(ms));
        let update = Record::TopicUpdate { topic, patch }.with_rules(rules);
        self.rig.apply(&update.unwrap());
    }

    /// Makes a subscription a queue of tasks, as a worker's registration does.
    fn register(&mut self, line: Line) {
        let registration =
            Registration { id: "w".to_owned(), name: "w".to_owned(), ..Registration::default() };
        let statement = Statement {
            default_attempts: Some(3),
            policies: [("task".to_owned(), Default::default())].into(),
        };
        let queue = &mut self.rig.queue;
        let now = self.rig.now;
        let registered = queue.register_worker(line.sub, registration, statement, now);
        registered.unwrap();
        let record = queue.stated_policies(line.sub, now).unwrap();
        self.rig.apply(&Record::Tasks(record.into()));
        assert!(self.rig.queue.has_tasks(line.sub));
    }

    /// Sends messages, with the ack of this lease if there is one. It takes no step.
    fn send(&mut self, lease: Option<(Line, LeaseName)>, trees: Vec<GroupMessage>) -> Sent {
        let request = GroupOutputs::encode(trees)?;
        let outputs = &request.outputs;
        let queue = &mut self.rig.queue;
        let now = self.rig.now;
        let topics = outputs.topics.iter();
        let topics = Vec::from_iter(topics.map(|(name, n)| (queue.topic_id(name).unwrap(), *n)));
        let ack = lease.map(|(line, lease)| PublishingAck {
            subscription: line.sub,
            holder: LeaseKind::Native.holder(),
            lease,
        });
        let count = topics.iter().map(|(_, count)| count).sum();
        let result = match ack.and_then(|ack| queue.known_ack_result(ack, count, now)) {
            Some(result) => result,
            None => {
                let messages = &outputs.messages;
                let roles = &request.roles;
                let record =
                    queue.admit_group(ack, &topics, messages, roles, &Default::default(), now)?;
                match self.rig.apply(&record) {
                    Applied::AckAndPublish { result, .. } => result,
                    other => panic!("{other:?}"),
                }
            }
        };
        let AckAndPublishResult::Done { runs, .. } = result else {
            return Err(WireError::new(ErrorCode::LeaseLost, "the lease is lost"));
        };
        let results = outputs.results(&runs).unwrap().into_iter();
        Ok(results.map(|(at, is_repeat)| (at.0, is_repeat)).collect())
    }

    /// Starts a group, and returns the offset of its follow-up.
    fn start(&mut self, tree: GroupMessage) -> u64 {
        let offset = self.send(None, vec![tree]).unwrap()[0].0;
        self.settle();
        offset
    }

    /// Starts a group in `home` with this many parts in `work`.
    fn start_with(&mut self, parts: usize) -> u64 {
        self.start(after(self.home, vec![job(self.work); parts]))
    }

    /// Does one round of the sorter's work and of dispatch. Returns false if there was nothing to do.
    fn round(&mut self) -> bool {
        if let Some(mut step) = self.rig.queue.sort_step() {
            let bytes = batch(&[job(self.work).message], 1..);
            while step.next_body().is_some() {
                step.push(Some(&MessageView::split(&bytes).unwrap().0));
            }
            self.rig.apply(&step.finish_first());
            return true;
        }
        let proposals = self.rig.dispatch();
        for proposal in &proposals {
            self.rig.enact(proposal, &mut Vec::new());
        }
        !proposals.is_empty()
    }

    fn settle(&mut self) {
        let is_idle = (0..100_000).any(|_| !self.round());
        assert!(is_idle, "the work never ends");
    }

    fn pass(&mut self, ms: u64) {
        self.rig.wait(ms);
        self.settle();
    }

    /// Takes up to ten jobs.
    fn take(&mut self, line: Line) -> Vec<LeaseName> {
        self.settle();
        self.rig.take_leases(line.sub, LeaseKind::Native, HOUR_MS)
    }

    fn ack(&mut self, line: Line, lease: LeaseName) {
        self.rig.act(line.sub, lease, Action::Ack).unwrap();
    }

    fn ack_with(&mut self, line: Line, lease: LeaseName, json: &str) {
        let reports = [(lease, Report::Result(json.to_owned()))].into_iter();
        let queue = &mut self.rig.queue;
        let now = self.rig.now;
        if let Some(record) = queue.admit_reports(line.sub, reports, ReportShortage::default(), now)
        {
            self.rig.apply(&record);
        }
        self.ack(line, lease);
    }

    fn reject(&mut self, line: Line, lease: LeaseName) {
        self.rig.act(line.sub, lease, rejection()).unwrap();
    }

    /// Acknowledges every job that can be taken, except that it rejects those at `failing`. Returns their offsets.
    fn work_off(&mut self, line: Line, failing: &[u64]) -> Vec<u64> {
        let mut offsets = Vec::new();
        while let leases @ [_, ..] = &self.take(line)[..] {
            for &lease in leases {
                if failing.contains(&lease.offset.0) {
                    self.reject(line, lease)
                } else {
                    self.ack(line, lease)
                }
                offsets.push(lease.offset.0);
            }
        }
        offsets.sort_unstable();
        offsets
    }

    /// Logs an operator's record as the broker does. It takes no step.
    fn operate(&mut self, record: &Record<'_>, limits: &TokenLimits) -> Applied {
        let queue = &self.rig.queue;
        let before = [queue.rights_record(record, limits), queue.operator_record(record, "ops")];
        for record in before.iter().flatten() {
            self.rig.apply(record);
        }
        self.rig.apply(record)
    }

    fn edit_in(&mut self, collection: Collection, change: Change, offset: u64) -> EditResult {
        let queue = &self.rig.queue;
        let now = self.rig.now;
        let record = queue.edit_record(collection, change, &[Offset(offset)], now);
        match self.operate(&record.unwrap(), &TokenLimits::default()) {
            Applied::Edited(results) => results[0].result,
            other => panic!("{other:?}"),
        }
    }

    fn edit(&mut self, line: Line, change: Change, offset: u64) -> EditResult {
        self.edit_in(Collection::Subscription(line.sub), change, offset)
    }

    fn dead_letters(&self, line: Line) -> Collection {
        Collection::DeadLetters {
            topic: self.rig.queue.dead_topic(line.name, "run").unwrap(),
            source_topic: line.name.to_owned(),
            subscription: "run".to_owned(),
        }
    }

    /// Returns the offset and the error of a job's dead letter.
    fn death(&self, line: Line, offset: u64) -> Option<(u64, String)> {
        let mut letters = self.rig.dead_letters(line.name, "run").into_iter();
        let (at, letter) = letters.find(|(_, letter)| letter.source_offset.0 == offset)?;
        Some((at, letter.last_error().unwrap_or_default().1.to_string()))
    }

    fn error(&mut self, line: Line, offset: u64) -> String {
        self.settle();
        self.death(line, offset).expect("the job is dead").1
    }

    fn edit_dead(&mut self, line: Line, change: Change, offset: u64) -> EditResult {
        let (at, _) = self.death(line, offset).expect("the job is dead");
        self.edit_in(self.dead_letters(line), change, at)
    }

    fn redrive(&mut self, line: Line, offset: u64) {
        let change = Change::Redrive(RedriveTarget::Subscription);
        assert_eq!(self.edit_dead(line, change, offset), EditResult::Changed);
    }

    /// Replaces a job's dead letter by an edited copy, and returns the offset of that.
    fn resend(&mut self, line: Line, offset: u64, target: RedriveTarget) -> u64 {
        let (at, _) = self.death(line, offset).expect("the job is dead");
        let queue = &self.rig.queue;
        let letter = (queue.dead_topic(line.name, "run").unwrap(), Offset(at));
        if let Some(address) = queue.address_record(letter, target) {
            self.rig.apply(&address);
        }
        self.rig.append(line.topic, &[job(line).message]).unwrap();
        let topic = line.topic;
        let record = EditRecord::Resent { topic, letter, target };
        match self.operate(&record.into(), &TokenLimits::default()) {
            Applied::Resent(copy) => copy.0,
            other => panic!("{other:?}"),
        }
    }

    fn delete(&mut self, line: Line) {
        let subscription = line.sub;
        self.rig.apply(&Record::SubscriptionDelete { subscription });
    }

    /// Creates the deleted subscription of a line again.
    fn recreate(&mut self, line: Line) -> Line {
        let sub = self.rig.sub(line.topic, "run");
        Line { sub, ..line }
    }

    fn seek(&mut self, line: Line, to: StartPosition) {
        let subscription = line.sub;
        let outcome = self.rig.apply(&Record::SubscriptionSeek { subscription, to });
        assert_eq!(outcome, Applied::Done);
    }

    /// Returns the counts of a follow-up as text, once they are up to date.
    fn counts(&mut self, line: Line, offset: u64) -> String {
        self.settle();
        let counts = self.rig.queue.part_counts(line.sub, Offset(offset));
        counts.expect("the group is kept").to_string()
    }

    fn list(&self, line: Line, offset: u64, call: &ListParts) -> Result<PartPage, WireError> {
        let id = (line.topic, Offset(offset));
        self.rig.queue.list_parts(id, call, &TokenLimits::default())
    }

    fn state(&self, line: Line, offset: u64) -> MessageState {
        let queue = &self.rig.queue;
        let status = queue.message_status(line.sub, Offset(offset), self.rig.now);
        status.unwrap().state.unwrap()
    }

    fn is_waiting(&mut self, line: Line, offset: u64) -> bool {
        self.settle();
        self.rig.reasons(line.sub, offset) == ["parts"]
    }

    /// Returns the number of rows that all groups have.
    fn rows(&self) -> u64 {
        let groups = &self.rig.queue.groups;
        let subs = self.rig.queue.subscriptions.values();
        let of_subs = subs.map(|sub| sub.groups.all.len() + sub.groups.unreleased.len());
        let of_parts = groups.parts.len() + groups.results.len() + groups.keys.len();
        let of_returns = groups.copies.len() + groups.deleted.len();
        let others = groups.links.len() + groups.agenda.len() + groups.rights.len() + of_returns;
        groups.rows.len() + of_parts + others + of_subs.sum::<u64>()
    }
}

impl Drop for Flows {
    /// Keeps the snapshot of the rig's replay out of a log entry: a broker takes none between a result and its ack.
    fn drop(&mut self) {
        while !std::thread::panicking()
            && self.rig.log[self.rig.log.len() / 2 - 1].kind == kind::Reports
        {
            self.rig.apply(&Record::Groups(GroupsRecord::Step));
        }
    }
}

fn job(line: Line) -> GroupMessage {
    GroupMessage::new(line.name, Message::new("x").header("millpond-task", "task"))
}

fn after(line: Line, parts: Vec<GroupMessage>) -> GroupMessage {
    let mut follow_up = job(line);
    follow_up.after = Some(After::new(parts));
    follow_up
}

fn partial(mut follow_up: GroupMessage) -> GroupMessage {
    follow_up.after.as_mut().unwrap().partial = true;
    follow_up
}

fn within(ms: u64, mut follow_up: GroupMessage) -> GroupMessage {
    follow_up.after.as_mut().unwrap().timeout_ms = ms;
    follow_up
}

fn joining(mut part: GroupMessage) -> GroupMessage {
    part.join = true;
    part
}

fn with_key(key: &str, mut part: GroupMessage) -> GroupMessage {
    part.part_key = Some(key.to_owned().into());
    part
}

fn with(mut given: GroupMessage, change: impl FnOnce(Message) -> Message) -> GroupMessage {
    given.message = change(given.message);
    given
}

fn rejection() -> Action {
    Action::Reject { kind: RejectKind::Rejected, code: 6, reason: "broken".to_owned() }
}

fn retaining() -> TopicConfig {
    TopicConfig { retention_ms: 30 * DAY_MS, ..TopicConfig::default() }
}

fn holding(max: u64) -> TopicConfig {
    TopicConfig { max_messages: Some(max), ..TopicConfig::default() }
}

fn token(scopes: &[&str]) -> TokenLimits {
    let mut limits = TokenLimits::default();
    limits.allow = scopes.iter().map(|it| it.parse().unwrap()).collect();
    limits
}
