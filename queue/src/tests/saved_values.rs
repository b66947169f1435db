//! Saved values: who may save, their limits, what they survive and when they go.

use millpond_protocol::call::SavedValue;
use millpond_protocol::control::{DeadFilter, MessageState, RedriveTarget};
use millpond_protocol::policy::TopicPatch;

use super::dead::{redrive, redrive_all};
use super::snapshot::tables::Disk;
use super::*;
use crate::{
    Change, Collection, LeaseKind, SaveRecord, SaveRoom, Settlement as Action, TIMED_LEASE_MS_MAX,
};

const HOUR_MS: u64 = 3_600_000;
const LOST: Result<(), ErrorCode> = Err(ErrorCode::LeaseLost);

impl Rig {
    pub(super) fn save(
        &mut self,
        sub: SubscriptionId,
        lease: LeaseName,
        values: Vec<SavedValue>,
    ) -> Result<(), ErrorCode> {
        let record = (self.queue).admit_save(sub, lease, None, values, SaveRoom::All);
        self.apply_save(record.map_err(|error| error.code)?)
    }

    fn apply_save(&mut self, record: SaveRecord) -> Result<(), ErrorCode> {
        match self.apply(&Record::Save(record)) {
            Applied::Settled { refused, .. } => refused.first().map_or(Ok(()), |it| Err(it.code)),
            other => Err(code(&other).unwrap()),
        }
    }
}

struct Jobs {
    rig: Rig,
    topic: TopicId,
    sub: SubscriptionId,
}

impl Jobs {
    fn new(mut rig: Rig) -> Self {
        let topic = rig.topic("t");
        let sub = rig.sub(topic, "s");
        Self { rig, topic, sub }
    }

    /// Returns a queue whose only job is running, and has saved `page=1`.
    fn begun() -> (Self, LeaseName) {
        let mut jobs = Self::new(Rig::new());
        let topic = jobs.topic;
        let patch = TopicPatch { retention_ms: Some(HOUR_MS), ..TopicPatch::default() };
        jobs.rig.apply(&Record::TopicUpdate { topic, patch });
        let lease = jobs.start();
        jobs.save(lease, "page", "1").unwrap();
        (jobs, lease)
    }

    /// Publishes a job and takes it.
    fn start(&mut self) -> LeaseName {
        self.rig.append(self.topic, &[Message::new("x")]).unwrap();
        self.take()
    }

    fn take(&mut self) -> LeaseName {
        self.rig.take_leases(self.sub, LeaseKind::Native, 60_000)[0]
    }

    fn save(&mut self, lease: LeaseName, name: &str, json: &str) -> Result<(), ErrorCode> {
        (self.rig).save(self.sub, lease, vec![SavedValue::new(name, json)])
    }

    fn admit(&self, lease: LeaseName, json: &str, room: SaveRoom) -> Result<SaveRecord, ErrorCode> {
        let values = vec![SavedValue::new("page", json)];
        let record = (self.rig.queue).admit_save(self.sub, lease, None, values, room);
        record.map_err(|error| error.code)
    }

    fn act(&mut self, lease: LeaseName, action: Action) {
        self.rig.act(self.sub, lease, action).unwrap();
    }

    fn release(&mut self, lease: LeaseName) {
        self.act(lease, Action::Release { delay_ms: None });
    }

    fn reject(&mut self, lease: LeaseName) {
        let kind = RejectKind::Rejected;
        let code = 0;
        let reason = String::new();
        self.act(lease, Action::Reject { kind, code, reason });
    }

    fn seek(&mut self, to: StartPosition) {
        let subscription = self.sub;
        (self.rig).apply(&Record::SubscriptionSeek { subscription, to });
    }

    /// Returns the values that the holder of a lease gets, as `name=json`.
    fn values(&self, lease: LeaseName) -> Vec<String> {
        let values = self.rig.queue.saved_values(self.sub, lease).unwrap();
        Vec::from_iter(values.iter().map(|it| format!("{}={}", it.name, it.json)))
    }

    /// Takes the next job, and returns its values.
    fn next_values(&mut self) -> Vec<String> {
        self.rig.run_for(1_000);
        let lease = self.take();
        self.values(lease)
    }

    fn has_rows(&self) -> bool {
        self.rig.queue.saved_value_bytes() > 0
    }
}

#[test]
fn the_record_has_these_bytes() {
    let record = Record::Save(SaveRecord {
        subscription: SubscriptionId(3),
        lease: lease(7, 2),
        lease_ms: Some(9),
        values: vec![SavedValue::new("n", "1").step().into()],
    });
    let mut bytes = vec![record.kind()];
    record.encode(&mut bytes);
    assert_eq!(bytes, [103, 3, 7, 2, 1, 9, 1, 1, b'n', 1, b'1', 1]);
}

#[test]
fn a_name_keeps_its_place_and_its_last_value() {
    let (mut jobs, lease) = Jobs::begun();
    let long = "7".repeat(1_025);
    let values = [("z", "1"), ("page", "2"), ("a", &long), ("z", "null")];
    let values = values.map(|(name, json)| SavedValue::new(name, json).step());
    jobs.rig.save(jobs.sub, lease, values.into()).unwrap();
    let expected = ["page=2", "z=null", &format!("a={long}")];
    assert_eq!(jobs.values(lease), expected);

    let mut explanation = Default::default();
    (jobs.rig.queue).explain_reports(jobs.sub, lease.offset, jobs.rig.now, &mut explanation);
    let shown = explanation.saved.iter();
    let shown = Vec::from_iter(shown.map(|it| (&*it.name, it.bytes, it.json.as_deref())));
    let expected = [("page", 1, Some("2")), ("z", 4, Some("null")), ("a", 1_025, None)];
    assert_eq!(shown, expected);
}

#[test]
fn values_survive_whatever_lets_their_job_continue() {
    let events: [fn(&mut Jobs, LeaseName); 7] = [
        Jobs::release,
        |jobs, lease| jobs.act(lease, Action::GiveBack),
        |jobs, lease| {
            let delay_ms = Some(0);
            let code = 0;
            let reason = String::new();
            jobs.act(lease, Action::Nack { delay_ms, code, reason });
        },
        |jobs, _| drop(jobs.rig.run_for(HOUR_MS)),
        |jobs, _| drop(jobs.rig.apply(&Record::Restored)),
        |jobs, lease| {
            jobs.release(lease);
            jobs.seek(StartPosition::Earliest);
        },
        |jobs, lease| {
            jobs.reject(lease);
            // A purge of the topic spares its dead letters.
            jobs.rig.apply(&Record::TopicPurge { topic: jobs.topic });
            redrive_all(&mut jobs.rig);
        },
    ];
    for (nth, event) in events.into_iter().enumerate() {
        let (mut jobs, lease) = Jobs::begun();
        event(&mut jobs, lease);
        jobs.rig.restart_from_snapshot();
        assert_eq!(jobs.next_values(), ["page=1"], "event {nth}");
    }
}

#[test]
fn values_go_when_their_job_can_no_longer_continue() {
    let events: [fn(&mut Jobs, LeaseName); 8] = [
        |jobs, lease| jobs.act(lease, Action::Ack),
        |jobs, lease| {
            jobs.release(lease);
            (jobs.rig).edit(&Collection::Subscription(jobs.sub), Change::Cancel, &[0]);
        },
        |jobs, _| jobs.seek(StartPosition::Latest),
        |jobs, _| drop(jobs.rig.apply(&Record::TopicPurge { topic: jobs.topic })),
        |jobs, _| drop(jobs.rig.apply(&Record::TopicDelete { topic: jobs.topic })),
        |jobs, lease| {
            jobs.reject(lease);
            let subscription = jobs.sub;
            jobs.rig.apply(&Record::SubscriptionDelete { subscription });
        },
        |jobs, lease| {
            jobs.reject(lease);
            let topic = jobs.rig.queue.dead_topic("t", "s").unwrap();
            jobs.rig.apply(&Record::TopicPurge { topic });
        },
        |jobs, lease| {
            jobs.reject(lease);
            redrive(&mut jobs.rig, DeadFilter::default(), None, RedriveTarget::Topic);
            assert!(jobs.next_values().is_empty(), "a copy starts with none");
        },
    ];
    for (nth, event) in events.into_iter().enumerate() {
        let (mut jobs, lease) = Jobs::begun();
        assert!(jobs.has_rows());
        event(&mut jobs, lease);
        assert!(!jobs.has_rows(), "event {nth}");
    }
}

#[test]
fn a_job_that_is_replayed_after_its_success_starts_with_none() {
    let (mut jobs, first) = Jobs::begun();
    jobs.act(first, Action::Ack);
    jobs.seek(StartPosition::Earliest);
    assert_eq!(jobs.save(first, "page", "2"), LOST);
    assert!(jobs.next_values().is_empty());
}

#[test]
fn a_seek_keeps_the_values_of_the_dead_jobs_among_those_that_it_skips() {
    let mut jobs = Jobs::new(Rig::new());
    let leases = Vec::from_iter((0..5).map(|_| jobs.start()));
    for lease in &leases {
        jobs.save(*lease, "page", &lease.offset.0.to_string()).unwrap();
    }
    jobs.reject(leases[2]);
    jobs.seek(StartPosition::At(Offset(4)));
    let sizes = jobs.rig.queue.saved_sizes(jobs.sub, (0..5).map(Offset));
    assert_eq!(Vec::from_iter(sizes.iter().map(|it| it.0.0)), [2, 4]);
}

#[test]
fn the_job_that_replaces_another_starts_with_none() {
    let mut jobs = Jobs::new(Rig::new());
    let message = [Message::new("x").with_coalesce_key("k")];
    jobs.rig.append_keyed(jobs.topic, &message);
    let old = jobs.take();
    jobs.save(old, "page", "1").unwrap();
    jobs.rig.append_keyed(jobs.topic, &message);
    jobs.release(old);
    let new = jobs.rig.take_granted(jobs.sub, 1)[0];
    assert_eq!((new.offset.0, jobs.has_rows()), (1, false));
}

#[test]
fn a_parked_job_keeps_its_values_for_as_long_as_it_is_parked() {
    for is_purged in [false, true] {
        let (mut jobs, lease) = Jobs::begun();
        jobs.reject(lease);
        let topic = jobs.rig.queue.dead_topic("t", "s").unwrap();
        jobs.sub = jobs.rig.sub(topic, "readers");
        let lease = jobs.take();
        assert!(jobs.values(lease).is_empty(), "values belong to one subscription");
        jobs.save(lease, "own", "2").unwrap();
        jobs.reject(lease);
        if is_purged {
            jobs.rig.apply(&Record::TopicPurge { topic });
            assert!(!jobs.has_rows());
        } else {
            jobs.seek(StartPosition::Earliest);
            assert_eq!(jobs.next_values(), ["own=2"]);
        }
    }
}

#[test]
fn apply_refuses_a_save_whose_lease_has_ended_since_its_admission() {
    let (mut jobs, stale) = Jobs::begun();
    let admitted = jobs.admit(stale, "2", SaveRoom::All).unwrap();
    jobs.release(stale);
    assert_eq!(jobs.rig.apply_save(admitted.clone()), LOST);
    let current = jobs.take();
    assert_eq!(jobs.rig.apply_save(admitted), LOST);
    assert_eq!(jobs.values(current), ["page=1"]);
    assert_eq!(jobs.rig.queue.saved_values(jobs.sub, stale), None);

    // A save that is known to be stale leaves nothing in the log that would have to be erased.
    assert_eq!(jobs.admit(stale, "3", SaveRoom::NoGrowth).unwrap().values, []);
    assert_eq!(jobs.save(lease(u64::MAX, 1), "page", "4"), LOST);
}

#[test]
fn a_visibility_timeout_cannot_save() {
    let (mut jobs, first) = Jobs::begun();
    jobs.release(first);
    let hidden = (jobs.rig).take_leases(jobs.sub, LeaseKind::Visibility, 60_000)[0];
    assert_eq!(jobs.save(hidden, "page", "2"), LOST);
}

#[test]
fn a_save_renews_its_lease_and_succeeds_until_its_last_moment() {
    for lease_ms in [None, Some(60_000)] {
        let (mut jobs, lease) = Jobs::begun();
        let latest = jobs.rig.now.plus_ms(TIMED_LEASE_MS_MAX);
        let mut record = jobs.admit(lease, "2", SaveRoom::All).unwrap();
        record.lease_ms = lease_ms;
        for _ in 0..2 {
            jobs.rig.run_for(50_000);
            assert_eq!(jobs.rig.apply_save(record.clone()), Ok(()));
        }
        let lease_ms = Some(latest.ms_since(jobs.rig.now) - 30_000);
        jobs.act(lease, Action::Extend { lease_ms });
        jobs.rig.run_for(latest.ms_since(jobs.rig.now) - 40_000);
        for _ in 0..3 {
            assert_eq!(jobs.rig.apply_save(record.clone()), Ok(()));
            jobs.rig.run_for(13_000);
        }
        jobs.rig.run_for(2_000);
        assert_eq!(jobs.rig.apply_save(record), LOST);
    }
}

#[test]
fn a_save_past_a_limit_stores_nothing_and_leaves_the_lease() {
    let mut jobs = Jobs::new(Rig::new());
    let large = jobs.start();
    let many = jobs.start();
    let largest = "1".repeat(64 << 10);
    let too_large = Err(ErrorCode::TooLarge);
    for name in [String::new(), "n".repeat(201)] {
        assert_eq!(jobs.save(large, &name, "1"), Err(ErrorCode::InvalidName));
    }
    assert_eq!(jobs.save(large, "0", &format!("{largest}1")), too_large);
    let values = (0..16).map(|nth| SavedValue::new(format!("{nth:0200}"), &*largest));
    jobs.rig.save(jobs.sub, large, values.collect()).unwrap();
    assert_eq!(jobs.save(large, "more", "1"), too_large);
    let exchange = vec![SavedValue::new("more", "1"), SavedValue::new("0".repeat(200), "1")];
    assert_eq!(jobs.rig.save(jobs.sub, large, exchange), Ok(()));

    let names =
        |count| Vec::from_iter((0..count).map(|nth| SavedValue::new(format!("{nth}"), "1")));
    assert_eq!(jobs.rig.save(jobs.sub, many, names(1_001)), too_large);
    jobs.rig.save(jobs.sub, many, names(1_000)).unwrap();
    let both = vec![SavedValue::new("0", "2"), SavedValue::new("more", "2")];
    assert_eq!(jobs.rig.save(jobs.sub, many, both), too_large);
    assert_eq!(jobs.values(many)[0], "0=1");
    assert_eq!(jobs.save(many, "0", "2"), Ok(()));
    let state = jobs.rig.queue.explain(jobs.sub, many.offset, jobs.rig.now);
    assert_eq!(state.unwrap().state, Some(MessageState::Leased));
}

#[test]
fn at_the_brokers_limit_the_jobs_that_have_begun_go_on() {
    let (mut jobs, begun) = Jobs::begun();
    let new = jobs.start();
    let refused = Some(ErrorCode::LimitReached);
    assert_eq!(jobs.admit(new, "1", SaveRoom::BegunJobs).err(), refused);
    assert_eq!(jobs.admit(begun, "10", SaveRoom::BegunJobs).err(), None);
    assert_eq!(jobs.admit(begun, "10", SaveRoom::NoGrowth).err(), refused);
    assert_eq!(jobs.admit(begun, "2", SaveRoom::NoGrowth).err(), None);
}

#[test]
fn the_cost_of_a_save_depends_on_neither_earlier_saves_nor_other_names() {
    let mut jobs = Jobs::new(Rig::large());
    let disk = Disk::default();
    let lease = jobs.start();
    let work_of = |jobs: &mut Jobs, name: fn(u32) -> String, numbers: std::ops::Range<u32>| {
        disk.write(&mut jobs.rig.queue);
        let before = jobs.rig.queue.work();
        for nth in numbers {
            jobs.save(lease, &name(nth), &format!("1{nth:0999}")).unwrap();
        }
        jobs.rig.queue.work() - before
    };
    let same = work_of(&mut jobs, |_| "page".to_owned(), 0..1_000);
    assert!(jobs.rig.queue.saved_value_bytes() < 8 << 10);
    let different = work_of(&mut jobs, |nth| nth.to_string(), 0..999);
    let among_many = work_of(&mut jobs, |_| "page".to_owned(), 0..1_000);
    let work = [same, different, among_many];
    assert!(work.iter().all(|it| *it < 30 * 1_000), "{work:?}");
    jobs.rig.queue.check_invariants();
}

#[test]
fn values_wait_for_a_snapshot_instead_of_outgrowing_the_memory() {
    let retry_bytes_max = 2 << 20;
    let disk = Disk::default();
    let mut rig = Rig::with(Options { retry_bytes_max, ..Options::default() });
    rig.is_large = true;
    let mut jobs = Jobs::new(rig);
    let leases = Vec::from_iter((0..10).map(|_| jobs.start()));
    let json = |lease: LeaseName, nth| format!("1{}{nth:060000}", lease.offset.0);
    let mut refusals = 0;
    for (nth, lease) in (0..16).flat_map(|nth| leases.iter().map(move |it| (nth, *it))) {
        if let Err(code) = jobs.save(lease, &nth.to_string(), &json(lease, nth)) {
            assert_eq!(code, ErrorCode::Memory);
            refusals += 1;
            disk.write(&mut jobs.rig.queue);
            jobs.save(lease, &nth.to_string(), &json(lease, nth)).unwrap();
        }
        assert!(jobs.rig.queue.table_usage().memory_bytes < 3 * retry_bytes_max);
    }
    disk.write(&mut jobs.rig.queue);
    assert!(refusals > 0 && jobs.rig.queue.page_bytes() > 160 * 59_000);
    jobs.rig.queue = disk.restore();
    for lease in leases {
        let expected = (0..16).map(|nth| format!("{nth}={}", json(lease, nth)));
        assert!(expected.eq(jobs.values(lease)));
    }
}

#[test]
fn the_values_of_a_library_leave_the_application_all_its_names() {
    const TOO_MANY: Result<(), ErrorCode> = Err(ErrorCode::TooLarge);
    let mut jobs = Jobs::new(Rig::new());
    let lease = jobs.start();
    let mut save = |prefix: &str, count: usize| {
        let values = (0..count).map(|nth| SavedValue::new(format!("{prefix}{nth}"), "1"));
        jobs.rig.save(jobs.sub, lease, values.collect())
    };
    save("millpond:", 1).unwrap();
    assert_eq!(save("step", 1_000), Ok(()));

    assert_eq!(save("other", 1), TOO_MANY);
    assert_eq!(save("millpond:", 128), Ok(()));
    assert_eq!(save("millpond:", 129), TOO_MANY);
}
