//! The chunks that `Level::Causes` adds: each topic's ledger and recently finished messages, and what a subscription
//! remembers for and from its seeks. `Level::Outages` adds the dead letters that a hook has kept.

use bytes::Bytes;
use millpond_protocol::{SubscriptionId, TopicId};

use super::read::{ORPHAN, Result, decode};
use super::{RestoreError, encode, encode_list};
use crate::queue::Queue;
use crate::state::dirty;
use crate::state::offsets::saved::SavedSet;
use crate::state::topic::ledger::TopicLedger;

#[derive(Copy, Clone)]
pub(super) enum CausesChunk {
    Ledger(TopicId),
    Handled(TopicId),
    PeriodHeads(TopicId),
    Period(TopicId, usize),
    Closed(SubscriptionId),
    Foreign(SubscriptionId),
    Overtaken(SubscriptionId),
    KeptByHook(SubscriptionId),
    Retest(SubscriptionId),
}

impl CausesChunk {
    /// Returns `None` if the chunk is of another kind.
    pub fn of(id: u64) -> Option<Self> {
        let topic = TopicId(dirty::entity(id));
        let sub = SubscriptionId(dirty::entity(id));
        let place = dirty::place_of_period(id);
        let kinds = [
            (dirty::period_heads(topic), Self::PeriodHeads(topic)),
            (dirty::period(topic, place, id), Self::Period(topic, place)),
            (dirty::topic_ledger(topic), Self::Ledger(topic)),
            (dirty::handled(topic, id), Self::Handled(topic)),
            (dirty::closed(sub, id), Self::Closed(sub)),
            (dirty::foreign(sub, id), Self::Foreign(sub)),
            (dirty::overtaken(sub, id), Self::Overtaken(sub)),
            (dirty::kept_by_hook(sub, id), Self::KeptByHook(sub)),
            (dirty::retest(sub, 0), Self::Retest(sub)),
        ];
        kinds.into_iter().find_map(|(of_kind, kind)| (of_kind == id).then_some(kind))
    }
}

impl Queue {
    pub(super) fn mark_changed_causes(&mut self) {
        for (id, topic) in self.topics.iter_mut() {
            let Some(ledger) = &mut topic.ledger else {
                continue;
            };
            if ledger.saved.replace(ledger.head) != Some(ledger.head) {
                self.dirty.mark(dirty::topic_ledger(*id));
            }
            ledger.handled.take_changed(|part| self.dirty.mark(dirty::handled(*id, part)));
            if std::mem::take(&mut topic.finished.has_changed) {
                self.dirty.mark(dirty::period_heads(*id));
                for (place, period) in topic.finished.periods.iter_mut().enumerate() {
                    let mark = |part| self.dirty.mark(dirty::period(*id, place, part));
                    period.offsets.take_changed(mark);
                }
            }
        }
        for (id, sub) in self.subscriptions.iter_mut() {
            sub.closed.take_changed(|part| self.dirty.mark(dirty::closed(*id, part)));
            sub.foreign.take_changed(|part| self.dirty.mark(dirty::foreign(*id, part)));
            sub.overtaken.take_changed(|part| self.dirty.mark(dirty::overtaken(*id, part)));
            sub.kept_by_hook.take_changed(|part| self.dirty.mark(dirty::kept_by_hook(*id, part)));
        }
    }

    pub(super) fn read_causes(
        &mut self,
        kind: CausesChunk,
        chunk: u64,
        bytes: &[u8],
    ) -> Result<()> {
        let topics = &mut self.topics;
        let subs = &mut self.subscriptions;
        let set = match kind {
            CausesChunk::Ledger(id) => {
                let head = decode(chunk, bytes)?;
                let handled = SavedSet::default();
                topics.get_mut(&id).ok_or(ORPHAN)?.ledger =
                    Some(TopicLedger { head, saved: Some(head), handled });
                return Ok(());
            }
            CausesChunk::PeriodHeads(id) => {
                let finished = &mut topics.get_mut(&id).ok_or(ORPHAN)?.finished;
                for (place, head) in decode::<Vec<_>>(chunk, bytes)? {
                    let period = finished.place(place);
                    period.ok_or(RestoreError::Chunk { chunk })?.head = head;
                }
                return Ok(());
            }
            CausesChunk::Period(id, place) => topics
                .get_mut(&id)
                .and_then(|topic| Some(&mut topic.finished.place(place)?.offsets)),
            CausesChunk::Retest(id) => {
                subs.get_mut(&id).ok_or(ORPHAN)?.filters.retest = Some(decode(chunk, bytes)?);
                return Ok(());
            }
            CausesChunk::Handled(id) => {
                topics.get_mut(&id).and_then(|topic| Some(&mut topic.ledger.as_mut()?.handled))
            }
            CausesChunk::Closed(id) => subs.get_mut(&id).map(|sub| &mut sub.closed),
            CausesChunk::Foreign(id) => subs.get_mut(&id).map(|sub| &mut sub.foreign),
            CausesChunk::Overtaken(id) => subs.get_mut(&id).map(|sub| &mut sub.overtaken),
            CausesChunk::KeptByHook(id) => subs.get_mut(&id).map(|sub| &mut sub.kept_by_hook),
        };
        let is_valid = set.ok_or(ORPHAN)?.restore_part(chunk, &decode::<Vec<_>>(chunk, bytes)?);
        is_valid.then_some(()).ok_or(RestoreError::Chunk { chunk })
    }

    pub(super) fn causes_chunk(&self, kind: CausesChunk, chunk: u64) -> Option<Bytes> {
        let ledger = |id| self.topics.get(&id)?.ledger.as_ref();
        let sub = |id| self.subscriptions.get(&id);
        let finished = |id| Some(&self.topics.get(&id)?.finished);
        match kind {
            CausesChunk::PeriodHeads(id) => {
                encode_list(finished(id)?.used().map(|(place, it)| (place, it.head)))
            }
            CausesChunk::Period(id, place) => {
                let offsets = &finished(id)?.periods.get(place)?.offsets;
                encode_list(offsets.part_among(chunk, dirty::PERIOD_PARTS))
            }
            CausesChunk::Ledger(id) => encode(&ledger(id)?.head),
            CausesChunk::Handled(id) => encode_list(ledger(id)?.handled.part(chunk)),
            CausesChunk::Closed(id) => encode_list(sub(id)?.closed.part(chunk)),
            CausesChunk::Foreign(id) => encode_list(sub(id)?.foreign.part(chunk)),
            CausesChunk::Overtaken(id) => encode_list(sub(id)?.overtaken.part(chunk)),
            CausesChunk::KeptByHook(id) => encode_list(sub(id)?.kept_by_hook.part(chunk)),
            CausesChunk::Retest(id) => encode(sub(id)?.filters.retest.as_ref()?),
        }
    }
}
