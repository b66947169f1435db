//! The oracle's rules for explanations of waiting messages (I16).

use super::Consumed;
use crate::history::{Delivery, Explanation};
use crate::oracle::Invariant::I16;
use crate::oracle::Violations;

impl Consumed {
    pub(super) fn explained(
        &mut self,
        now: usize,
        seen: &Explanation,
        violations: &mut Violations,
    ) {
        let sub = &mut self.subs[seen.sub];
        let has = |code: &str| seen.reasons.iter().any(|reason| reason == code);
        violations.check(!seen.reasons.is_empty(), I16, || {
            format!("event {now}: a message waits without a reason: {seen:?}")
        });
        violations.check(!(seen.is_idle && has("queued")), I16, || {
            format!(
                "event {now}: nothing is said to hold it back, but it is not delivered: {seen:?}"
            )
        });
        violations.check(has("paused") || !sub.is_paused, I16, || {
            format!("event {now}: the pause is not among the reasons: {seen:?}")
        });
        let not_before = seen.due.filter(|due| *due > seen.at);
        let is_scheduled = has("delayed") || has("backoff");
        violations.check(is_scheduled == not_before.is_some(), I16, || {
            format!("event {now}: the reasons contradict the due time: {seen:?}")
        });
        if let Some(due) = not_before {
            sub.explained_due.insert(seen.offset, (now, due));
        }
    }

    /// Checks that a message is not delivered before the due time that its explanation gave.
    pub(super) fn check_explained_due(
        &mut self,
        now: usize,
        new: Delivery,
        violations: &mut Violations,
    ) {
        let sub = &mut self.subs[new.sub];
        let Some((event, due)) = sub.explained_due.remove(&new.offset) else {
            return;
        };
        // A late receipt can lease a waiting message again, and then release it at once.
        let may_have_changed = !sub.is_undisturbed_since(event)
            || sub.has_takes
            || sub.messages[&new.offset].due_changed.is_some();
        violations.check(may_have_changed || due <= new.at, I16, || {
            format!("event {now}: event {event} said that it waits until {due}, but got {new:?}")
        });
    }
}
