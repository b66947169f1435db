//! Resumes a session: lists its leases, and gives each unstarted one a clock.
//!
//! A session can hold a million leases, so this takes steps. Meanwhile the session gets no messages and its timers
//! wait. A lease that ends between two steps may still be listed, and is reported as lost like any other.
//!
//! An unstarted lease needs only its earliest clock, because that one releases it. Later clocks for the same lease, and
//! the clocks of ended leases, are dropped, so that repeated resumes do not accumulate them.

use std::collections::VecDeque;

use millpond_protocol::control::LeaseName;
use millpond_protocol::{Delivery, SessionId, Timestamp};

use super::timer_handlers::leased;
use crate::effect::Attached;
use crate::limits::{SCAN_MAX, STEP_ROWS_MAX};
use crate::queue::Queue;
use crate::record::Identity;
use crate::state::session::{Listing, ProcessingClock, Session};
use crate::state::subscription::Subscription;
use crate::state::subscription::lease::LeaseRun;
use crate::state::volatile::timers::Timer;

/// The number of leases and clocks that one step visits.
const STEP_MAX: u64 = STEP_ROWS_MAX as u64;
/// Passing this many runs of other sessions costs as much as listing one lease.
const PASSED_PER_LEASE: u64 = SCAN_MAX / STEP_MAX;

impl Queue {
    /// Resumes a session in one call, however many leases it has. See [`Self::begin_attach`].
    pub fn attach(&mut self, id: SessionId, token: u64, now: Timestamp) -> Option<Attached> {
        let mut attached = self.begin_attach(id, token, now)?;
        while !self.list_leases(id, &mut attached.leases, now) {}
        Some(attached)
    }

    /// Begins to resume a session. Returns `None` if the session has ended or is ending, or if the token is wrong.
    /// Otherwise call [`Self::list_leases`] with the result's `leases` until it returns true, and give no credit before.
    ///
    /// The counts of credit and of started deliveries restart at 0, and started leases stay started. Unstarted leases
    /// can no longer be started by count, so they are released, without charging an attempt, once the processing
    /// timeout passes.
    pub fn begin_attach(&mut self, id: SessionId, token: u64, now: Timestamp) -> Option<Attached> {
        let suspects = self.suspect_leases(id);
        let is_token = self.is_token_of(id, token)?;
        let session = self.sessions.get_mut(&id)?;
        let sub = self.subscriptions.get(&session.subscription)?;
        if !is_token || session.live.ending.is_some() {
            return None;
        }
        let listing = session.attach(now, sub.config.lease_ms, sub.ack_floor);
        // Treat leases that are still only proposed as if they were dispatched now. Their clocks are backdated so that
        // they run out after `hold_max`.
        let config = &sub.config;
        let in_transit = config.processing_timeout_ms.saturating_sub(config.hold_max_ms);
        let at = Timestamp(now.0.saturating_sub(in_transit * 1_000));
        for (&(first, delivery), proposed) in &sub.dispatch.overlay {
            if proposed.session == id {
                listing.proposed.push(ProcessingClock { at, first, end: proposed.end, delivery });
            }
        }
        session.live.suspects.extend(suspects);
        Some(Attached {
            topic: sub.topic,
            subscription: sub.id,
            mode: sub.config.mode,
            lease_ms: sub.config.lease_ms,
            processing_timeout_ms: sub.config.processing_timeout_ms,
            leases: Vec::with_capacity((session.leases + session.live.proposed) as usize),
            position: sub.position(),
            active: sub.is_queue() || sub.active == Some(id),
        })
    }

    /// Takes one step of resuming a session, which adds to `leases`. Returns true if none remains.
    pub fn list_leases(
        &mut self,
        id: SessionId,
        leases: &mut Vec<LeaseName>,
        now: Timestamp,
    ) -> bool {
        let Some(session) = self.sessions.get_mut(&id) else {
            return true;
        };
        let sub = self.subscriptions.get(&session.subscription);
        let Some((sub, mut listing)) = sub.zip(session.live.listing.take()) else {
            return true;
        };
        // Each stage leaves some of the step to the next only once it is complete.
        let left = listing.list(sub, session, leases);
        let clocks = &mut session.live.clocks;
        let left = listing.keep_first_clocks(sub, id, clocks, left);
        let left = listing.add_missing_clocks(now, clocks, left);
        self.store.add_work(STEP_MAX - left);
        if left == 0 {
            session.live.listing = Some(listing);
            return false;
        }
        if !listing.proposed.is_empty() {
            leases.extend(listing.proposed.iter().flat_map(ProcessingClock::names));
            clocks.extend(listing.proposed);
            clocks.make_contiguous().sort_by_key(|clock| clock.at);
        }
        let config = &sub.config;
        session.live.deadline = now.plus_ms(session.live.lease_ms);
        let next = session.next_deadline(config.processing_timeout_ms, config.hold_max_ms);
        self.scheduler.timers.arm(Timer::Session(id), next);
        self.scheduler.runnable.insert(sub.id);
        true
    }

    /// Returns the suspects that a session holds, which a restart makes its volatile state forget. A session with very
    /// many leases is not searched, and may then get more than its allowance.
    fn suspect_leases(&self, id: SessionId) -> Vec<(u64, Delivery)> {
        let mut suspects = Vec::new();
        if let Some(session) = self.sessions.get(&id).filter(|it| it.leases <= STEP_MAX)
            && let Some(sub) = self.subscriptions.get(&session.subscription)
        {
            for run in sub.leases.of(id) {
                let retries = sub.retries.range(run.first, run.end);
                let isolated = retries.filter(|(at, retry)| {
                    retry.needs_isolation(self.max_attempts(sub, *at, retry))
                });
                suspects.extend(isolated.map(|(at, _)| (at, Delivery(run.delivery))));
            }
        }
        suspects
    }

    /// Returns whether `token` is a secret of this session, or `None` if the session has ended.
    #[must_use]
    pub fn is_token_of(&self, session: SessionId, token: u64) -> Option<bool> {
        let added = self.sessions.get(&session)?.token ^ token;
        let is_recent = |bits| self.identities.is_recent(Identity(bits));
        Some(added == 0 || u32::try_from(added).is_ok_and(is_recent))
    }
}

impl Listing {
    /// Lists the session's next leases, and notes the unstarted ones. Returns what is left of the step.
    fn list(&mut self, sub: &Subscription, session: &Session, out: &mut Vec<LeaseName>) -> u64 {
        if self.from == u64::MAX {
            return STEP_MAX;
        }
        // A session's own runs are in no order, so they can only be read all at once.
        let own = (session.leases < STEP_MAX).then(|| sub.leases.of(session.id));
        let all = own.is_none().then(|| sub.leases.between(self.from, u64::MAX));
        let mut left = STEP_MAX;
        let mut passed = 0;
        for run in own.iter().flatten().chain(all.into_iter().flatten()) {
            let first = run.first.max(self.from);
            if run.session != session.id {
                self.from = run.end;
                passed += 1;
                left -= u64::from(passed % PASSED_PER_LEASE == 0);
            } else if first < run.end {
                let end = run.end.min(first + left);
                self.from = end;
                left -= end - first;
                let names = (first..end).map(|offset| run.name_of(offset));
                out.extend(names.filter(|name| !self.was_proposed(*name)));
                if run.started_at.is_none() {
                    self.unclocked.insert(LeaseRun { first, end, ..*run });
                }
            }
            if left == 0 {
                return 0;
            }
        }
        self.from = u64::MAX;
        left
    }

    /// Returns whether a lease is among `proposed`, which are listed at the end whether or not they have been applied.
    fn was_proposed(&self, lease: LeaseName) -> bool {
        let offset = lease.offset.0;
        let after = self.proposed.partition_point(|it| it.first <= offset);
        let range = self.proposed[..after].last();
        range.is_some_and(|it| offset < it.end && it.delivery == lease.delivery.0)
    }

    /// Moves the earlier clocks that still matter to `clocks`. Returns what is left of the step.
    fn keep_first_clocks(
        &mut self,
        sub: &Subscription,
        id: SessionId,
        clocks: &mut VecDeque<ProcessingClock>,
        mut left: u64,
    ) -> u64 {
        while left > 0
            && let Some(mut clock) = self.earlier_clocks.pop_front()
        {
            let mut runs = sub.leases.between(clock.first, clock.end);
            let cost = runs.by_ref().take(left as usize).count() as u64;
            if let Some(&LeaseRun { first, .. }) = runs.next() {
                self.earlier_clocks.push_front(ProcessingClock { first, ..clock });
                clock.end = first;
            }
            left -= cost.max(1);
            let mut counts = false;
            for held in leased(sub, id, clock) {
                counts |= held.started_at == Some(clock.at);
                while held.started_at.is_none()
                    && let Some(run) = self.unclocked.next(held.first)
                    && run.first < held.end
                {
                    let first = run.first.max(held.first);
                    let end = run.end.min(held.end);
                    self.unclocked.cut(first, end);
                    counts = true;
                }
            }
            clocks.extend(counts.then_some(clock));
        }
        left
    }

    /// Adds clocks for the unstarted leases that have none. Returns what is left of the step.
    fn add_missing_clocks(
        &mut self,
        now: Timestamp,
        clocks: &mut VecDeque<ProcessingClock>,
        mut left: u64,
    ) -> u64 {
        while left > 0
            && let Some(run) = self.unclocked.next(0).copied()
        {
            self.unclocked.cut(run.first, run.end);
            clocks.push_back(ProcessingClock {
                at: now,
                first: run.first,
                end: run.end,
                delivery: run.delivery,
            });
            left -= 1;
        }
        left
    }
}
