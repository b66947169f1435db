//! Tests of the oracle's checks for edits, jobs and explanations.

use super::timed::{restart, violated_by};
use super::*;
use crate::oracle::Invariant::{I15, I16};

/// Returns the arrival of an edit of the first message, and the response that it has changed.
fn edit(id: u64, sub: Option<SubNo>, how: EditKind) -> [Vec<Event>; 2] {
    let offsets = vec![0];
    let changed = vec![0];
    let edit = Edit { topic: 0, sub, how, offsets };
    [vec![Event::EditTaken { id, edit }], vec![Event::Edited { id, changed }]]
}

fn first_delivered(at: u64) -> Vec<Event> {
    vec![delivered(1, 1, 1, at)]
}

#[test]
fn a_cancelled_message_is_delivered_neither_before_nor_after_the_response() {
    let [taken, changed] = edit(1, Some(0), EditKind::Cancel);
    let delivery = first_delivered(SECOND);
    assert_eq!(violated_by(&[taken.clone(), delivery.clone()]), []);
    assert_eq!(violated_by(&[taken.clone(), delivery.clone(), changed.clone()]), [I15]);
    assert_eq!(violated_by(&[taken, changed, restart(), delivery]), [I15]);
}

#[test]
fn a_seek_undoes_no_cancel() {
    let after_seek = |sub| {
        let seek = vec![Event::Admin(Admin::Seek { sub: 0 }); 2];
        violated_by(&[edit(1, sub, EditKind::Cancel).concat(), seek, first_delivered(SECOND)])
    };
    assert_eq!(after_seek(Some(0)), [I15]);
    assert_eq!(after_seek(None), [I15]);
}

#[test]
fn a_rescheduled_message_waits_unless_a_later_edit_may_have_moved_it() {
    let later = || edit(1, Some(0), EditKind::Reschedule { due: SECOND }).concat();
    assert_eq!(violated_by(&[later(), first_delivered(SECOND)]), []);
    assert_eq!(violated_by(&[later(), first_delivered(SECOND - 1)]), [I15]);
    let [run_now, _] = edit(2, Some(0), EditKind::RunNow);
    assert_eq!(violated_by(&[later(), run_now, first_delivered(0)]), []);
}

#[test]
fn a_job_keeps_its_progress_and_finishes() {
    let job =
        |changed, is_finished| Event::BulkAction(BulkActionSeen { job: 1, changed, is_finished });
    let violated =
        |seen: &[Event]| violated_after(|events| drop(events.splice(1..1, seen.to_vec())));
    assert_eq!(violated(&[job(2, false), job(3, true)]), []);
    assert_eq!(violated(&[job(2, false), job(1, true)]), [I15]);
    assert_eq!(violated(&[job(2, false)]), [I15]);
}

#[test]
fn an_explanation_has_a_reason_with_which_dispatch_agrees() {
    let explained = |reasons: &[&str], due, is_idle| {
        let reasons = reasons.iter().map(|code| (*code).to_owned()).collect();
        vec![Event::Explained(Explanation { reasons, due, is_idle, ..Explanation::default() })]
    };
    assert_eq!(violated_by(&[explained(&[], None, false)]), [I16]);
    assert_eq!(violated_by(&[explained(&["queued"], None, false)]), []);
    assert_eq!(violated_by(&[explained(&["queued"], None, true)]), [I16]);
    let delayed = || explained(&["delayed"], Some(SECOND), true);
    assert_eq!(violated_by(&[delayed(), first_delivered(SECOND)]), []);
    assert_eq!(violated_by(&[delayed(), first_delivered(SECOND - 1)]), [I16]);
}
