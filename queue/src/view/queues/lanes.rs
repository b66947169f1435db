//! Queries about a subscription's lanes and keys.

use std::collections::BTreeMap;

use millpond_protocol::call::WaitReason;
use millpond_protocol::control::RedriveTarget;
use millpond_protocol::{Offset, SubscriptionId, Timestamp, TopicId};

use crate::limits::KEY_SCAN_MAX;
use crate::queue::Queue;
use crate::record::{KeyHash, PRIORITIES, PRIORITY_DEFAULT};
use crate::state::subscription::Subscription;
use crate::state::subscription::lanes::{Lanes, Turn};
use crate::state::subscription::tasks::TaskId;
use crate::state::topic::Topic;
use crate::view::wait_reason::{reason, update_command};

/// The figures of a subscription that has order by key, fair sharing, priorities or a filter.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LaneStatus {
    /// The number of unfinished messages whose key, priority and headers have not been read yet.
    pub unsorted: u64,
    /// The offset from which a changed filter applies.
    pub sorted_to: Offset,
    /// The number of keys with unfinished messages. The messages without a key count as one.
    pub keys: u64,
    /// The number of sorted, unfinished messages of each priority.
    pub priorities: [u64; PRIORITIES],
}

/// A page of keys, in no meaningful order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyPage {
    /// May be empty although more pages follow.
    pub keys: Vec<KeyView>,
    /// The position of the next page, if there is one.
    pub next: Option<u64>,
}

/// A key that has unfinished messages, or dead letters that block it.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct KeyView {
    /// The body of a message with this key, or `None` for the messages without a key. In a very large backlog, it may
    /// be gone if all of the key's messages wait for a due time.
    pub body: Option<(TopicId, Offset)>,
    /// The number of unfinished messages.
    pub backlog: u64,
    pub leases: u32,
    /// In key order, the message that the others wait for.
    pub holder: Option<Offset>,
    /// When the holder is due, if it waits for a retry or for the end of its delay.
    pub holder_due: Option<Timestamp>,
    pub holder_failures: u32,
    /// The number of dead letters that block the key.
    pub dead_letters: u64,
    /// Whether the key waits for a holder that has failed or is not due, for a dead letter, for its limit of leases, or
    /// for its rate.
    pub is_blocked: bool,
    /// When the rate per key next allows a delivery, if it allows none now.
    pub rate_limited_until: Option<Timestamp>,
}

impl Queue {
    /// Returns the figures of a subscription's sorting and lanes, or `None` if it does not sort.
    #[must_use]
    pub fn lane_status(&self, id: SubscriptionId) -> Option<LaneStatus> {
        let sub = self.subscriptions.get(&id)?;
        let sorting = sub.sorting?;
        let end = self.topics.get(&sub.topic)?.next;
        let frontier = sub.frontier()?.min(end);
        let backlog = sub.backlog(end);
        let mut priorities = [0; PRIORITIES];
        match &sub.lanes {
            Some(lanes) => priorities = lanes.progress.members,
            None => {
                let unsorted = end - frontier - sub.done.count_between(frontier, end);
                priorities[usize::from(PRIORITY_DEFAULT)] = backlog.saturating_sub(unsorted);
            }
        }
        let with_keys = sub.lanes.as_ref().filter(|lanes| lanes.layout.uses_keys);
        Some(LaneStatus {
            unsorted: backlog.saturating_sub(priorities.iter().sum()),
            sorted_to: Offset(frontier.max(sorting.filtered_to).min(end)),
            keys: with_keys.map_or(0, |lanes| lanes.keys.len()),
            priorities,
        })
    }

    /// Returns up to `max` keys from the position `from`, which is 0 for the first page. Returns `None` unless the
    /// subscription has order by key or fair sharing.
    #[must_use]
    pub fn keys(
        &self,
        id: SubscriptionId,
        from: u64,
        only_blocked: bool,
        max: usize,
        now: Timestamp,
    ) -> Option<KeyPage> {
        let sub = self.subscriptions.get(&id)?;
        let lanes = sub.lanes.as_deref().filter(|lanes| lanes.layout.uses_keys)?;
        let next_key = |from: u64| {
            let blocked = lanes.blockers.first_in((KeyHash(from), 0)..).map(|(key, _)| key);
            lanes.keys.first_in(KeyHash(from)..).into_iter().chain(blocked).min()
        };
        let mut page = KeyPage::default();
        let mut unnamed = BTreeMap::new();
        let keys = std::iter::successors(next_key(from), |key| next_key(key.0.checked_add(1)?));
        for (scanned, key) in keys.enumerate() {
            if scanned == KEY_SCAN_MAX || page.keys.len() >= max.max(1) {
                page.next = Some(key.0);
                break;
            }
            let view = self.key_view(sub, lanes, key, now);
            if view.is_blocked || !only_blocked {
                unnamed.extend(is_unnamed(lanes, key).then_some((key, page.keys.len())));
                page.keys.push(view);
            }
        }

        // No row leads from a key to its members that are leased or not due, so search for one.
        let leased = sub.leases.iter().flat_map(|run| run.first..run.end);
        let leased = leased.filter_map(|offset| Some((offset, lanes.members.get(offset)?)));
        let members = leased.take(KEY_SCAN_MAX);
        let mut members = members.chain(lanes.members.starting_at(0).take(KEY_SCAN_MAX));
        while !unnamed.is_empty()
            && let Some((offset, member)) = members.next()
        {
            if let Some(nth) = unnamed.remove(&member.lane().key) {
                page.keys[nth].body = Some(self.body_of(sub.topic, Offset(offset)));
            }
        }
        Some(page)
    }

    fn key_view(&self, sub: &Subscription, lanes: &Lanes, key: KeyHash, now: Timestamp) -> KeyView {
        let row = lanes.keys.get(key);
        let next = row.as_ref().and_then(|row| row.next_in_order());
        let ordered_next = next.filter(|_| lanes.layout.orders(key));
        let retry = ordered_next.and_then(|offset| sub.retries.get(offset));
        let delay = || self.topics.get(&sub.topic)?.delays.get(ordered_next?);
        let due = retry.as_ref().map_or_else(delay, |retry| retry.due());
        let is_waiting = due.is_some_and(|due| due > now);
        let has_holder = is_waiting || row.as_ref().is_some_and(|row| row.holder.is_some());
        let member = next.or(row.as_ref().map(|row| row.newest));
        let dead = || Some(self.dead_letter_of(sub, lanes.blocker(key)?)?.body);
        let body = member.map(|offset| self.body_of(sub.topic, Offset(offset))).or_else(dead);
        let mut view = KeyView {
            body: body.filter(|_| key != KeyHash::NONE),
            backlog: row.as_ref().map_or(0, |row| row.members),
            leases: row.as_ref().map_or(0, |row| row.leases),
            holder: ordered_next.filter(|_| has_holder).map(Offset),
            holder_due: due.filter(|_| has_holder),
            holder_failures: retry.map_or(0, |retry| retry.failures),
            dead_letters: lanes.blockers.count((key, 0)..=(key, u64::MAX)),
            is_blocked: false,
            rate_limited_until: lanes.rates.held_until(key, now),
        };
        let is_at_limit = (view.leases >= sub.key_leases_max()
            || view.rate_limited_until.is_some())
            && view.backlog > u64::from(view.leases);
        view.is_blocked =
            is_waiting || view.holder_failures > 0 || view.dead_letters > 0 || is_at_limit;
        view
    }
}

/// Returns whether a key has members, but its row names only one that has been finished.
fn is_unnamed(lanes: &Lanes, key: KeyHash) -> bool {
    let row = lanes.keys.get(key).filter(|_| key != KeyHash::NONE);
    row.is_some_and(|row| row.next_in_order().is_none() && lanes.members.get(row.newest).is_none())
}

/// Adds the reasons for which sorting or the lanes hold a waiting message back.
pub(in crate::view) fn lane_reasons(
    queue: &Queue,
    sub: &Subscription,
    topic: &Topic,
    offset: u64,
    now: Timestamp,
    reasons: &mut Vec<WaitReason>,
) {
    if sub.is_unsorted(offset) {
        let text = "the broker has not yet read its key, priority and headers";
        return reasons.push(reason("unsorted", text, None));
    }
    if sub.frontier().is_some_and(|frontier| frontier <= offset) {
        let text = "the broker has not yet read the messages that a seek has replayed before it";
        return reasons.push(reason("unsorted", text, None));
    }
    let Some(lanes) = sub.lanes.as_deref() else {
        return;
    };
    let member = lanes.members.get(offset);
    let Some((lane, row)) =
        member.and_then(|member| Some((member.lane(), lanes.keys.get(member.lane().key)?)))
    else {
        return;
    };
    let names = format!("{} {}", topic.name, sub.name);
    let explain = |offset| Some(format!("millpond message explain {names} {offset}"));
    if lanes.layout.orders(lane.key) {
        if let Some(next) = row.next_in_order().filter(|next| *next != offset) {
            let text = format!("message {next} has the same key, and goes first");
            reasons.push(reason("behind_key", text, explain(next)));
        } else if sub.is_key_stopping(offset, now) {
            reasons.push(reason(
                "behind_key",
                "the handler of a cancelled message of its key has yet to stop",
                None,
            ));
        } else if row.leases > 0 && !lanes.is_free(&row, lane.key) {
            reasons.push(reason("behind_key", "another message of its key is leased", None));
        }
        if let Some(dead) = lanes.blocker(lane.key).filter(|_| row.holder != Some(offset)) {
            let text = format!(
                "message {dead} is a dead letter, and blocks its key until it is redriven or purged"
            );
            let letter = sub.dead.get(dead).map(|letter| *letter);
            reasons.push(match letter {
                Some((dead_topic, at))
                    if queue.can_arrive(dead_topic, at.0, RedriveTarget::Subscription) =>
                {
                    let command = format!("millpond dead-letters redrive {names} --offset {at}");
                    reason("key_dead", text, Some(command))
                }
                Some(_) => {
                    let text = format!("{text}; the topic's limit leaves no room to redrive it");
                    reason("key_dead", text, Some(raise_limit_command(topic)))
                }
                None => reason("key_dead", text, explain(dead)),
            });
        }
    } else if let running = row.leases + sub.hidden_runs_of_key(lane.key, now)
        && running >= sub.key_leases_max()
    {
        let text = format!(
            "{} messages of its key are leased, and the limit is {}",
            running,
            sub.key_leases_max()
        );
        reasons.push(reason(
            "key_limit",
            text,
            update_command(sub, topic, "--max-in-flight-per-key N"),
        ));
    }
    if let Some(until) = lanes.rates.held_until(lane.key, now) {
        let seconds = until.ms_since(now).div_ceil(1_000).max(1);
        let text = format!(
            "its key is at its rate limit, which allows the key's next delivery in {seconds} s"
        );
        let command = update_command(sub, topic, "--rate-per-key RATE");
        reasons.push(reason("key_rate", text, command));
    }
    let first = match sub.tasks().filter(|_| lanes.layout.is_by_task()) {
        Some(tasks) => {
            let is_open =
                |id| tasks.row(id).allowance(0, now).count > 0 && !sub.lacks_worker(id, now);
            let mut turns = lanes.turns_from(Turn::default());
            turns.find(|(_, key)| is_open(TaskId::of_key(*key))).map(|(turn, _)| turn)
        }
        None => first_servable(sub, lanes),
    };
    let higher = first.map(Turn::priority).filter(|priority| *priority > lane.priority);
    if let Some(higher) = higher {
        let text = format!(
            "it has priority {}, and messages of priority {higher} are ready",
            lane.priority
        );
        reasons.push(reason("lower_priority", text, None));
    }
}

fn raise_limit_command(topic: &Topic) -> String {
    let config = &topic.config;
    let messages = config.max_messages.map_or("", |_| " --max-messages N");
    let bytes = config.max_bytes.map_or("", |_| " --max-bytes N");
    format!("millpond topic update {}{messages}{bytes}", topic.name)
}

/// Returns why a subscription with ready messages delivers none, if sorting or its lanes are the cause.
pub(super) fn lanes_stalled(
    sub: &Subscription,
    topic: &Topic,
    now: Timestamp,
) -> Option<&'static str> {
    const SORTING: &str = "the broker is reading the keys and headers of the backlog";
    let Some(lanes) = sub.lanes.as_deref() else {
        let frontier = sub.frontier().filter(|at| *at < topic.next)?;
        return (sub.dispatch.cursor >= frontier).then_some(SORTING);
    };
    // A job that is aside waits for its task, which has problems of its own.
    let has_aside = sub.tasks().is_some_and(|tasks| !tasks.aside.is_empty());
    if first_servable(sub, lanes).is_some() || lanes.rates.rested(now).next().is_some() || has_aside
    {
        None
    } else if sub.has_unsorted(topic) {
        Some(SORTING)
    } else if lanes.rates.has_rests() && lanes.turn_count() == 0 {
        Some(if lanes.layout.is_ordered {
            "every ready message waits for the rate limit of its key, or behind another message"
        } else {
            "every key with ready messages is at its rate limit"
        })
    } else if lanes.layout.is_ordered && sub.leases.count() == 0 {
        Some("every ready message waits behind another message of its key")
    } else if lanes.turn_count() > 0 {
        Some("every key with ready messages has max_in_flight_per_key leases")
    } else {
        None
    }
}

/// Returns the first turn whose key is below its limit of leases.
fn first_servable(sub: &Subscription, lanes: &Lanes) -> Option<Turn> {
    let first_of = |rank| Some(lanes.turns_from(Turn::first_of(rank)).next()?.0);
    let mut firsts = std::iter::successors(first_of(0), |turn| first_of(turn.rank.checked_add(1)?));
    firsts.find(|turn| turn.leases < sub.key_leases_max())
}
