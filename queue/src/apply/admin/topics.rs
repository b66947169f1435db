//! Creates, updates, purges and deletes topics, and trims their finished messages.

use millpond_protocol::control::LostReason;
use millpond_protocol::name::check_topic;
use millpond_protocol::policy::TopicPatch;
use millpond_protocol::{ErrorCode, TopicConfig, TopicId};

use crate::apply::unknown_topic;
use crate::effect::{Applied, Effect};
use crate::level::Level;
use crate::limits::{STEP_ROWS_MAX, TOPICS_MAX};
use crate::queue::{Queue, RecordMeta};
use crate::state::dirty::{self, ENTITY_MAX};
use crate::state::offsets::set::OffsetSet;
use crate::state::subscription::ledger::Cause;
use crate::state::topic::Topic;
use crate::state::volatile::timers::Timer;

impl Queue {
    pub(crate) fn topic_create(
        &mut self,
        at: RecordMeta,
        name: &str,
        config: &TopicConfig,
    ) -> Applied {
        if let Err(error) = check_topic(name) {
            return Applied::error(ErrorCode::InvalidName, error.to_string());
        }
        if let Err(error) = config.check() {
            return Applied::error(ErrorCode::InvalidPolicy, error.to_string());
        }
        if self.topics.id_of(name).is_some() {
            return Applied::error(
                ErrorCode::AlreadyExists,
                format!("topic {name:?} already exists; update it or choose another name"),
            );
        }
        match self.new_topic(at, name, config.clone()) {
            Some(id) => Applied::TopicCreated(id),
            None => too_many_topics(),
        }
    }

    pub(in crate::apply) fn new_topic(
        &mut self,
        at: RecordMeta,
        name: &str,
        config: TopicConfig,
    ) -> Option<TopicId> {
        self.new_topic_with_id(at, self.topics.next_id(), name, config)
    }

    pub(in crate::apply) fn new_topic_with_id(
        &mut self,
        at: RecordMeta,
        id: TopicId,
        name: &str,
        config: TopicConfig,
    ) -> Option<TopicId> {
        if self.topics.len() >= TOPICS_MAX || id.0 >= ENTITY_MAX {
            return None;
        }
        self.topics.skip_ids_below(id.0 + 1);
        let topic = Topic::new(id, name.into(), config, at.timestamp, &self.size_runs, &self.store);
        self.topics.insert(topic);
        self.open_topic_ledger(id);
        self.dirty.mark(dirty::META);
        self.dirty.mark(dirty::topic(id, 0));
        Some(id)
    }

    pub(crate) fn topic_update(
        &mut self,
        at: RecordMeta,
        id: TopicId,
        patch: &TopicPatch,
    ) -> Applied {
        let needed = if self.has_level(Level::Causes) { self.kept(id) } else { self.needed(id) };
        let Some(topic) = self.topics.get_mut(&id) else {
            return unknown_topic();
        };
        let config = topic.config.patched(patch);
        if let Err(error) = config.check() {
            return Applied::error(ErrorCode::InvalidPolicy, error.to_string());
        }
        let ttl_ms = |config: &TopicConfig| config.ttl_ms.unwrap_or(u64::MAX);
        if let Some(needed) = needed
            && ttl_ms(&config) > ttl_ms(&topic.config)
        {
            // A message that was leased when the old TTL passed may have time left under the new one.
            topic.ttl_floor = topic.ttl_floor.min(needed.max(topic.first));
            topic.ttl_proposed = topic.ttl_floor;
        }
        topic.config = config;
        topic.dead_letters_scanned = 0;
        self.dirty.mark(dirty::topic(id, 0));
        self.applying.topics_to_trim.insert(id);
        self.scheduler.timers.arm(Timer::Topic(id), at.timestamp);
        for id in topic.subscriptions.values() {
            if let Some(sub) = self.subscriptions.get_mut(id) {
                sub.dispatch.reset_scan_hints();
                self.scheduler.runnable.insert(*id);
                if !sub.arrivals.is_empty() {
                    let timer = Timer::Subscription(*id);
                    self.scheduler.timers.arm(timer, at.timestamp);
                }
            }
        }
        self.drop_unwanted_history(id);
        self.rescan_spent(id);
        Applied::Done
    }

    /// Removes all current messages. Later messages continue with the next offset.
    pub(crate) fn topic_purge(&mut self, id: TopicId, out: &mut Vec<Effect>) -> Applied {
        let Some(topic) = self.topics.get(&id) else {
            return unknown_topic();
        };
        let next = topic.next;
        let count = self.purge_count(topic);
        let subscriptions: Vec<_> = topic.subscriptions.values().copied().collect();
        for sub in subscriptions {
            self.revoke(sub, 0, next, LostReason::Purged, out);
            self.drop_retries(sub);
            self.restart_lanes(sub, next);
            self.finish_below(sub, next, Cause::Purged);
            self.drop_below(sub, next, Cause::Purged, out);
        }
        self.note_members_purged(id, next);
        self.book(id, 0..next, Cause::Purged);
        self.forget_all_finished(id);
        self.trim(id, next);
        self.stats.counters.purged += count;
        Applied::Purged { count }
    }

    /// Deletes a topic, unless it is the dead-letter topic of a subscription.
    pub(crate) fn topic_delete(&mut self, id: TopicId, out: &mut Vec<Effect>) -> Applied {
        let Some(topic) = self.topics.get(&id) else {
            return unknown_topic();
        };
        if !topic.sources.is_empty() {
            return Applied::error(
                ErrorCode::NotEmpty,
                "a subscription sends its dead letters to this topic; delete that subscription or change \
                 its dead-letter topic first",
            );
        }
        self.remove_topic(id, out);
        Applied::Done
    }

    pub(in crate::apply) fn remove_topic(&mut self, id: TopicId, out: &mut Vec<Effect>) {
        let Some(topic) = self.topics.get(&id) else {
            return;
        };
        let subscriptions: Vec<_> = topic.subscriptions.values().copied().collect();
        let next = topic.next;
        let rows = topic.index.rows.front().map_or(next, |row| row.first);
        self.dirty.mark_span(|at| dirty::rows(id, at), dirty::ROWS_SHIFT, rows, next + 1);
        for sub in subscriptions {
            self.remove_subscription(sub, out);
        }
        self.note_members_purged(id, next);
        while self.topics[&id].finished.oldest().is_some() {
            self.forget_all_finished(id);
        }
        self.trim(id, next);
        for producer in self.producers.of_topic(id) {
            self.forget_producer(producer);
        }
        self.forget_schedules(id);
        self.forget_declared(&crate::record::DeclaredObject::Topic(id));
        self.forget_expiry_rescan(id);
        if let Some(topic) = self.topics.remove(id) {
            topic.ledger_chunks().for_each(|chunk| self.dirty.mark(chunk));
        }
        self.stats.drops.totals.remove(&id);
        self.scheduler.timers.drop(Timer::Topic(id));
        self.scheduler.timers.drop(Timer::Claims(id));
        self.dirty.mark(dirty::topic(id, 0));
        self.dirty.mark(dirty::sqs_floor(id, 0));
        out.push(Effect::TopicGone { topic: id });
    }

    /// Trims the topics in which messages were finished. A topic with retention is left to its timer.
    pub(crate) fn trim_finished(&mut self) {
        while let Some(id) = self.applying.topics_to_trim.pop_first() {
            self.drop_if_unsubscribed(id);
            match self.topics.get(&id) {
                Some(topic) if topic.config.retention_ms == 0 => {
                    let has_dead_letters = !topic.dead_letters.is_empty();
                    self.trim_to_fit(id, 0, 0);
                    if has_dead_letters {
                        // Handled dead letters after one that must stay are reclaimed by the timer.
                        self.scheduler.timers.arm(Timer::Topic(id), self.last);
                    }
                }
                Some(_) => self.scheduler.timers.arm(Timer::Topic(id), self.last),
                None => {}
            }
        }
    }

    /// Trims the messages that all subscriptions have finished. Messages that are kept for replay
    /// are trimmed only as far as needed for `count` more messages and `bytes` more bytes to fit
    /// the limit.
    pub(crate) fn trim_to_fit(&mut self, id: TopicId, count: u64, bytes: u64) {
        if !self.topics.get(&id).is_some_and(Topic::has_nothing_to_release)
            && !self.is_first_needed(id)
            && let Some(end) = self.finished_end(id, count, bytes)
        {
            self.trim_in_steps(id, end);
            if self.behind_unclaimed(id, self.last).is_some() {
                self.scheduler.timers.arm(Timer::Topic(id), self.last);
            }
        }
    }

    /// Applies a `BulkRecord::Trim` record.
    pub(super) fn continue_trim(&mut self, id: TopicId) -> Applied {
        if let Some(end) = self.rest_of_trim_end(id) {
            self.trim_in_steps(id, end);
        }
        Applied::Done
    }

    /// Like `trim`, but removes a bounded number of rows and leaves the rest to later records. A
    /// single ack or expiry can release millions of messages that each have rows.
    pub(in crate::apply) fn trim_in_steps(&mut self, id: TopicId, mut end: u64) {
        let is_bounded = self.has_level(Level::Accounting);
        let Some(topic) = self.topics.get_mut(&id) else {
            return;
        };
        if is_bounded
            && end > topic.first + STEP_ROWS_MAX as u64
            && let Some(stop) = topic.offset_after_overrides(topic.first, STEP_ROWS_MAX)
            && stop < end
        {
            end = stop;
            topic.is_trim_unfinished = true;
            self.scheduler.timers.arm(Timer::Topic(id), self.last);
        }
        self.trim(id, end);
    }

    /// Advances the topic's first offset. Everything below `first` must be handled, and finished in every subscription.
    pub(crate) fn trim(&mut self, id: TopicId, first: u64) {
        let keeps_overrides = self.has_level(Level::Tasks);
        let Some(topic) = self.topics.get_mut(&id) else {
            return;
        };
        let first = first.min(topic.next);
        if first <= topic.first {
            return;
        }
        let from = topic.index.rows.front().map_or(topic.first, |row| row.first);
        if !topic.reclaimed.is_empty() {
            if !topic.finished.offsets().is_empty() {
                let mut removed = OffsetSet::default();
                removed.insert_within(&topic.reclaimed, topic.first..first);
                topic.finished.remove_all(&removed);
            }
            let reclaimed = |at| dirty::reclaimed(id, at);
            self.dirty.mark_below(reclaimed, &topic.reclaimed, first);
            // The remainder of a formerly full chunk now needs a snapshot chunk of its own.
            self.dirty.mark(reclaimed(first));
            topic.reclaimed.remove_below(first);
        }
        self.edits.forget(id, 0..first, &mut self.dirty);
        let before = std::mem::replace(&mut topic.first, first);
        topic.trim_proposed = topic.trim_proposed.max(first);
        self.dirty.mark(dirty::topic(id, 0));
        let rows = |at| dirty::rows(id, at);
        self.dirty.mark_span(rows, dirty::ROWS_SHIFT, from, first);
        topic.index.drop_below(first);
        topic.forget_sizes(before..first, &mut self.dirty);
        topic.returned.trim(before..first);
        if keeps_overrides {
            topic.trim_overrides(before..first)
        } else {
            topic.remove_overrides(0, first)
        }
        let head = topic.delays.head();
        topic.delays.remove_below(first);
        if head != topic.delays.head() {
            head.map(|head| self.delay_heads.remove(&(head, id)));
            topic.delays.head().map(|head| self.delay_heads.insert((head, id)));
        }
        if !self.groups.deleted.is_empty() {
            self.note_members_trimmed(id, before..first);
        }
        while let Some(topic) = self.topics.get(&id)
            && let Some(letter) = topic.dead_letters.first_in(..first)
        {
            if topic.remembers(letter) {
                self.demote_dead_letter(id, letter)
            } else {
                _ = self.remove_dead_letter(id, letter)
            }
        }
        self.mark_history_stale(id, before..first);
        // Aliases below the old first offset belong to reopened or recently finished messages. They
        // are removed together with those messages, not here.
        let mut from = before;
        while let Some(topic) = self.topics.get(&id)
            && let Some(alias) = topic.aliases.first_in(from..first)
        {
            from = alias + 1;
            self.release_rows(id, alias);
        }
    }
}

pub(super) fn too_many_topics() -> Applied {
    Applied::error(
        ErrorCode::LimitReached,
        format!("the limit of {TOPICS_MAX} topics is reached; delete one first"),
    )
}
