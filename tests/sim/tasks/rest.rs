//! Checks groups in a copy of the witness that has come to rest, so that no check depends on the size of a step.

use millpond_protocol::Offset;
use millpond_protocol::call::{Explanation, ListParts, PartState, TokenLimits};
use millpond_protocol::control::MessageState;
use millpond_queue::internal::Queue;

use super::check::{Fault, Groups, Promise};
use super::event::{JobNo, Place};
use super::trial::Trial;
use super::witness::Witness;

/// The time that the broker gets to act on what is due.
const PATIENCE_MS: u64 = 1_000;

/// Checks a witness that has applied this many entries.
pub fn check(witness: &Witness, groups: &Groups, entries: u64) -> Result<(), Fault> {
    let queue = &witness.queue;
    let Some((topic, _)) = witness.ids().filter(|_| !groups.all.is_empty()) else {
        return Ok(());
    };
    let began_at = queue.last_timestamp();
    let mut trial = Trial::at_rest(queue, entries, began_at.plus_ms(PATIENCE_MS));
    // Excuse: sorting.
    let is_sorted = trial.queue.sort_step().is_none();
    let copy = &trial.queue;
    let explain = |queue: &Queue, place| witness.explain_in(queue, place);
    let state_in_copy = |part| witness.part_state(copy, part, groups.state(part));
    // Excuse: later command.
    let is_quiet = !queue.has_bulk_operations() && queue.running_bulk_actions().next().is_none();
    for (job, group) in &groups.all {
        let (id, all) = ((topic, Offset(*job as u64)), ListParts::new(""));
        // The check of each record notices a group that is forgotten too soon.
        let Ok(page) = copy.list_parts(id, &all, &TokenLimits::default()) else {
            continue;
        };
        let listed = Vec::from_iter(page.parts.iter().map(|it| it.state));
        let expected = Vec::from_iter(group.parts.iter().map(|it| state_in_copy(*it)));
        if listed != expected || !Groups::agree(&page.counts, expected.iter().copied()) {
            let text = format!("lists {page:?} instead of {expected:?}: {group:?}");
            return Err(fault(Promise::Counts, *job, &text));
        }

        if is_sorted
            && (!expected.contains(&PartState::Unfinished) || page.counts.deadline <= began_at)
            && witness.state_in(copy, Place::Job(*job)) == MessageState::Scheduled
            && let Some(found) =
                explain(copy, Place::Job(*job)).filter(Explanation::waits_for_parts)
        {
            let text = format!("still waits at {began_at:?}: {found:?}");
            return Err(fault(Promise::WaitEnds, *job, &text));
        }

        for part in group.owed.iter().copied().filter(|_| is_quiet) {
            // A nested follow-up may have died again, which gives it a new dead letter.
            let [before, after] = [queue, copy].map(|queue| explain(queue, part)?.dead_letter);
            if before == after && groups.state(part) == state_in_copy(part) {
                let text = format!("leaves its part {part:?} as it was: {group:?}");
                return Err(fault(Promise::ReachesParts, *job, &text));
            }
        }
    }
    Ok(())
}

fn fault(promise: Promise, follow_up: JobNo, text: &str) -> Fault {
    Fault {
        promise,
        description: format!("follow-up {follow_up} {text}"),
    }
}
