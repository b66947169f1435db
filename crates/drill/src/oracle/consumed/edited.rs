//! The oracle's rules for an operator's edits and their jobs (I15).
//!
//! An edit may take effect from the moment at which the shard receives it, so the checks of due times allow for it from
//! then on. It binds the broker only for the messages that its response lists as changed.

use std::collections::BTreeMap;

use super::{Ack, Consumed, SubState};
use crate::history::{BulkActionSeen, Delivery, Edit, EditKind, Event, SubNo};
use crate::oracle::Invariant::I15;
use crate::oracle::Violations;

#[derive(Debug, Default)]
pub struct Edits {
    /// The edits that await a response, by ID, each with the index of its event.
    pending: BTreeMap<u64, (usize, Edit)>,
    /// The last acknowledged progress of each job.
    jobs: BTreeMap<u64, BulkActionSeen>,
}

/// The latest acknowledged edit that holds a message back.
#[derive(Copy, Clone, Debug)]
pub struct Ban {
    /// The index of the event at which the shard received the edit.
    event: usize,
    /// `None` if the message is finished.
    until: Option<u64>,
    /// It has finished the message. A rescheduled one may be skipped by one seek, and replayed by the next.
    survives_seek: bool,
}

impl Consumed {
    pub(super) fn observe_edits(&mut self, now: usize, event: &Event, violations: &mut Violations) {
        match event {
            Event::EditTaken { id, edit } => {
                for sub in self.edited_subs(edit) {
                    self.subs[sub].edit_taken(now, edit);
                }
                self.note_unclaimed_cancelled(edit);
                self.edits.pending.insert(*id, (now, edit.clone()));
            }
            Event::Edited { id, changed } => {
                let Some((taken, edit)) = self.edits.pending.remove(id) else {
                    return;
                };
                for sub in self.edited_subs(&edit) {
                    for offset in changed {
                        self.subs[sub].edited(now, taken, &edit, *offset, violations);
                    }
                }
            }
            Event::BulkAction(seen) => {
                let before = self.edits.jobs.insert(seen.job, *seen);
                let is_lost = |before: BulkActionSeen| {
                    seen.changed < before.changed || before.is_finished && !seen.is_finished
                };
                violations.check(!before.is_some_and(is_lost), I15, || {
                    format!("event {now}: a job went back from {before:?} to {seen:?}")
                });
            }
            _ => {}
        }
    }

    pub(super) fn check_jobs_finished(&self, violations: &mut Violations) {
        for seen in self.edits.jobs.values() {
            violations.check(seen.is_finished, I15, || format!("a job never finished: {seen:?}"));
        }
    }

    /// A message that is cancelled while its topic has no subscription may be reclaimed before the first one exists.
    fn note_unclaimed_cancelled(&mut self, edit: &Edit) {
        let exists = |sub: &SubState| sub.rules.topic == edit.topic && sub.start.is_some();
        let is_topic_cancel = edit.sub.is_none() && matches!(edit.how, EditKind::Cancel);
        if !is_topic_cancel || self.subs.iter().any(exists) {
            return;
        }
        for sub in &mut self.subs {
            if sub.rules.topic == edit.topic && !sub.keeps_all {
                sub.maybe_reclaimed.extend(&edit.offsets);
            }
        }
    }

    fn edited_subs(&self, edit: &Edit) -> Vec<SubNo> {
        let is_edited = |no: &SubNo| {
            let rules = &self.subs[*no].rules;
            rules.topic == edit.topic && !rules.is_stream && edit.sub.is_none_or(|sub| sub == *no)
        };
        (0..self.subs.len()).filter(is_edited).collect()
    }
}

impl SubState {
    /// Checks a delivery against the message's last acknowledged edit.
    pub(super) fn check_not_banned(&self, now: usize, new: Delivery, violations: &mut Violations) {
        let Some(message) = self.messages.get(&new.offset) else {
            return;
        };
        let Some(ban) = message.ban else {
            return;
        };
        let stands =
            self.is_undisturbed_since(ban.event) || ban.survives_seek && !self.was_redriven;
        let is_latest = message.due_changed.max(message.last_hide) <= Some(ban.event);
        let is_early = ban.until.is_none_or(|until| new.at < until && is_latest);
        violations.check(!(stands && is_early), I15, || {
            format!("event {now}: {new:?} is delivered despite {ban:?}")
        });
    }

    fn edit_taken(&mut self, now: usize, edit: &Edit) {
        for offset in &edit.offsets {
            let message = self.messages.entry(*offset).or_default();
            match edit.how {
                EditKind::Cancel if message.ack == Ack::None => message.ack = Ack::Maybe,
                EditKind::Cancel => {}
                EditKind::DeadLetter => message.was_rejected = true,
                EditKind::Reschedule { .. } | EditKind::RunNow => message.due_changed = Some(now),
            }
        }
    }

    /// Notes that the edit of event `taken` has changed a message.
    fn edited(
        &mut self,
        now: usize,
        taken: usize,
        edit: &Edit,
        offset: u64,
        violations: &mut Violations,
    ) {
        let until = match edit.how {
            EditKind::Cancel | EditKind::DeadLetter => None,
            EditKind::Reschedule { due } => Some(due),
            EditKind::RunNow => return,
        };
        let message = self.messages.entry(offset).or_default();
        message.ban = Some(Ban { event: taken, until, survives_seek: until.is_none() });
        // A delivery leaves as its lease enters the log, unless it is throttled. So one that left after the edit
        // arrived comes after the edit, although it precedes the response.
        let last = message.last.as_ref().filter(|last| last.event > taken && !self.is_throttled);
        if let Some(delivery) = last.map(|last| last.delivery) {
            self.check_not_banned(now, delivery, violations);
        }
    }
}
