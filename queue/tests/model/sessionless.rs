//! The operations of clients that keep no session: appends, takes, their settlements, SQS queues and move tasks.

use bytes::BytesMut;
use millpond_protocol::control::{LeaseName, RejectKind};
use millpond_protocol::{Delivery, ErrorCode, Sequence, SubscriptionId, Timestamp};
use millpond_queue::{
    Applied, DeadLetterLink, FailureKind, LABEL_BYTES_MAX, LeaseKind, LoggedSettlement,
    PublishRecord, QueueChange, Record, Settlement, SqsQueueRecord, Taker,
};

use crate::checks::takers::WaitingTake;
use crate::coverage::Rule;
use crate::inputs::message;
use crate::ops::{Kind, SUBS, TOPICS, pick};
use crate::rules::timed::TERM_MS_MAX;
use crate::world::World;

/// The clients' knowledge of their takes.
#[derive(Default)]
pub struct Clients {
    takes: u64,
    /// The takes whose clients went away after they were proposed.
    abandoned: Vec<u64>,
    /// Every lease that a client has received.
    receipts: Vec<Receipt>,
    /// The leases of abandoned takes that have yet to be given back.
    unseen: Vec<Receipt>,
}

type Receipt = (SubscriptionId, LeaseKind, LeaseName);

impl World {
    pub fn step_sessionless(&mut self, kind: Kind, a: u8, b: u8, c: u8) {
        match kind {
            Kind::Append => self.append(a, b, c),
            Kind::Take => self.take(a, b, c),
            Kind::CancelTake => self.cancel_take(a, b),
            Kind::GiveBack => {
                let settlement = match a % 4 {
                    0 => Settlement::SetAside { delay_ms: 100 },
                    _ => Settlement::GiveBack,
                };
                for (sub, _, lease) in std::mem::take(&mut self.clients.unseen) {
                    self.settle_taken(sub, vec![(lease, settlement.clone())]);
                }
            }
            Kind::SettleTaken => self.settle_current(a, b, c),
            Kind::LateReceipt => self.settle_any_receipt(a, b, c),
            Kind::Overdue => {
                self.apply_all_pending();
                let sub = self.model.subs.get(&self.sub(a));
                let deadline = sub.and_then(|sub| sub.deadlines().min());
                self.now = self.now.max(deadline.unwrap_or_default());
                self.dispatch(64);
            }
            _ => self.step_queue(kind, a, b, c),
        }
    }

    fn append(&mut self, a: u8, b: u8, c: u8) {
        let count = 1 + u32::from(c % 4);
        let mut bytes = BytesMut::new();
        for i in 0..u64::from(count) {
            message(b, c, i).encode(Sequence(i + 1), &mut bytes);
        }
        let publish = PublishRecord::without_producer(self.topic(a), count, &bytes);
        match self.core.admit_append(publish) {
            Ok(record) => drop(self.commit(&record)),
            Err(error) => self.check_refusal(publish, 0, error.code),
        }
    }

    /// Starts a take. Most are served and applied at once.
    fn take(&mut self, a: u8, b: u8, c: u8) {
        self.clients.takes += 1;
        let taker = Taker {
            id: self.clients.takes,
            count: [1, 2, 3, 10][usize::from(b / 4 % 4)],
            bytes: if b / 16 == 15 { 1 } else { u64::MAX },
            kind: match b % 4 {
                0 => LeaseKind::Native,
                _ => LeaseKind::Visibility,
            },
            lease_ms: [1_000, 0, 50, 30_000, TERM_MS_MAX][usize::from(c % 5)],
            until: self.now.plus_ms([0, 100, 20_000][usize::from(c / 5 % 3)]),
        };
        self.add_taker(self.sub(a), taker);
        match c / 64 {
            0 | 1 => self.turn(),
            2 => drop(self.dispatch(64)),
            _ => {}
        }
    }

    fn add_taker(&mut self, id: SubscriptionId, taker: Taker) {
        let expected = match self.model.subs.get(&id) {
            None => Err(ErrorCode::UnknownSubscription),
            Some(sub) if !sub.is_queue() => Err(ErrorCode::WrongMode),
            Some(_) => Ok(()),
        };
        let added = self.core.add_taker(id, taker, self.now);
        assert_eq!(added.map_err(|error| error.code), expected);
        if expected.is_ok() {
            let waiting = WaitingTake { sub: id, taker, deferred_at: Timestamp(0) };
            self.model.takers.insert(taker.id, waiting);
            self.model.subs.get_mut(&id).unwrap().last_take_at = Some(self.now);
        }
    }

    /// Cancels a waiting take, or starts one and abandons it after it has been proposed.
    fn cancel_take(&mut self, a: u8, b: u8) {
        let waiting: Vec<_> = self.model.takers.values().copied().collect();
        if let Some(waiting) = pick(&waiting, a).filter(|_| b.is_multiple_of(2)) {
            assert!(self.core.cancel_taker(waiting.sub, waiting.taker.id));
            self.model.takers.remove(&waiting.taker.id);
            self.model.reached.insert(Rule::TakeCancelled);
            return;
        }
        self.take(a, b / 2, 135);
        let id = self.clients.takes;
        let is_waiting = self.model.takers.remove(&id).is_some();
        assert_eq!(self.core.cancel_taker(self.sub(a), id), is_waiting);
        self.clients.abandoned.push(id);
    }

    /// Passes the outcome of a take's record to its client. A take that got nothing waits again, as in the shard.
    pub fn finish_take(&mut self, id: SubscriptionId, outcome: &Applied) {
        let taker = self.model.proposed_takers.pop_front().unwrap();
        let Applied::Taken(taken) = outcome else {
            return;
        };
        let receipts = taken.iter().map(|message| (id, taker.kind, message.lease));
        if self.clients.abandoned.contains(&taker.id) {
            self.clients.unseen.extend(receipts);
        } else if taken.is_empty() {
            self.add_taker(id, taker);
        } else {
            self.clients.receipts.extend(receipts);
        }
    }

    /// Settles some current leases of one subscription in one record.
    fn settle_current(&mut self, a: u8, b: u8, c: u8) {
        let mut current = self.clients.receipts.clone();
        current.retain(|(sub, _, lease)| self.model.timed_lease(*sub, *lease).is_some());
        let Some((id, ..)) = pick(&current, a) else {
            return;
        };
        let start = usize::from(a) % current.len();
        current.rotate_left(start);
        current.retain(|(sub, ..)| *sub == id);
        let chosen = current.iter().take(1 + usize::from(c / 64)).zip(0..);
        let settle = |((_, kind, lease), i): (&Receipt, u8)| {
            (*lease, settlement(*kind, b.wrapping_add(i), c))
        };
        self.settle_taken(id, chosen.map(settle).collect());
    }

    /// Settles any receipt, sometimes by the other kind's rules or with a delivery number that it never had.
    fn settle_any_receipt(&mut self, a: u8, b: u8, c: u8) {
        let mut receipts = self.clients.receipts.clone();
        // Most messages are soon finished, so prefer the others.
        receipts.retain(|(id, _, lease)| {
            let sub = self.model.subs.get(id);
            c >= 192 || sub.is_some_and(|sub| !sub.items[lease.offset.0 as usize].is_finished())
        });
        let Some((id, mut kind, mut lease)) = pick(&receipts, a) else {
            return;
        };
        match b / 16 {
            13 => kind = LeaseKind::Native,
            14 => kind = LeaseKind::Visibility,
            15 => lease.delivery = Delivery(lease.delivery.0 + 100),
            _ => {}
        }
        self.settle_taken(id, vec![(lease, settlement(kind, b, c))]);
    }

    pub fn settle_taken(&mut self, id: SubscriptionId, settlements: Vec<(LeaseName, Settlement)>) {
        let record = self.core.settle_taken_record(id, settlements);
        let Record::SettleTaken(settle) = &record else {
            panic!("not a settlement: {record:?}");
        };
        for item in &settle.items {
            let failure = match item.settlement {
                LoggedSettlement::Nack { code, .. } => (FailureKind::Nack, code),
                LoggedSettlement::Reject { code, .. } => (FailureKind::Reject, code),
                _ => continue,
            };
            if let Some((_, term)) = self.model.timed_lease(id, item.lease) {
                assert_eq!(item.taken_at, Some(term.taken_at));
                self.model.check_history(id, item.lease, failure, &item.history);
            }
        }
        self.commit(&record);
    }

    fn step_queue(&mut self, kind: Kind, a: u8, b: u8, c: u8) {
        let subscription = self.sub(a);
        let record = match kind {
            Kind::QueueCreate => SqsQueueRecord::Create {
                topic: TOPICS[usize::from(a % 4)].to_owned(),
                subscription: SUBS[usize::from(a / 224)].to_owned(),
                change: change(b, c),
            },
            Kind::QueueUpdate => {
                // As for any change of policy, the model checks proposals against the settings in force.
                self.apply_all_pending();
                SqsQueueRecord::Update { subscription, change: change(b, c) }
            }
            Kind::QueueDelete => SqsQueueRecord::Delete { subscription },
            Kind::StartMove => SqsQueueRecord::StartMove {
                subscription,
                destination: (b % 2 == 1).then(|| self.topic(b / 2)),
                rate_per_s: [None, None, Some(1), Some(20)][usize::from(c % 4)],
            },
            Kind::CancelMove => {
                let subs = self.model.subs.values();
                let tasks = subs.filter_map(|sub| Some((sub.id, sub.moves.last()?.view.id)));
                let (subscription, task) =
                    pick(&tasks.collect::<Vec<_>>(), a).unwrap_or((subscription, 7));
                SqsQueueRecord::CancelMove { subscription, task }
            }
            other => panic!("no operation for {other:?}"),
        };
        self.commit(&Record::SqsQueue(Box::new(record)));
    }
}

fn settlement(kind: LeaseKind, b: u8, c: u8) -> Settlement {
    let ms = [0, 50, 1_000, 30_000, TERM_MS_MAX, TERM_MS_MAX + 1][usize::from(c % 6)];
    let delay_ms = (c % 2 == 1).then_some(u64::from(c) * 10);
    let code = u32::from(c % 3);
    let reason = "no".to_owned();
    match (kind, b % 8) {
        (LeaseKind::Visibility, 0 | 1) => Settlement::Delete,
        (LeaseKind::Visibility, 2 | 3) => Settlement::Hide { ms: 0 },
        (LeaseKind::Visibility, _) => Settlement::Hide { ms },
        (LeaseKind::Native, 0) => Settlement::Ack,
        (LeaseKind::Native, 1 | 2) => Settlement::Nack { delay_ms, code, reason },
        (LeaseKind::Native, 3) => Settlement::Reject { kind: RejectKind::Rejected, code, reason },
        (LeaseKind::Native, 4) => Settlement::Release { delay_ms },
        (LeaseKind::Native, 5) => Settlement::Extend { lease_ms: None },
        (LeaseKind::Native, _) => Settlement::Extend { lease_ms: Some(ms) },
    }
}

/// Returns a change whose link is chosen by `b`, and whose labels and maximum age are chosen by `c`.
fn change(b: u8, c: u8) -> QueueChange {
    let link = |topic: &str| DeadLetterLink {
        topic: topic.to_owned(),
        max_deliveries: [1, 1, 2, 3, 0][usize::from(b / 8 % 5)],
    };
    let key = format!("key{}", c / 4 % 2);
    let value = match c / 8 % 8 {
        0 => None,
        7 => Some("x".repeat(LABEL_BYTES_MAX)),
        _ => Some(c.to_string()),
    };
    QueueChange {
        labels: vec![(key, value)],
        max_age_ms: [None, None, Some(3_000), Some(20_000)][usize::from(c % 4)],
        dead_letter: match usize::from(b % 8) {
            0..3 => None,
            3 => Some(None),
            target => Some(Some(link(TOPICS[target - 4]))),
        },
        is_setting: c < 128,
    }
}
