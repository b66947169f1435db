//! A simulated consumer, in queue or stream mode. It receives messages and settles them in every possible way. It also
//! stalls, drops its connection and resumes its session, or crashes and returns with a new session.

use std::collections::{BTreeSet, VecDeque};

use millpond_broker::shard::io::Output;
use millpond_protocol::control::{
    ConsumerNotice, ConsumerOpened, LeaseName, OpenConsumer, Outcome, RejectKind, SessionResume,
    SettleItem,
};
use millpond_protocol::hot::{AckRun, ConsumerCredit, Credit};
use millpond_protocol::{Delivery, Offset, SessionId, SubscriptionMode};

use crate::client::ClientContext;
use crate::history::{Event, SettleKind, Settlement, SubNo};
use crate::network::{ConnId, DeliveredMessage, ToBroker, ToClient};

/// Byte credit, large enough never to be the limit.
const BYTES: u64 = 1 << 40;
/// The error code of every nack.
pub const NACK_CODE: u32 = 7;

#[derive(Debug)]
pub struct Consumer {
    sub: SubNo,
    number: u64,
    conn: Option<ConnId>,
    session: Option<(SessionId, u64)>,
    /// Both streams are open.
    is_ready: bool,
    window: u64,
    /// Deliveries received, started and granted since the streams were opened.
    received: u64,
    started: u64,
    allowed: u64,
    reported_started: u64,
    /// Started, but not yet reported to the broker.
    unreported: Vec<Lease>,
    /// Received, but not started.
    buffered: VecDeque<Lease>,
    /// Started, but not settled.
    working: Vec<Lease>,
    /// Leases that the broker reported lost. A buffered delivery listed here is skipped when its turn comes.
    lost: Vec<LeaseName>,
    /// Leases that the consumer knows are lost but keeps working on, to produce late settlements.
    late: BTreeSet<(u64, u32)>,
    /// Leases that were released at the last resume because their deliveries had not arrived.
    unseen: Vec<Lease>,
    /// Settlements sent and awaiting a response.
    settling: VecDeque<Vec<(Lease, SettleKind)>>,
    stalled_until: u64,
    renewed_at: u64,
    is_closing: bool,
    stream: StreamPosition,
}

/// The read position in stream mode.
#[derive(Debug, Default)]
struct StreamPosition {
    is_active: bool,
    is_moved: bool,
    next: u64,
    committed: u64,
}

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
struct Lease {
    offset: u64,
    delivery: u32,
}

impl Lease {
    fn name(self) -> LeaseName {
        LeaseName { offset: Offset(self.offset), delivery: Delivery(self.delivery) }
    }
}

impl Consumer {
    pub fn new(sub: SubNo, number: u64, window: u64) -> Self {
        Self {
            sub,
            number,
            conn: None,
            session: None,
            is_ready: false,
            window,
            received: 0,
            started: 0,
            allowed: 0,
            reported_started: 0,
            unreported: Vec::new(),
            buffered: VecDeque::new(),
            working: Vec::new(),
            lost: Vec::new(),
            late: BTreeSet::new(),
            unseen: Vec::new(),
            settling: VecDeque::new(),
            stalled_until: 0,
            renewed_at: 0,
            is_closing: false,
            stream: StreamPosition::default(),
        }
    }

    pub fn describe(&self) -> String {
        format!(
            "consumer {} of subscription {}: ready {}, {} buffered, {} started, {} settling",
            self.number,
            self.sub,
            self.is_ready,
            self.buffered.len(),
            self.working.len(),
            self.settling.len()
        )
    }

    pub fn tick(&mut self, cx: &mut ClientContext<'_>) {
        if cx.is_draining || cx.now >= self.stalled_until {
            self.act(cx);
        }
        let wait = cx.rng.wait(cx.plan.delays.consume_us);
        cx.tick_after(wait.max(1));
    }

    /// Handles the loss of `conn`, if it is still the current connection.
    pub fn lost(&mut self, conn: ConnId) {
        if self.conn == Some(conn) {
            self.broken();
        }
    }

    fn broken(&mut self) {
        self.conn = None;
        self.is_ready = false;
        if self.is_closing {
            self.forget();
        }
    }

    pub fn receive(&mut self, conn: ConnId, down: ToClient, cx: &mut ClientContext<'_>) {
        if self.conn != Some(conn) {
            return;
        }
        match down {
            ToClient::Messages(messages) => self.take(messages),
            ToClient::Output(Output::ConsumerOpened(opened)) => self.opened(conn, *opened, cx),
            ToClient::Output(Output::SettlementsOpened) => self.is_ready = true,
            ToClient::Output(Output::Notice(notice)) => self.notice(notice, cx),
            ToClient::Output(Output::Settled { .. }) => {
                self.settling.pop_front();
            }
            ToClient::Output(Output::SessionClosed) => {
                cx.drop_conn(conn);
                self.conn = None;
                self.is_ready = false;
                self.forget();
            }
            ToClient::Output(Output::End(_)) => {
                cx.drop_conn(conn);
                self.broken();
                // The session may have ended, or the subscription may not exist yet.
                if cx.rng.percent(50) {
                    self.forget();
                }
            }
            ToClient::Output(_) => {}
        }
    }

    fn forget(&mut self) {
        self.session = None;
        self.is_closing = false;
        self.buffered.clear();
        self.working.clear();
        self.lost.clear();
        self.late.clear();
        self.unseen.clear();
        self.settling.clear();
        self.stream = StreamPosition::default();
    }

    fn act(&mut self, cx: &mut ClientContext<'_>) {
        let Some(conn) = self.conn else {
            if cx.is_up {
                self.open(cx);
            }
            return;
        };
        let (Some((session, _)), true) = (self.session, self.is_ready) else {
            return;
        };
        if self.inject_fault(conn, session, cx) || self.is_closing {
            return;
        }
        match cx.plan.subs[self.sub].config.mode {
            SubscriptionMode::Queue => self.work(conn, session, cx),
            SubscriptionMode::Stream => self.commit(conn, session, cx),
        }
        self.grant(conn, session, cx);
    }

    /// Injects a fault at random. Returns true if it did, in which case the consumer does nothing else this tick.
    fn inject_fault(
        &mut self,
        conn: ConnId,
        session: SessionId,
        cx: &mut ClientContext<'_>,
    ) -> bool {
        let faults = &cx.plan.faults;
        let breaks = faults.break_permille;
        let dies = faults.client_crash_permille;
        let stalls = faults.stall_permille;
        if cx.roll_fault(breaks) {
            cx.count_fault(|faults| &mut faults.connection_breaks);
            cx.drop_conn(conn);
            self.broken();
            return true;
        }
        if cx.roll_fault(dies) {
            if cx.rng.percent(50) {
                cx.send(conn, 1, ToBroker::CloseSession(session));
                self.is_closing = true;
                return true;
            }
            cx.count_fault(|faults| &mut faults.consumer_crashes);
            cx.drop_conn(conn);
            self.broken();
            self.forget();
            return true;
        }
        if cx.roll_fault(stalls) {
            cx.count_fault(|faults| &mut faults.consumer_stalls);
            let lease_us = cx.plan.subs[self.sub].config.lease_ms * 1_000;
            self.stalled_until = cx.now + cx.rng.below(lease_us * 2);
            return true;
        }
        false
    }

    fn open(&mut self, cx: &mut ClientContext<'_>) {
        let sub = &cx.plan.subs[self.sub];
        let open = OpenConsumer {
            topic: cx.plan.topics[sub.topic].name.clone(),
            subscription: sub.name.clone(),
            create: None,
            resume: self.session.map(|(session, token)| SessionResume { session, token }),
            consumer_name: format!("c{}", self.number),
        };
        self.conn = Some(cx.open(ToBroker::OpenConsumer(Box::new(open))));
    }

    fn opened(&mut self, conn: ConnId, opened: ConsumerOpened, cx: &mut ClientContext<'_>) {
        let session = opened.session;
        let token = opened.token;
        self.received = 0;
        self.started = 0;
        self.reported_started = 0;
        self.allowed = 0;
        self.unreported.clear();
        self.lost.clear();
        if opened.resumed {
            self.resume(conn, &opened, cx);
        } else {
            self.forget();
        }
        self.session = Some((session, token));
        self.stream = StreamPosition {
            is_active: false,
            is_moved: false,
            next: opened.position.0,
            committed: opened.position.0,
        };
        cx.send(conn, 1, ToBroker::OpenSettlements { session, token });
    }

    /// Keeps the leases that the resumed session still holds. Also keeps some lost ones, to settle them late.
    fn resume(&mut self, conn: ConnId, opened: &ConsumerOpened, cx: &mut ClientContext<'_>) {
        let mut kept: Vec<_> = self.working.drain(..).chain(self.buffered.drain(..)).collect();
        kept.extend(self.settling.drain(..).flatten().map(|(lease, _)| lease));
        // A lease whose delivery never arrived has no body to process, even if its release was lost too.
        kept.retain(|lease| !self.unseen.contains(lease));
        let is_held = |lease: &Lease| opened.leases.contains(&lease.name());
        kept.retain(|lease| is_held(lease) || cx.rng.percent(30));
        let over = kept.iter().filter(|lease| !is_held(lease));
        self.late = over.map(|lease| (lease.offset, lease.delivery)).collect();
        // Release the leases whose deliveries never arrived, because the consumer has no body for them.
        let is_lost = |name: &&LeaseName| !kept.iter().any(|lease| lease.name() == **name);
        let lost = opened.leases.iter().filter(is_lost).map(|name| {
            let lease = Lease { offset: name.offset.0, delivery: name.delivery.0 };
            (lease, SettleKind::Release { delay_ms: None })
        });
        let lost: Vec<_> = lost.collect();
        self.working = kept;
        self.unseen = lost.iter().map(|(lease, _)| *lease).collect();
        if !lost.is_empty() {
            self.send_settle(conn, opened.session, lost, cx);
        }
    }

    fn take(&mut self, messages: Vec<DeliveredMessage>) {
        for message in messages {
            self.received += 1;
            if message.delivery > 0 {
                self.buffered
                    .push_back(Lease { offset: message.offset, delivery: message.delivery });
            } else if self.stream.is_active && message.offset >= self.stream.next {
                self.stream.next = message.offset + 1;
            }
        }
    }

    fn notice(&mut self, notice: ConsumerNotice, cx: &mut ClientContext<'_>) {
        match notice {
            ConsumerNotice::LeasesLost { leases, .. } => {
                let is_late = cx.rng.percent(50);
                let gone = |lease: &Lease| leases.contains(&lease.name());
                // Model handlers that miss the notice: they keep working and settle late.
                if is_late {
                    let over = self.working.iter().filter(|lease| gone(lease));
                    let over = over.map(|lease| (lease.offset, lease.delivery));
                    self.late.extend(over);
                } else {
                    self.working.retain(|lease| !gone(lease));
                    self.lost.extend(leases);
                }
            }
            ConsumerNotice::Active { from } => {
                // A second `Active` notice means a seek. The broker treats commits as predating the seek until the
                // consumer confirms the new position.
                self.stream.is_moved |= self.stream.is_active;
                self.stream.is_active = true;
                self.stream.next = from.0;
                self.stream.committed = from.0;
            }
            ConsumerNotice::Standby => self.stream.is_active = false,
            _ => {}
        }
    }

    fn work(&mut self, conn: ConnId, session: SessionId, cx: &mut ClientContext<'_>) {
        while self.working.len() < 6 && (cx.is_draining || cx.rng.percent(70)) {
            let Some(lease) = self.buffered.pop_front() else {
                break;
            };
            self.started += 1;
            self.unreported.push(lease);
            match self.lost.iter().position(|name| *name == lease.name()) {
                Some(at) => drop(self.lost.swap_remove(at)),
                None => self.working.push(lease),
            }
        }
        if self.started > self.reported_started {
            self.grant(conn, session, cx);
        }
        let mut done = Vec::new();
        let mut nth = 0;
        while nth < self.working.len() {
            let lease = self.working[nth];
            match self.choose_settlement(cx) {
                Some(how @ SettleKind::Extend) => done.push((lease, how)),
                Some(how) => {
                    done.push((lease, how));
                    self.working.remove(nth);
                    continue;
                }
                None => {}
            }
            nth += 1;
        }
        if !done.is_empty() {
            self.send_settle(conn, session, done, cx);
        }
        self.renew(conn, session, cx);
    }

    /// Chooses how to settle a message. Returns `None` to keep working on it.
    fn choose_settlement(&mut self, cx: &mut ClientContext<'_>) -> Option<SettleKind> {
        if cx.is_draining {
            return Some(SettleKind::Ack);
        }
        let flow = cx.plan.flow.as_ref();
        if let Some(percent) = flow.and_then(|flow| flow.nack_percent_if_down(self.sub, cx.now)) {
            let nack = SettleKind::Nack { delay_ms: None };
            return cx.rng.percent(percent).then_some(nack);
        }
        match cx.rng.below(100) {
            0..45 => Some(SettleKind::Ack),
            45..55 => Some(SettleKind::Nack { delay_ms: None }),
            55..57 => Some(SettleKind::Nack { delay_ms: Some(cx.rng.below(3_000)) }),
            57..58 => Some(SettleKind::Reject),
            58..61 => Some(SettleKind::Release { delay_ms: None }),
            61..62 => Some(SettleKind::Release { delay_ms: Some(cx.rng.below(2_000)) }),
            62..65 => Some(SettleKind::Extend),
            _ => None,
        }
    }

    fn send_settle(
        &mut self,
        conn: ConnId,
        session: SessionId,
        done: Vec<(Lease, SettleKind)>,
        cx: &mut ClientContext<'_>,
    ) {
        for (lease, how) in &done {
            if self.late.remove(&(lease.offset, lease.delivery)) {
                cx.count_fault(|faults| &mut faults.consumer_late_settlements);
            }
            if matches!(how, SettleKind::Nack { .. }) {
                cx.count_fault(|faults| &mut faults.consumer_nacks);
            }
        }
        let id = cx.new_id();
        let (acks, rest): (Vec<_>, Vec<_>) =
            done.iter().partition(|(_, how)| *how == SettleKind::Ack);
        let mut runs: Vec<AckRun> = Vec::new();
        for (lease, _) in &acks {
            match runs.last_mut() {
                Some(run)
                    if run.delivery.0 == lease.delivery
                        && run.offset.0 + u64::from(run.run) == lease.offset =>
                {
                    run.run += 1;
                }
                _ => runs.push(AckRun {
                    offset: Offset(lease.offset),
                    delivery: Delivery(lease.delivery),
                    run: 1,
                }),
            }
        }
        let items = rest
            .iter()
            .map(|(lease, how)| SettleItem { lease: lease.name(), outcome: outcome(*how) });
        let items = items.collect();
        let ordered: Vec<_> = acks.into_iter().chain(rest).collect();
        let summary = ordered.iter().map(|(lease, how)| Settlement {
            offset: lease.offset,
            delivery: lease.delivery,
            how: *how,
        });
        let summary = summary.collect();
        cx.send(conn, 1, ToBroker::Settle { id, session, acks: runs, items, summary });
        self.settling.push_back(ordered);
    }

    /// Grants more credit, and reports how many deliveries have been started.
    fn grant(&mut self, conn: ConnId, session: SessionId, cx: &mut ClientContext<'_>) {
        let busy = self.buffered.len() as u64;
        let allowed = self.received + self.window.saturating_sub(busy);
        if allowed <= self.allowed && self.started == self.reported_started {
            return;
        }
        self.allowed = self.allowed.max(allowed);
        for lease in self.unreported.drain(..) {
            cx.history.events.push(Event::HandlerStarted {
                sub: self.sub,
                offset: lease.offset,
                delivery: lease.delivery,
            });
        }
        self.reported_started = self.started;
        let credit = ConsumerCredit {
            credit: Credit { max_messages: self.allowed, max_bytes: BYTES },
            begun: self.started,
        };
        cx.send(conn, 0, ToBroker::Credit { session, credit });
    }

    fn renew(&mut self, conn: ConnId, session: SessionId, cx: &mut ClientContext<'_>) {
        let lease_us = cx.plan.subs[self.sub].config.lease_ms * 1_000;
        let has_some = !self.buffered.is_empty() || !self.working.is_empty();
        if has_some && cx.now >= self.renewed_at + lease_us / 3 {
            self.renewed_at = cx.now;
            cx.send(conn, 1, ToBroker::Renew(session));
        }
    }

    fn commit(&mut self, conn: ConnId, session: SessionId, cx: &mut ClientContext<'_>) {
        let position = &mut self.stream;
        if std::mem::take(&mut position.is_moved) {
            let id = cx.new_id();
            let next = Offset(position.committed);
            cx.send(conn, 1, ToBroker::Commit { id, session, next });
            self.settling.push_back(Vec::new());
        }
        if position.is_active
            && position.next > position.committed
            && (cx.is_draining || cx.rng.percent(40))
        {
            let next = if cx.is_draining {
                position.next
            } else {
                cx.rng.between(position.committed + 1, position.next)
            };
            position.committed = next;
            let id = cx.new_id();
            let next = Offset(next);
            cx.send(conn, 1, ToBroker::Commit { id, session, next });
            self.settling.push_back(Vec::new());
        }
        let lease_us = cx.plan.subs[self.sub].config.lease_ms * 1_000;
        if cx.now >= self.renewed_at + lease_us / 3 {
            self.renewed_at = cx.now;
            cx.send(conn, 1, ToBroker::Renew(session));
        }
    }
}

/// Converts a settlement to its wire form. The reasons are logged, so changing their length changes what a seed does.
fn outcome(how: SettleKind) -> Outcome {
    match how {
        SettleKind::Ack => unreachable!("acks are sent as runs"),
        SettleKind::Nack { delay_ms } => {
            Outcome::Nack { delay_ms, code: NACK_CODE, reason: "transient error".to_owned() }
        }
        SettleKind::Reject => Outcome::Reject {
            kind: RejectKind::Rejected,
            code: 9,
            reason: "invalid input".to_owned(),
        },
        SettleKind::Release { delay_ms } => Outcome::Release { delay_ms },
        SettleKind::Extend => Outcome::Extend,
    }
}
