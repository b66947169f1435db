//! Checks the core's explanations (I16): a waiting message has a reason, every reason is true, none is missing, and
//! dispatch agrees with them. Also checks the reported state of each circuit breaker.

use std::collections::BTreeMap;

use millpond_protocol::{Offset, SubscriptionId, Timestamp};
use millpond_queue::{Proposal, Record};

use crate::coverage::Rule;
use crate::rules::settle::names;
use crate::state::*;
use crate::world::World;

/// The reasons under which a message is not delivered at all.
const BARRING: [&str; 6] = ["delayed", "backoff", "expired", "max_retrying", "paused", "broker"];

impl World {
    /// Compares the explanation of every message with the model.
    pub fn check_explanations(&mut self) {
        let mut seen = Vec::new();
        for sub in self.model.subs.values().filter(|sub| sub.is_queue()) {
            self.check_breaker_status(sub);
            let shared = self.model.shared_reasons(sub, self.now);
            for at in 0..sub.items.len() as u64 {
                seen.extend(self.check_explanation(sub, at, &shared));
            }
        }
        self.model.reached.extend(seen.iter().filter_map(|code| {
            Some(match code.as_str() {
                "rate" => Rule::WaitsForRate,
                "breaker_open" => Rule::WaitsForBreaker,
                "max_retrying" => Rule::WaitsForRetries,
                _ => return None,
            })
        }));
    }

    /// Returns the codes of the message's reasons.
    fn check_explanation(&self, sub: &Sub, at: u64, shared: &[Truth]) -> Vec<String> {
        let item = &sub.items[at as usize];
        let now = self.now;
        let found = self.core.explain(sub.id, Offset(at), now).unwrap();
        let context = || format!("offset {at} at {now:?}: {found:?} {item:?} {sub:?}");
        self.model.check_state(sub.id, at, found.state.unwrap(), now);
        if !item.is_finished() {
            let expected = (item.failures, item.receives(), item.redrives);
            let counts = (found.failures, found.deliveries, found.redrives);
            assert_eq!(counts, expected, "{}", context());
            assert_eq!(found.max_attempts, self.model.max_attempts(sub, at));
        }
        assert_eq!(found.consumer.is_some(), item.lease().is_some());
        let codes: Vec<_> = found.reasons.iter().map(|why| why.code.clone()).collect();
        assert_eq!(!codes.is_empty(), item.is_waiting(), "{}", context());
        if !item.is_waiting() {
            return codes;
        }
        let own = self.model.own_reasons(sub, at, now);
        let mut known = 0;
        for (code, truth) in own.iter().chain(shared) {
            let is_given = codes.iter().any(|given| given == code);
            let is_right = truth.is_none_or(|truth| truth == is_given);
            assert!(is_right, "`{code}` must be {truth:?} for {}", context());
            known += usize::from(is_given);
        }
        let is_queued = known == 0 && codes == ["queued"];
        assert!(is_queued || known == codes.len(), "{}", context());
        codes
    }

    fn check_breaker_status(&self, sub: &Sub) {
        let found = self.core.breaker_status(sub.id);
        assert_eq!(found.is_some(), sub.rules.has_breaker());
        let Some(found) = found else { return };
        let outage = sub.breaker.outage;
        let state = match outage {
            None => "closed",
            Some(outage) if outage.successes > 0 || sub.has_probe() => "half_open",
            Some(_) => "open",
        };
        let since = outage.map(|outage| outage.since);
        let probe_at = outage.map(|outage| outage.probe_at);
        assert_eq!(
            (&*found.state, found.opened_at, found.next_probe_at, found.in_flight_limit),
            (state, since, probe_at.filter(|_| !sub.has_probe()), sub.breaker.ramp),
            "{sub:?}"
        );
    }

    /// Returns when the outage of each subscription began.
    pub fn outages(&self) -> BTreeMap<SubscriptionId, Timestamp> {
        let subs = self.model.subs.values();
        subs.filter_map(|sub| Some((sub.id, sub.breaker.outage?.since))).collect()
    }

    /// Checks that the consumers are notified of each breaker that the last record opened or closed, and of no other.
    pub fn check_breaker_changes(&mut self, before: &BTreeMap<SubscriptionId, Timestamp>) {
        let after = self.outages();
        let changed = self.model.subs.keys().filter(|id| before.get(id) != after.get(id));
        let expected: Vec<_> = changed.map(|id| (*id, self.model.sessions_of(*id))).collect();
        let found: Vec<_> = std::iter::from_fn(|| self.core.next_breaker_change()).collect();
        assert_eq!(found, expected);
    }

    /// Checks that no explanation bars a message that dispatch has just proposed.
    pub fn check_explained_as_deliverable(&self, proposal: &Proposal) {
        let (Proposal::Lease { record, .. } | Proposal::Take { record, .. }) = proposal else {
            return;
        };
        let (id, ranges) = match record {
            Record::Lease { subscription, ranges, .. } => (*subscription, ranges),
            Record::Take(take) => (take.subscription, &take.ranges),
            other => panic!("not a delivery: {other:?}"),
        };
        for lease in names(ranges) {
            let found = self.core.explain(id, lease.offset, self.now).unwrap();
            let bar = found.reasons.iter().find(|why| BARRING.contains(&&*why.code));
            assert_eq!(bar, None, "{lease:?} is delivered nevertheless");
        }
    }

    /// Checks that no message is said to wait only for its turn when dispatch has nothing more to deliver.
    pub fn check_none_is_merely_queued(&self) {
        for sub in self.model.subs.values().filter(|sub| sub.is_queue()) {
            if !self.model.proposed_of(sub.id).is_empty() {
                continue;
            }
            for (at, item) in (0..).zip(&sub.items).filter(|(_, item)| item.is_waiting()) {
                let found = self.core.explain(sub.id, Offset(at), self.now).unwrap();
                assert!(
                    found.reasons.iter().all(|why| why.code != "queued"),
                    "offset {at} is not delivered at {:?}, for no reason: {item:?} {:?}",
                    self.now,
                    self.model.sessions
                );
            }
        }
    }
}

/// A reason's code and whether it holds, or `None` if the rules allow both.
type Truth = (&'static str, Option<bool>);

/// Returns `Some(true)` before `earliest`, `Some(false)` from `latest` on, and `None` between them.
fn is_before(now: Timestamp, (earliest, latest): (Timestamp, Timestamp)) -> Option<bool> {
    (now < earliest || now >= latest).then_some(now < earliest)
}

impl Model {
    fn own_reasons(&self, sub: &Sub, at: u64, now: Timestamp) -> [Truth; 5] {
        let item = &sub.items[at as usize];
        let is_early = is_before(now, self.available(sub, at).unwrap());
        let (delayed, backoff) =
            if item.is_retrying { (Some(false), is_early) } else { (is_early, Some(false)) };
        let expired =
            if self.is_trim_pending(sub.topic, at) { None } else { self.outlived(sub, at, now) };
        [
            ("delayed", delayed),
            ("backoff", backoff),
            ("expired", expired),
            ("suspect", self.must_be_isolated(sub, at)),
            ("max_retrying", Some(sub.withholds(at))),
        ]
    }

    fn shared_reasons(&self, sub: &Sub, now: Timestamp) -> [Truth; 7] {
        let sessions = self.sessions_of(sub.id);
        let has_taker = self.takers_of(sub.id).next().is_some();
        let has_credit = |id| {
            let session: &Session = &self.sessions[id];
            session.attached && (session.sent.len() as u64) < session.max_messages
        };
        // A client that has taken messages within the last minute, or still holds some, counts as a consumer.
        let has_taken = sub.last_take_at.is_some_and(|at| now.ms_since(at) < 60_000);
        let is_consumed =
            has_taker || has_taken || !sessions.is_empty() || sub.deadlines().next().is_some();
        let no_credit = match () {
            () if has_taker || !is_consumed => Some(false),
            () if !sessions.iter().any(has_credit) => Some(true),
            () if self.free_sessions(sub).is_empty() => None,
            () => Some(false),
        };
        [
            ("broker", Some(self.leases_suspended)),
            ("paused", Some(sub.paused)),
            ("breaker_open", Some(sub.breaker.outage.is_some())),
            ("rate", is_before(now, self.next_token(sub, now))),
            ("max_in_flight", Some(self.is_at_max_in_flight(sub))),
            ("no_consumer", Some(!is_consumed)),
            ("no_credit", no_credit),
        ]
    }
}
