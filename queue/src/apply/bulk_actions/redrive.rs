//! Converts the records of plain redrives to bulk actions.

use millpond_protocol::control::{DeadFilter, RedriveTarget};
use millpond_protocol::{Offset, TopicId};

use crate::apply::unknown_topic;
use crate::effect::{Applied, Effect};
use crate::level::Level;
use crate::queue::{Queue, RecordMeta};
use crate::record::{BulkActionPlan, BulkActionRate, Change, LetterCounts};

/// The fields that both kinds of redrive record have.
pub(in crate::apply) struct RedriveRequest<'a> {
    /// The dead-letter topic.
    pub topic: TopicId,
    pub source_topic: &'a str,
    pub subscription: &'a str,
    pub filter: &'a DeadFilter,
    pub rate_per_s: Option<u32>,
    pub target: RedriveTarget,
}

impl Queue {
    pub(in crate::apply) fn redrive(
        &mut self,
        request: RedriveRequest<'_>,
        counts: Option<LetterCounts>,
    ) -> Applied {
        if !self.has_level(Level::Causes) {
            return self.legacy_redrive(request, counts);
        }
        let RedriveRequest { topic, source_topic, subscription, filter, rate_per_s, target } =
            request;
        if !self.topics.contains_key(&topic) {
            return unknown_topic();
        }
        let change = Change::Redrive(target);
        let rate = BulkActionRate::per_second(rate_per_s);
        let plan = BulkActionPlan::for_dead_letters(
            topic,
            source_topic,
            subscription,
            filter,
            change,
            rate,
        );
        as_redrive(self.start_bulk_action(&plan, counts))
    }

    /// Applies a `RedriveStep` record. A step proposed just before the level was raised advances the bulk action.
    pub(in crate::apply) fn redrive_step(
        &mut self,
        at: RecordMeta,
        key: u64,
        letters: &[Offset],
        next: Offset,
        out: &mut Vec<Effect>,
    ) -> Applied {
        if self.is_bulk_redrive(key) {
            as_redrive(self.bulk_action_step(at, key, letters.iter().copied(), &[], next, out))
        } else {
            self.legacy_redrive_step(at, key, letters, next, out)
        }
    }

    pub(in crate::apply) fn redrive_cancel(&mut self, key: u64) -> Applied {
        if self.is_bulk_redrive(key) {
            as_redrive(self.cancel_bulk_action(key))
        } else {
            self.legacy_redrive_cancel(key)
        }
    }

    fn is_bulk_redrive(&self, key: u64) -> bool {
        self.has_level(Level::Causes) && self.redrive_view(key).is_some()
    }
}

fn as_redrive(outcome: Applied) -> Applied {
    match outcome {
        Applied::BulkAction(status) => Applied::Redrive(status.redrive_view()),
        other => other,
    }
}
