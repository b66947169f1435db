//! Applies the rules that create, change and remove a subscription's filter and lanes.

use millpond_protocol::rules::SubscriptionRules;
use millpond_protocol::{SubscriptionId, Timestamp};

use crate::apply::unknown_subscription;
use crate::effect::{Applied, Effect};
use crate::level::Level;
use crate::limits::{STRAGGLERS_LISTED_MAX, WAKE_MAX};
use crate::queue::{Queue, RecordMeta};
use crate::record::{LaneRecord, LeaseKind};
use crate::state::dirty;
use crate::state::offsets::set::OffsetSet;
use crate::state::subscription::flow::Bucket;
use crate::state::subscription::lanes::{Lanes, Layout};
use crate::state::subscription::sorting::Sorting;
use crate::state::volatile::timers::Timer;

impl Queue {
    pub(crate) fn apply_lanes(
        &mut self,
        at: RecordMeta,
        record: &LaneRecord,
        out: &mut Vec<Effect>,
    ) -> Applied {
        let (LaneRecord::Sort { subscription: id, .. } | LaneRecord::Wake { subscription: id }) =
            *record;
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return unknown_subscription();
        };
        match record {
            // `Queue::apply` has already ended the delays that have elapsed.
            LaneRecord::Wake { .. } => {
                sub.wake_retries(at.timestamp, WAKE_MAX);
                if let Some(lanes) = &mut sub.lanes {
                    lanes.wake_keys(at.timestamp);
                }
                sub.dispatch.lanes.is_wake_proposed = false;
                sub.dispatch.lanes.has_woken = true;
            }
            LaneRecord::Sort { generation, messages, .. } => {
                self.sort_backlog(at, id, *generation, messages, &[], out)
            }
        }
        self.wake(id);
        Applied::Done
    }

    /// Changes a subscription's rules, which the caller has checked, and brings its state into line with them.
    pub(crate) fn change_rules(
        &mut self,
        id: SubscriptionId,
        changes: &SubscriptionRules,
        now: Timestamp,
    ) {
        let level = self.rule_level();
        let is_accounting = level >= Level::Accounting;
        self.subscriptions.note_push_change(id);
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let rules = sub.rules.updated(changes);
        let before = std::mem::replace(&mut sub.rules, rules);
        self.dirty.mark(dirty::subscription(id, 0));
        // The filter that a subscription is created with applies to its whole backlog, and an update only to later
        // messages. Removing the filter ends all filtering.
        if is_accounting && before.filter != sub.rules.filter && sub.created_at < now {
            let next = self.topics.get(&sub.topic).map_or(0, |topic| topic.next);
            let sorted_to = match sub.rules.filter {
                Some(_) => sub.frontier().unwrap_or(sub.ack_floor),
                None => next,
            };
            let replaced = before.filter.clone().unwrap_or_default();
            sub.filters.replace(replaced, sorted_to, next);
            self.dirty.mark(dirty::ledger(id, 0));
        }
        if let Some((old, new)) = Bucket::of(&before).zip(Bucket::of(&sub.rules))
            && level >= Level::Tasks
        {
            sub.flow.full_at_ns = new.continued(old, sub.flow.full_at_ns, now);
        }
        if let Some(lanes) = &mut sub.lanes {
            lanes.rates.set_rule(Bucket::per_key(&sub.rules), now, level);
        }
        let has_tasks = sub.tasks().is_some();
        let wants_tasks = sub.rules.task_order.is_some();
        let shape =
            |rules| (Sorting::is_needed(rules) || has_tasks, Layout::of(rules, level, has_tasks));
        if shape(&before) != shape(&sub.rules) {
            self.rebuild_lanes(id, now);
        } else if let Some(sorting) = &mut sub.sorting
            && before.filter != sub.rules.filter
        {
            sorting.generation = now;
        }
        // A limit per key needs the keys of cancelled handlers, even if the lanes stay as they are.
        self.scheduler.to_sort.insert(id);
        if wants_tasks {
            self.begin_tasks(id, now);
        }
        self.flow_rules_changed(id, now);
        self.restart_idle_time(id);
        self.subscriptions.note_push_change(id);
        self.wake(id);
    }

    /// Updates a subscription's lanes after the feature level has been raised. At the new level, a
    /// subscription that has only a filter needs no lanes.
    ///
    /// The only rows that this reads are those of ordered messages under a visibility timeout,
    /// because their keys may now be due a turn.
    pub(super) fn upgrade_lanes(&mut self, id: SubscriptionId) {
        let level = self.rule_level();
        let sub = self.subscriptions.get_mut(&id);
        let parts = sub.and_then(|sub| Some((&sub.rules, &sub.leases, sub.lanes.as_mut()?)));
        let Some((rules, leases, lanes)) = parts else {
            return;
        };
        lanes.upgrade(level);
        if lanes.layout.is_ordered {
            let runs = leases.of(LeaseKind::Visibility.holder());
            for offset in runs.iter().flat_map(|run| run.first..run.end) {
                lanes.review_turn(offset);
            }
        }
        self.dirty.mark(dirty::lanes(id, 0));
        if Layout::of(rules, level, false).is_none() {
            self.rebuild_lanes(id, self.last);
        }
        self.wake(id);
    }

    /// Replaces a subscription's sorting and lanes by new ones for its current rules, or removes them.
    pub(super) fn rebuild_lanes(&mut self, id: SubscriptionId, now: Timestamp) {
        let level = self.rule_level();
        let has_tasks = self.subscriptions.task_queues().contains(&id);
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let frontier = sub.frontier();
        let layout = Layout::of(&sub.rules, level, has_tasks);
        let old = sub.sorting.unwrap_or_default();
        let filtered_to = old.filtered_to.max(old.sorted_to);
        sub.sorting = (Sorting::is_needed(&sub.rules) || has_tasks).then(|| Sorting {
            generation: now,
            // Without lanes, only the messages that a filter has yet to test must be read.
            sorted_to: match layout {
                Some(_) => 0,
                None => sub.filters.unfiltered_end(filtered_to.max(sub.ack_floor)),
            },
            filtered_to,
        });
        sub.keep_running_tasks();
        let old_lanes = sub.lanes.take();
        if old_lanes.is_some() && layout.is_none() {
            let state = &mut sub.dispatch.lanes;
            state.has_leftovers = true;
            state.is_deferred = false;
        }
        if let Some(layout) = layout {
            let mut lanes = Lanes::new(id, layout, &sub.rules, level, &self.store);
            if let Some(old) = old_lanes {
                lanes.inherit(*old);
            }
            let listed_max = match level {
                Level::First => usize::MAX,
                _ => STRAGGLERS_LISTED_MAX,
            };
            let mut reopened = sub.reopened.iter();
            for offset in reopened.by_ref().take(listed_max) {
                lanes.stragglers.insert_new(offset, ());
            }
            lanes.progress.unlisted_from = reopened.next();
            sub.lanes = Some(Box::new(lanes));
        }
        // Expiry has skipped the unsorted messages and left them to the sorter. Without lanes the
        // sorter may never read them, so expiry must scan them again.
        let unexpired = frontier.filter(|_| sub.lanes.is_none());
        let topic = sub.topic;
        let unexpired = unexpired.map(|at| at.min(sub.ack_floor));
        if let Some(from) = unexpired {
            sub.age_floor = sub.age_floor.min(from);
            sub.dispatch.age_proposed = sub.age_floor;
            self.dirty.mark(dirty::topic(sub.topic, 0));
        }
        self.scheduler.timers.arm(Timer::Topic(sub.topic), now);
        self.scheduler.timers.arm(Timer::Subscription(id), now);
        sub.dispatch.reset_scan_hints();
        self.dirty.mark(dirty::lanes(id, 0));
        self.scheduler.to_sort.insert(id);
        self.note_subscription(id);
        if let Some(from) = unexpired {
            self.rescan_expirations(topic, from);
        }
    }

    /// Empties a subscription's lanes and restarts its sorting at `from`. Does nothing if the
    /// subscription does not sort.
    ///
    /// The current filter will test the messages that become unfinished again. Messages that are
    /// already waiting are exempt from it, so the filter cannot remove them.
    pub(in crate::apply) fn restart_lanes(&mut self, id: SubscriptionId, from: u64) {
        let is_accounting = self.has_level(Level::Accounting);
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let Some(sorting) = sub.sorting else {
            return;
        };
        let mut spared = OffsetSet::default();
        if is_accounting && sub.rules.filter.is_some() {
            let tested_to = sorting.sorted_to.max(sorting.filtered_to);
            let end = tested_to.max(sub.ack_floor).max(sub.filters.current_from());
            let end = end.max(sub.spared.end());
            spared.insert_difference(&sub.reopened, &OffsetSet::default(), from..end);
            spared.insert_gaps(&sub.done, from.max(sub.ack_floor)..end);
        }
        sub.spared = spared;
        sub.filters.forget_earlier();
        sub.sorting = Some(Sorting { generation: self.last, sorted_to: from, filtered_to: 0 });
        if let Some(lanes) = &mut sub.lanes {
            lanes.restart();
        }
        self.dirty.mark(dirty::spared(id, 0));
        self.dirty.mark(dirty::ledger(id, 0));
        self.scheduler.to_sort.insert(id);
    }
}

/// Returns the reason why `changes` cannot be applied to a subscription's rules, or `None` if they
/// can. `current` is `None` for a subscription that is being created.
#[must_use]
pub fn rule_conflict(
    current: Option<&SubscriptionRules>,
    changes: &SubscriptionRules,
) -> Option<&'static str> {
    let rules = current.cloned().unwrap_or_default().updated(changes);
    let order = |rules: &SubscriptionRules| (rules.order_by_key, rules.block_key_on_dead);
    Some(if current.is_some_and(|current| order(current) != order(&rules)) {
        "order by key, and what a dead letter does to its key, are fixed at creation; create another subscription"
    } else if rules.block_key_on_dead.is_some() && !rules.is_ordered() {
        "a dead letter can block its key only in a subscription with order by key; set the order as well"
    } else if rules.is_ordered() && rules.priorities.is_some() {
        "priorities would reorder the messages of a key; choose either order by key or priorities"
    } else if rules.is_ordered() && rules.is_fair() {
        "order by key already gives each key one message at a time, in turns; omit fair sharing and the limit per key"
    } else if rules.max_retrying.is_some() && (rules.is_ordered() || rules.is_fair()) {
        "a limit on waiting retries would let failing keys stop the others; remove it to use order by key, fair sharing or a rate per key"
    } else {
        return None;
    })
}
