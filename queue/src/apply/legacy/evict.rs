//! The `Trim` record below `Level::Causes`, which evicts everything below its offset, and so redriven messages first.

use millpond_protocol::control::{DeadReason, LostReason};
use millpond_protocol::policy::OnLimit;
use millpond_protocol::{Offset, TopicId};

use crate::apply::unknown_topic;
use crate::effect::{Applied, Effect};
use crate::limits::EXPIRE_MAX;
use crate::queue::{Queue, RecordMeta};
use crate::state::subscription::ledger::Cause;
use crate::state::topic::usage::Usage;
use crate::state::volatile::timers::Timer;

impl Queue {
    /// Applies a `Trim` record. Retention removes only finished messages. A topic's limit also evicts unfinished ones,
    /// as its `on_limit` policy specifies.
    pub(in crate::apply) fn legacy_trim_by_offset(
        &mut self,
        at: RecordMeta,
        id: TopicId,
        first: Offset,
        out: &mut Vec<Effect>,
    ) -> Applied {
        let kept = self.kept(id);
        let Some(topic) = self.topics.get(&id) else {
            return unknown_topic();
        };
        let first = first.0.min(topic.next);
        let on_limit = topic.config.on_limit;
        let subs: Vec<_> = topic.subscriptions.values().copied().collect();
        if on_limit != OnLimit::RefusePublish && kept.is_none_or(|kept| kept < first) {
            self.count_drops(id, first);
        }
        if kept.is_some_and(|kept| kept < first) {
            for sub in subs {
                match on_limit {
                    OnLimit::RefusePublish => {}
                    OnLimit::Drop => self.drop_below(sub, first, Cause::Dropped, out),
                    OnLimit::DeadLetter => self.dead_letter_below(at, sub, first, out),
                }
            }
        }
        self.evict_redriven(at, id, first, out);
        // A limit that evicts also removes dead letters that no subscription has seen.
        let kept = match on_limit {
            OnLimit::RefusePublish => self.kept(id),
            OnLimit::Drop | OnLimit::DeadLetter => self.needed(id),
        };
        let kept = kept.map_or(first, |kept| kept.min(first));
        self.trim(id, kept);
        if let Some(topic) = self.topics.get_mut(&id) {
            topic.trim_proposed = topic.first;
            topic.is_eviction_proposed = false;
        }
        self.scheduler.timers.arm(Timer::Topic(id), at.timestamp);
        Applied::Done
    }

    /// Evicts the oldest redriven messages below `end` and below an ack floor, for as long as the topic is over its limit.
    /// A trim for retention therefore evicts none.
    fn evict_redriven(&mut self, at: RecordMeta, id: TopicId, end: u64, out: &mut Vec<Effect>) {
        for _ in 0..EXPIRE_MAX {
            let Some(topic) = self.topics.get(&id) else {
                return;
            };
            let on_limit = topic.config.on_limit;
            let oldest = topic.returned.offsets().next_present(0);
            let Some(offset) = oldest.filter(|oldest| {
                *oldest < end
                    && on_limit != OnLimit::RefusePublish
                    && !self.has_room(topic, Usage::default())
            }) else {
                return;
            };
            let size = topic.returned.size(offset).unwrap_or_default();
            let holders = self.subscriptions_of(topic);
            let holders: Vec<_> = holders.filter(|sub| sub.reopened.contains(offset)).collect();
            if on_limit == OnLimit::DeadLetter && holders.iter().any(|sub| sub.is_unsorted(offset))
            {
                // The message's key may have to be blocked, so eviction waits until it has been
                // sorted.
                return;
            }
            let (kept, dropped): (Vec<_>, Vec<_>) = holders
                .into_iter()
                .map(|sub| (sub.id, sub.dead_topic))
                .partition(|(_, dead)| on_limit == OnLimit::DeadLetter && dead.is_some());
            for (sub, _) in kept {
                self.dead_letter_now(at, sub, offset, DeadReason::Expired, out);
            }
            self.note_drops(id, Usage::of((!dropped.is_empty()).into(), size));
            for (sub, _) in dropped {
                self.revoke(sub, offset, offset + 1, LostReason::Expired, out);
                self.forget_retries(sub, offset, offset + 1);
                self.finish(sub, offset..offset + 1, Cause::Dropped);
                self.wake(sub);
            }
        }
    }
}
