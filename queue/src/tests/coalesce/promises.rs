//! Checks the promises of coalesce keys in random histories. The checker knows what each send has asked for and which
//! jobs run, but not which jobs should merge.

use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};

use super::*;

const DEBOUNCE_MS: u64 = 5_000;
const DEBOUNCE_MAX_MS: u64 = 12_000;
const BACKOFF_MS: u64 = 4_000;
const ATTEMPTS: u16 = 3;

#[derive(Copy, Clone, Debug)]
struct Wishes {
    coalesce_key: Option<&'static str>,
    ordering_key: &'static str,
    priority: u8,
    /// `None` for a debounce.
    delay_ms: Option<u64>,
    ttl_ms: Option<u64>,
    attempts: u16,
}

#[derive(Clone, Debug)]
enum Step {
    /// One commit group, with a record for each batch.
    Send(Vec<Vec<Wishes>>),
    Take {
        sub: usize,
        count: u32,
    },
    Settle {
        sub: usize,
        nth: usize,
        action: Action,
    },
    Wait(u64),
    Restart,
}

#[derive(Copy, Clone, Debug)]
struct Sent {
    wishes: Wishes,
    at: Timestamp,
    /// The number of messages that were stored before it.
    position: u64,
}

/// A send for which no run has succeeded in a subscription.
#[derive(Debug)]
struct Debt {
    sent: Sent,
    has_run: bool,
}

#[derive(Default)]
struct Account {
    debts: Vec<Debt>,
    running: Vec<LeaseName>,
    /// The first and the latest start of each job.
    starts: BTreeMap<u64, (Timestamp, Timestamp)>,
    /// The jobs that had started when a newer one with their key succeeded.
    outdated: BTreeSet<u64>,
    backoff_ends: BTreeMap<&'static str, Timestamp>,
}

struct History {
    rig: Rig,
    topic: TopicId,
    subs: Vec<(SubscriptionId, SubscriptionRules, Account)>,
    jobs: Vec<Sent>,
}

impl Wishes {
    fn message(self) -> Message {
        let mut message = Message::new("x").key(self.ordering_key).with_priority(self.priority);
        message = message.max_attempts(self.attempts);
        if let Some(ms) = self.ttl_ms {
            message = message.ttl(Duration::from_millis(ms));
        }
        let Some(key) = self.coalesce_key else {
            return message;
        };
        message = message.with_coalesce_key(key);
        match self.delay_ms {
            Some(ms) => message.delay(Duration::from_millis(ms)),
            None => (message.with_debounce(Duration::from_millis(DEBOUNCE_MS)))
                .with_debounce_max(Duration::from_millis(DEBOUNCE_MAX_MS)),
        }
    }
}

impl Sent {
    /// Returns the earliest and the latest time at which its run may be due.
    fn due(&self) -> (Timestamp, Timestamp) {
        let (min_ms, max_ms) =
            self.wishes.delay_ms.map_or((0, DEBOUNCE_MAX_MS), |ms| (ms, ms + ms.min(1_000)));
        (self.at.plus_ms(min_ms), self.at.plus_ms(max_ms))
    }

    fn expires_at(&self) -> Timestamp {
        self.wishes.ttl_ms.map_or(Timestamp(u64::MAX), |ms| self.at.plus_ms(ms))
    }

    /// Returns whether a job has its coalesce key and its place.
    fn is_placed_at(&self, offset: u64, jobs: &[Sent], rules: &SubscriptionRules) -> bool {
        let own = self.wishes;
        let job = jobs[offset as usize].wishes;
        let between = &jobs[offset.min(self.position) as usize..offset.max(self.position) as usize];
        let intervenes = |it: &Sent| {
            it.wishes.ordering_key == own.ordering_key && it.wishes.coalesce_key != own.coalesce_key
        };
        own.coalesce_key == job.coalesce_key
            && (!rules.is_ordered() && !rules.is_fair() || own.ordering_key == job.ordering_key)
            && (!rules.is_ordered() || !between.iter().any(intervenes))
    }

    fn is_honored_by(&self, offset: u64, jobs: &[Sent], rules: &SubscriptionRules) -> bool {
        let job = jobs[offset as usize];
        self.is_placed_at(offset, jobs, rules)
            && job.wishes.attempts >= self.wishes.attempts
            && job.expires_at() >= self.expires_at()
            && (rules.priorities.is_none() || job.wishes.priority >= self.wishes.priority)
    }
}

impl History {
    fn new(layouts: &[SubscriptionRules]) -> Self {
        let mut rig = Rig::new();
        let topic = rig.topic("t");
        let subs = layouts.iter().zip(["a", "b"]).map(|(rules, name)| {
            let sub = rig.ruled_sub(topic, name, rules.clone());
            (sub, rules.clone(), Account::default())
        });
        let subs = subs.collect();
        let jobs = Vec::new();
        Self { rig, topic, subs, jobs }
    }

    fn run(mut self, steps: &[Step]) {
        for step in steps {
            match step.clone() {
                Step::Send(batches) => self.send(&batches),
                Step::Take { sub, count } => _ = self.take(sub % self.subs.len(), count),
                Step::Settle { sub, nth, action } => {
                    self.settle(sub % self.subs.len(), nth, action)
                }
                Step::Wait(ms) => _ = self.rig.run_for(ms),
                Step::Restart => self.rig.restart_from_snapshot(),
            }
            (0..self.subs.len()).for_each(|index| self.check_debts(index));
        }
        self.rig.run_for(60_000);
        for index in 0..self.subs.len() {
            while !self.subs[index].2.running.is_empty() || self.take(index, 3) > 0 {
                self.settle(index, 0, Action::Ack);
                self.rig.run_for(1_000);
                self.check_debts(index);
            }
            let (sub, _, account) = &self.subs[index];
            assert!(account.debts.is_empty(), "no run follows {:?}", account.debts);
            assert_eq!(self.rig.view(*sub).backlog, 0);
        }
    }

    fn send(&mut self, batches: &[Vec<Wishes>]) {
        let encode =
            |all: &Vec<Wishes>| batch(&Vec::from_iter(all.iter().map(|it| it.message())), 1..);
        let encoded = Vec::from_iter(batches.iter().map(encode));
        let admitted_at = self.rig.now;
        let mut records = Vec::new();
        for (wishes, bytes) in batches.iter().zip(&encoded) {
            let publish = PublishRecord::without_producer(self.topic, wishes.len() as u32, bytes);
            records.push(self.rig.queue.admit_keyed(publish, admitted_at).unwrap());
        }
        for (batch, record) in batches.iter().zip(&records) {
            let placed = placed(&self.rig.apply(record));
            for (&wishes, (_, is_stored)) in batch.iter().zip(placed) {
                let at = if is_stored { self.rig.now } else { admitted_at };
                let sent = Sent { wishes, at, position: self.jobs.len() as u64 };
                self.jobs.extend(is_stored.then_some(sent));
                for (_, _, account) in
                    self.subs.iter_mut().filter(|_| wishes.coalesce_key.is_some())
                {
                    account.debts.push(Debt { sent, has_run: false });
                }
            }
        }
    }

    fn take(&mut self, index: usize, count: u32) -> usize {
        let (sub, rules, account) = &mut self.subs[index];
        let asked_at = self.rig.now;
        let leases = self.rig.take_granted(*sub, count);
        let jobs = &self.jobs;
        let now = self.rig.now;
        let key_of = |it: &LeaseName| jobs[it.offset.0 as usize].wishes.coalesce_key;
        for lease in leases.iter().copied() {
            let offset = lease.offset.0;
            let key = key_of(&lease);
            assert!(
                key.is_none() || account.running.iter().all(|it| key_of(it) != key),
                "runs of one key overlap: {offset} and {:?}",
                account.running
            );
            assert!(
                !account.outdated.contains(&offset),
                "the retry of {offset} follows a newer success"
            );
            assert!(key.is_none() || jobs[offset as usize].due().0 <= now, "{offset} runs early");
            account.running.push(lease);
            account.starts.entry(offset).or_insert((now, now)).1 = now;
            for debt in &mut account.debts {
                debt.has_run |=
                    debt.sent.due().0 <= now && debt.sent.is_placed_at(offset, jobs, rules);
            }
        }
        let is_idle = leases.is_empty() && !rules.is_ordered() && rules.rate_per_hour.is_none();
        for Debt { sent, .. } in account.debts.iter().filter(|debt| is_idle && !debt.has_run) {
            let key = sent.wishes.coalesce_key;
            let is_excused = account.running.iter().any(|it| key_of(it) == key)
                || key.and_then(|key| account.backoff_ends.get(key)) > Some(&asked_at);
            assert!(
                is_excused || sent.due().1 > asked_at || sent.expires_at() <= now,
                "a consumer is idle while this is due: {sent:?}"
            );
        }
        leases.len()
    }

    fn settle(&mut self, index: usize, nth: usize, action: Action) {
        let (sub, rules, account) = &mut self.subs[index];
        if account.running.is_empty() {
            return;
        }
        let lease = account.running.remove(nth % account.running.len());
        let offset = lease.offset.0;
        let is_success = action == Action::Ack;
        let jobs = &self.jobs;
        assert_eq!(self.rig.act(*sub, lease, action), Ok(()));
        let Some(key) = jobs[offset as usize].wishes.coalesce_key else {
            return;
        };
        let (first_start, last_start) = account.starts[&offset];
        let has_key = |sent: &Sent| sent.wishes.coalesce_key == Some(key);
        if is_success {
            let older = account.starts.range(..offset).map(|(at, _)| *at);
            account.outdated.extend(older.filter(|at| has_key(&jobs[*at as usize])));
            account.debts.retain(|Debt { sent, has_run }| {
                let is_older_debounce = sent.wishes.delay_ms.is_none()
                    && sent.position < offset
                    && sent.is_placed_at(offset, jobs, rules);
                !(is_older_debounce || *has_run && has_key(sent) && sent.due().0 <= last_start)
            });
        } else if self.rig.queue.is_dead_lettered(*sub, lease.offset) {
            // Only a send from before the first attempt has had all of them.
            account.debts.retain(|Debt { sent, .. }| {
                !(sent.due().0 <= first_start && sent.is_honored_by(offset, jobs, rules))
            });
        } else {
            account.backoff_ends.insert(key, self.rig.now.plus_ms(BACKOFF_MS));
        }
    }

    /// Checks that an unfinished job stands for each send that has neither succeeded, died nor expired.
    fn check_debts(&mut self, index: usize) {
        let (id, rules, account) = &mut self.subs[index];
        let now = self.rig.now;
        let (sub, topic) = self.rig.queue.subscription_and_topic(*id).unwrap();
        account.debts.retain(|debt| debt.sent.expires_at() > now);
        for Debt { sent, .. } in &account.debts {
            let (earliest, latest) = sent.due();
            let stands_for_it = |offset: u64| {
                let due = topic.delays.get(offset).map_or(now, |due| due.max(now));
                let start = account.starts.get(&offset).map_or(due, |starts| starts.0);
                !sub.is_finished(offset)
                    && sent.is_honored_by(offset, &self.jobs, rules)
                    && (earliest..=latest.max(now)).contains(&start)
            };
            assert!((0..topic.next).any(stands_for_it), "no job stands for {sent:?}");
        }
    }
}

fn wishes() -> impl Strategy<Value = Wishes> {
    let all = (
        prop_oneof![6 => Just(Some("k")), 1 => Just(Some("l")), 2 => Just(None)],
        prop_oneof![5 => Just("x"), 1 => Just("y")],
        prop_oneof![5 => Just(4), 1 => Just(0), 1 => Just(9)],
        prop_oneof![5 => Just(Some(0)), 3 => Just(None), 1 => Just(Some(3_000)), 1 => Just(Some(40_000))],
        prop_oneof![5 => Just(None), 1 => Just(Some(45_000)), 1 => Just(Some(600_000))],
        prop_oneof![5 => Just(ATTEMPTS), 1 => Just(1), 1 => Just(5)],
    );
    all.prop_map(|(coalesce_key, ordering_key, priority, delay_ms, ttl_ms, attempts)| Wishes {
        coalesce_key,
        ordering_key,
        priority,
        delay_ms,
        ttl_ms,
        attempts,
    })
}

fn step() -> impl Strategy<Value = Step> {
    let failure = Action::Nack { delay_ms: Some(BACKOFF_MS), code: 1, reason: String::new() };
    let action =
        prop_oneof![3 => Just(Action::Ack), 4 => Just(failure), 1 => Just(Action::GiveBack)];
    let batches = prop::collection::vec(prop::collection::vec(wishes(), 1..3), 1..3);
    prop_oneof![
        4 => batches.prop_map(Step::Send),
        8 => (0..2_usize, 1..4_u32).prop_map(|(sub, count)| Step::Take { sub, count }),
        7 => (0..2_usize, 0..3_usize, action).prop_map(|(sub, nth, action)| Step::Settle { sub, nth, action }),
        4 => prop::sample::select(vec![900, 2_300, 6_100, 21_000]).prop_map(Step::Wait),
        1 => Just(Step::Restart),
    ]
}

/// Runs a fixed set of histories, or as many random ones as `PROPTEST_CASES` says.
#[test]
fn every_send_is_followed_by_a_run_that_honors_it() {
    let config = Config { failure_persistence: None, ..Config::default() };
    let mut runner = match std::env::var_os("PROPTEST_CASES") {
        Some(_) => TestRunner::new(config),
        None => {
            let rng = TestRunner::deterministic().new_rng();
            TestRunner::new_with_rng(Config { cases: 48, ..config }, rng)
        }
    };
    let mut layouts = layouts().to_vec();
    layouts.push(SubscriptionRules::new().rate_per_hour(3_600).rate_burst(1));
    let layouts = prop::collection::vec(prop::sample::select(layouts), 1..3);
    let histories = (layouts, prop::collection::vec(step(), 0..60));
    let result = runner.run(&histories, |(layouts, steps)| {
        History::new(&layouts).run(&steps);
        Ok(())
    });
    result.unwrap();
}

#[test]
#[should_panic(expected = "no job stands for")]
fn the_checker_rejects_a_dropped_send_that_no_job_stands_for() {
    let later = Wishes {
        coalesce_key: Some("k"),
        ordering_key: "x",
        priority: 4,
        delay_ms: Some(40_000),
        ttl_ms: None,
        attempts: ATTEMPTS,
    };
    let now = Wishes { delay_ms: Some(0), ..later };
    let mut history = History::new(&[SubscriptionRules::new()]);
    history.send(&[vec![later]]);
    // The debt of a send that is dropped, although the stored job is due much later.
    let sent = Sent { wishes: now, at: history.rig.now, position: 1 };
    history.subs[0].2.debts.push(Debt { sent, has_run: false });
    history.run(&[Step::Wait(0)]);
}
