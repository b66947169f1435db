//! Checks invariant I20: each slot of a schedule is fired once and not early, or else counted as dropped.
//!
//! The model visits every slot one by one. Records wait between planning and applying, as they do in a commit group, so
//! that changes race with firings. A crash loses the waiting records, and restores a snapshot or keeps the queue, as a
//! cluster member does that leads again.

use std::collections::BTreeMap;

use millpond_protocol::call::{
    CreateSchedule, MissedSlots, Overlap, ScheduleName, ScheduleSettings, UpdateSchedule,
};
use millpond_protocol::{
    ErrorCode, LogIndex, MessageView, Offset, Timestamp, TopicConfig, TopicId, WireError,
};
use millpond_queue::{Applied, Calendar, Options, Queue, Record, RecordId, SchedulePlan};
use proptest::prelude::*;

const SECOND_US: u64 = 1_000_000;
const TOPIC: TopicId = TopicId(1);
/// The topic refuses publishes once it has this many messages.
const MESSAGES_MAX: u64 = 4;
const NAMES: [&str; 3] = ["a", "b", "c"];

/// A calendar whose expression is a number of seconds, and whose slots are its multiples.
struct Multiples(u64);

impl Calendar for Multiples {
    fn new(expression: &str, _: &str) -> Result<Self, String> {
        Ok(Self(expression.parse::<u64>().unwrap() * SECOND_US))
    }

    fn next_after(&self, after: Timestamp) -> Option<Timestamp> {
        Some(Timestamp((after.0 / self.0 + 1) * self.0))
    }

    fn count(&self, after: Timestamp, until: Timestamp) -> (u64, Option<Timestamp>) {
        let count = until.0 / self.0 - after.0 / self.0;
        (count, (count > 0).then_some(Timestamp(until.0 / self.0 * self.0)))
    }

    fn format(slot: Timestamp) -> String {
        slot.0.to_string()
    }
}

#[derive(Clone, Debug, Default)]
struct Schedule {
    /// Whether it has a cron expression, and the seconds between its slots.
    timing: (bool, u64),
    next: u64,
    skips_missed: bool,
    skips_overlap: bool,
    is_paused: bool,
    payload: u8,
    last_offset: Option<u64>,
    /// Fired, missed, overlapping and paused.
    counts: [u64; 4],
}

impl Schedule {
    /// Takes the slots that have passed.
    fn take_slots(&mut self, now: u64) -> Vec<u64> {
        let mut slots = Vec::new();
        while self.next <= now {
            slots.push(self.next);
            self.next += self.timing.1 * SECOND_US;
        }
        slots
    }

    fn drop_slots(&mut self, now: u64) {
        let reason = if self.is_paused { 3 } else { 1 };
        self.counts[reason] += self.take_slots(now).len() as u64;
    }

    fn change(&mut self, settings: &ScheduleSettings, now: u64) {
        let cron = settings.cron.as_ref().map(|text| (true, text.parse().unwrap()));
        let timing = cron.or(settings.every_ms.map(|ms| (false, ms / 1_000)));
        if let Some((is_cron, seconds)) = timing.filter(|timing| *timing != self.timing) {
            if self.timing.1 > 0 {
                self.drop_slots(now);
            }
            let step = seconds * SECOND_US;
            self.next = step + now - now % if is_cron { step } else { 1_000 };
            self.timing = (is_cron, seconds);
        }
        if self.is_paused && settings.paused == Some(false) {
            self.drop_slots(now);
        }
        self.is_paused = settings.paused.unwrap_or(self.is_paused);
        self.skips_missed = settings.missed.map_or(self.skips_missed, |to| to == MissedSlots::Skip);
        self.skips_overlap = settings.overlap.map_or(self.skips_overlap, |to| to == Overlap::Skip);
        self.payload = settings.payload.as_ref().map_or(self.payload, |bytes| bytes[0]);
    }
}

/// A message: its schedule, its slot unless it was published on request, and its payload.
type Published = (String, Option<u64>, u8);

#[derive(Clone, Default)]
struct Model {
    schedules: BTreeMap<String, Schedule>,
    messages: Vec<Published>,
    /// The number of messages that have been purged.
    first: u64,
}

impl Model {
    fn is_full(&self) -> bool {
        self.messages.len() as u64 - self.first >= MESSAGES_MAX
    }

    fn publish(&mut self, name: &str, slot: Option<u64>) {
        let schedule = self.schedules.get_mut(name).unwrap();
        schedule.last_offset = Some(self.messages.len() as u64);
        self.messages.push((name.to_owned(), slot, schedule.payload));
    }

    /// Settles the due slots of a schedule. Returns false if it has none, or has to wait.
    fn fire(&mut self, name: &str, now: u64) -> bool {
        let mut schedule = self.schedules[name].clone();
        let slots = schedule.take_slots(now);
        let Some(&slot) = slots.last().filter(|_| !schedule.is_paused) else {
            return false;
        };
        let fate = match () {
            () if schedule.skips_missed && now - slot > 60 * SECOND_US => 1,
            () if schedule.skips_overlap && schedule.last_offset >= Some(self.first) => 2,
            () if self.is_full() => return false,
            () => 0,
        };
        schedule.counts[1] += slots.len() as u64 - 1;
        schedule.counts[fate] += 1;
        self.schedules.insert(name.to_owned(), schedule);
        if fate == 0 {
            self.publish(name, Some(slot));
        }
        true
    }
}

struct World {
    core: Queue,
    now: Timestamp,
    waiting: Vec<SchedulePlan>,
    /// The model with and without the waiting records.
    planned: Model,
    durable: Model,
    appended: Vec<Published>,
}

fn options() -> Options {
    Options { retry_bytes_max: 1 << 10, ..Options::default() }
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            core: Queue::new(options()),
            now: Timestamp(1_700_000_000_000_000),
            waiting: Vec::new(),
            planned: Model::default(),
            durable: Model::default(),
            appended: Vec::new(),
        };
        world.apply(&Record::Level(millpond_queue::Level::NEWEST.number()));
        let config = TopicConfig { max_messages: Some(MESSAGES_MAX), ..TopicConfig::default() };
        world.apply(&Record::TopicCreate { name: "t", config });
        world
    }

    fn apply(&mut self, record: &Record<'_>) {
        self.now = self.now.next();
        let mut bytes = Vec::new();
        record.encode(&mut bytes);
        let record = Record::decode(record.kind(), &bytes).unwrap();
        let id = RecordId { index: LogIndex(self.now.0), record: 0 };
        let outcome = self.core.apply(id, self.now, &record, &mut Vec::new());
        assert!(!matches!(outcome, Applied::Error(_)), "{outcome:?}");
        if let Some(publish) = record.as_publish() {
            let (view, _) = MessageView::split(publish.messages).unwrap();
            let headers: BTreeMap<_, _> = view.headers().flatten().collect();
            let text = |name| String::from_utf8(headers[name].to_vec()).unwrap();
            let slot: u64 = text("mp-scheduled-for").parse().unwrap();
            assert!(slot <= self.now.0, "the slot fired early");
            let slot = (!headers.contains_key("mp-run-now")).then_some(slot);
            let message = (text("mp-schedule"), slot, view.payload()[0]);
            let is_same = |old: &Published| (&old.0, old.1) == (&message.0, slot);
            assert!(slot.is_none() || !self.appended.iter().any(is_same), "the slot fired twice");
            self.appended.push(message);
        }
    }

    fn commit(&mut self) {
        for plan in std::mem::take(&mut self.waiting) {
            plan.append().inspect(|append| self.apply(append));
            self.apply(plan.record());
        }
        self.durable = self.planned.clone();
    }

    fn crash(&mut self, restores: bool) {
        self.waiting.clear();
        self.planned = self.durable.clone();
        if restores {
            self.core = Queue::restore(options(), self.core.chunks().into_iter()).unwrap();
        }
        self.apply(&Record::Start { recovery_epoch: 1 });
    }

    fn fire(&mut self, refusal: Option<&WireError>) {
        while self.core.next_firing().is_some_and(|at| at <= self.now) {
            let Some(plan) = self.core.plan_firing::<Multiples>(self.now, refusal) else {
                continue;
            };
            let Record::Schedule(record) = plan.record() else {
                panic!("{plan:?}");
            };
            assert!(refusal.is_none() && self.planned.fire(&record.name, self.now.0), "{plan:?}");
            self.waiting.push(plan);
        }
    }

    /// Checks a plan against the error that the model expects, and returns whether it was accepted.
    fn accept(
        &mut self,
        result: Result<SchedulePlan, WireError>,
        error: Option<ErrorCode>,
    ) -> bool {
        assert_eq!(result.as_ref().err().map(|error| error.code), error);
        self.waiting.extend(result);
        error.is_none()
    }

    fn step(&mut self, kind: u8, a: u8, b: u8) {
        let name = NAMES[usize::from(a) % NAMES.len()].to_owned();
        let now = self.now;
        let schedule = ScheduleName { name: name.clone(), topic: None };
        let exists = self.planned.schedules.contains_key(&name);
        let missing = (!exists).then_some(ErrorCode::OffsetOutOfRange);
        match kind {
            0..3 => {
                let settings =
                    setting(setting(ScheduleSettings::new(), 2 + b % 5, a), b % 2, b / 2)
                        .payload(vec![b]);
                let call = CreateSchedule { name: name.clone(), topic: "t".to_owned(), settings };
                let result = self.core.plan_schedule::<Multiples>(&call, TOPIC, now);
                if self.accept(result, exists.then_some(ErrorCode::AlreadyExists)) {
                    self.planned.schedules.entry(name).or_default().change(&call.settings, now.0);
                }
            }
            3..8 => {
                let settings = setting(ScheduleSettings::new(), b % 7, a / 3);
                let call = UpdateSchedule { schedule, settings };
                let result = self.core.plan_schedule_update::<Multiples>(&call, now);
                if self.accept(result, missing) {
                    self.planned.schedules.get_mut(&name).unwrap().change(&call.settings, now.0);
                }
            }
            8 => {
                let result = self.core.plan_schedule_run::<Multiples>(&schedule, now);
                let full = self.planned.is_full().then_some(ErrorCode::BacklogLimit);
                if self.accept(result, missing.or(full)) {
                    self.planned.publish(&name, None);
                }
            }
            9 => {
                let result = self.core.plan_schedule_deletion(&schedule);
                self.accept(result, missing);
                self.planned.schedules.remove(&name);
            }
            10..16 => {
                self.now = now.plus_ms(u64::from(a) * [1, 10, 40, 700][usize::from(b % 4)]);
                self.fire(None);
            }
            16 => self.now = now.plus_ms(u64::from(a) * 100),
            17 => self.fire(Some(&WireError::new(ErrorCode::DiskLow, "the disk is full"))),
            18..21 => self.commit(),
            21..23 => {
                self.commit();
                self.apply(&Record::TopicPurge { topic: TOPIC });
                self.planned.first = self.planned.messages.len() as u64;
                self.commit();
            }
            23 => self.crash(a.is_multiple_of(2)),
            _ => {
                // However a schedule has been held up, it is examined again within ten seconds.
                self.commit();
                self.now = self.now.plus_ms(10_000);
                self.fire(None);
                for name in self.planned.schedules.keys() {
                    assert!(!self.planned.clone().fire(name, self.now.0), "{name} is overdue");
                }
            }
        }
    }

    fn check(&self) {
        assert_eq!(self.appended, self.durable.messages);
        let page = self.core.schedules::<Multiples>(None, |_| true, self.now);
        assert!(page.schedules.iter().map(|one| &one.name).eq(self.durable.schedules.keys()));
        for (found, mut expected) in
            page.schedules.iter().zip(self.durable.schedules.values().cloned())
        {
            if expected.is_paused {
                expected.drop_slots(self.now.0);
            }
            let counts =
                [found.fired, found.dropped_missed, found.dropped_overlap, found.dropped_paused];
            assert_eq!(counts, expected.counts, "{found:?}");
            assert_eq!(found.next_at, (!expected.is_paused).then_some(Timestamp(expected.next)));
            assert_eq!(found.last_offset, expected.last_offset.map(Offset));
        }
    }
}

/// Adds one setting. The kinds 0 and 1 are the timings.
fn setting(settings: ScheduleSettings, kind: u8, value: u8) -> ScheduleSettings {
    let seconds = [1, 2, 7, 100][usize::from(value % 4)];
    let is_on = value.is_multiple_of(2);
    match kind {
        0 => settings.every(std::time::Duration::from_secs(seconds)),
        1 => settings.cron(seconds.to_string()),
        2 => settings.missed(if is_on { MissedSlots::Skip } else { MissedSlots::Latest }),
        3 => settings.overlap(if is_on { Overlap::Skip } else { Overlap::Allow }),
        4 => settings.payload(vec![value]),
        _ => settings.paused(value.is_multiple_of(3)),
    }
}

proptest! {
    #![proptest_config(super::config())]

    #[test]
    fn every_slot_is_fired_once_or_counted(ops in proptest::collection::vec((0..25_u8, any::<u8>(), any::<u8>()), 1..80)) {
        let mut world = World::new();
        for (kind, a, b) in ops {
            world.step(kind, a, b);
            world.check();
        }
        world.core.check_invariants();
    }
}
