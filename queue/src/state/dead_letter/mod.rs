//! Dead letters, the table that holds those of a topic, and filters over them.

mod codec;

use std::borrow::Cow;
use std::ops::RangeBounds;
use std::sync::Arc;

use millpond_protocol::call::Selection;
use millpond_protocol::control::{DeadFilter, DeadReason};
use millpond_protocol::{Offset, SessionId, SubscriptionId, Timestamp, TopicId};
use serde::{Deserialize, Serialize};

use crate::ids::RecordId;
use crate::state::offsets::set::OffsetSet;
use crate::state::offsets::table::OffsetTable;
use crate::state::subscription::redelivery::{OutageFailures, SettlementKind};
use crate::state::topic::Overrides;
use crate::state::topic::coalesced::Lineage;
use crate::table::{Owner, Store, Table, TableId};

/// A message in a dead-letter topic. It is only a reference: the whole error text, the consumer and the history are in
/// the record at `place`, and the message's bytes are at `body`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetter {
    /// The topic in which the message failed.
    pub source: TopicId,
    pub source_offset: Offset,
    pub source_topic: Arc<str>,
    pub subscription: Arc<str>,
    pub subscription_id: SubscriptionId,
    /// The topic and offset under which the message was published.
    pub body: (TopicId, Offset),
    pub reason: DeadReason,
    /// The record that logged the last failure or, if the message never failed, the record that dead-lettered it.
    pub place: RecordId,
    pub failures: u32,
    pub deliveries: u32,
    pub releases: u32,
    pub redrives: u32,
    pub first_attempt_at: Option<Timestamp>,
    pub dead_at: Timestamp,
    /// The last lease: its delivery number, its session, and the settlement that ended it, if any.
    pub(crate) delivery: u32,
    pub(crate) session: SessionId,
    pub(crate) settled: Option<SettlementKind>,
    /// The message's overrides, except its TTL.
    pub(crate) overrides: Overrides,
    /// The code of the last failure. `None` if that cost no attempt, or if the message never failed or died before data format 7.
    #[serde(skip)]
    pub code: Option<u32>,
    /// The error text of each failure in its history, oldest first and cut to 256 bytes. Empty if the message died
    /// before data format 7.
    #[serde(skip)]
    pub errors: Vec<Arc<str>>,
    #[serde(skip)]
    pub(crate) outage: Option<Box<OutageFailures>>,
}

impl DeadLetter {
    /// Returns the code and the text of its final error, unless only the record at `place` can tell them.
    #[must_use]
    pub fn last_error(&self) -> Option<(u32, Arc<str>)> {
        if let Some(outage) = self.outage.as_ref().filter(|_| self.code.is_none()) {
            return Some((outage.code, Arc::clone(&outage.error)));
        }
        let (code, text) = self.code.zip(self.errors.last())?;
        // Without a text of its own, a failure is described by its kind, unless it was a nack or a reject.
        let was_settled =
            matches!(self.settled, Some(SettlementKind::Nack | SettlementKind::Reject));
        let is_final = was_settled && self.reason != DeadReason::MaxDeliveries;
        (is_final || !text.is_empty()).then(|| (code, Arc::clone(text)))
    }

    /// Returns the failures that cost it no attempt.
    #[must_use]
    pub fn outage_failures(&self) -> Option<millpond_protocol::call::OutageFailures> {
        self.outage.as_deref().map(OutageFailures::view)
    }

    /// Returns whether its reason, its time and its last failure match a selection, or `None` if only the log can tell.
    pub(crate) fn died_as(&self, selection: &Selection) -> Option<bool> {
        let is_match = selection.reason.is_none_or(|reason| reason == self.reason)
            && selection.matches_time(self.dead_at);
        if !is_match || !selection.tests_failure() {
            return Some(is_match);
        }
        let (code, text) = self.last_error()?;
        Some(selection.matches_failure(code, &text))
    }

    /// Returns whether the dead letter came from this subscription. Compares names, so it also works for a deleted
    /// subscription.
    #[must_use]
    pub fn belongs_to(&self, topic: &str, subscription: &str) -> bool {
        &*self.source_topic == topic && &*self.subscription == subscription
    }
}

/// The conditions of a selection that need no log. There may be a million dead letters and a thousand requested offsets,
/// so matching uses lookups rather than nested scans.
pub(crate) struct DeadLetterMatcher<'a> {
    source_topic: &'a str,
    subscription: &'a str,
    selection: Selection,
    /// Sorted and deduplicated. Empty matches any offset.
    offsets: Vec<u64>,
}

impl<'a> DeadLetterMatcher<'a> {
    pub fn new(source_topic: &'a str, subscription: &'a str, filter: &DeadFilter) -> Self {
        Self::of(source_topic, subscription, Selection::of_dead_filter(filter))
    }

    pub fn of(source_topic: &'a str, subscription: &'a str, selection: Selection) -> Self {
        let mut offsets: Vec<_> = selection.offsets.iter().map(|offset| offset.0).collect();
        offsets.sort_unstable();
        offsets.dedup();
        Self { source_topic, subscription, selection, offsets }
    }

    /// Returns whether the dead letter at this offset matches.
    pub fn matches(&self, offset: u64, letter: &DeadLetter) -> bool {
        self.matches_unnamed(offset, letter)
            && (self.offsets.is_empty() || self.offsets.binary_search(&offset).is_ok())
    }

    /// Returns the matching dead letters, in offset order.
    pub fn select<'b>(
        &self,
        letters: &'b DeadLetters,
    ) -> impl Iterator<Item = (u64, Cow<'b, DeadLetter>)> {
        let named = self.offsets.iter();
        let named = named.filter_map(|offset| Some((*offset, letters.get(*offset)?)));
        let any = self.offsets.is_empty().then(|| letters.range(..));
        let all = named.chain(any.into_iter().flatten());
        all.filter(|(offset, letter)| self.matches_unnamed(*offset, letter))
    }

    /// Returns whether every dead letter of the subscription matches.
    pub fn matches_all(&self) -> bool {
        self.selection == Selection::all()
    }

    /// Counts the matching dead letters. That reads them only if the filter has a condition.
    pub fn count(&self, letters: &DeadLetters) -> u64 {
        if !self.matches_all() {
            return self.select(letters).count() as u64;
        }
        let sources = letters.sources_named(self.source_topic, self.subscription);
        sources.map(|(_, source)| source.count).sum()
    }

    /// Tests every condition but the list of offsets.
    fn matches_unnamed(&self, offset: u64, letter: &DeadLetter) -> bool {
        letter.belongs_to(self.source_topic, self.subscription)
            && self.selection.admits(Offset(offset))
            && letter.died_as(&self.selection) == Some(true)
    }
}

/// The dead letters of one topic.
#[derive(Debug)]
pub struct DeadLetters {
    pub(super) rows: OffsetTable<DeadLetter, Box<DeadLetter>>,
    /// Keyed by subscription id. Counts the rows.
    pub(super) sources: Table<u64, Source>,
    /// Below `Level::Causes`, the dead letters that subscriptions of this topic have finished only by their filters.
    pub unseen: OffsetTable<()>,
    /// From `Level::Outages` on, a row for each dead letter whose message has a coalesce key.
    pub lineages: Table<u64, Lineage>,
}

/// A subscription, possibly deleted, that has dead letters in a topic.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Source {
    pub topic_id: TopicId,
    pub topic: Arc<str>,
    pub subscription: Arc<str>,
    pub count: u64,
}

impl DeadLetters {
    /// Creates the owner's tables 2, 3, 9 and 22.
    pub fn new(owner: Owner, store: &Store) -> Self {
        Self {
            rows: OffsetTable::new(TableId(owner, 2), store),
            sources: Table::new(TableId(owner, 3), store),
            unseen: OffsetTable::new(TableId(owner, 9), store),
            lineages: Table::new(TableId(owner, 22), store),
        }
    }

    /// Rebuilds the sets of offsets after a restore.
    ///
    /// They are kept in memory, so that a topic's size and its limit read no row.
    pub fn derive(&mut self) {
        self.rows.derive();
        self.unseen.derive();
    }

    pub fn offsets(&self) -> &OffsetSet {
        self.rows.offsets()
    }

    pub fn check_invariants(&self) {
        self.rows.check_invariants();
        self.unseen.check_invariants();
        assert!(
            self.lineages.keys(..).all(|at| self.offsets().contains(at)),
            "no lineage outlives its dead letter"
        );
    }

    pub fn len(&self) -> u64 {
        self.rows.len()
    }

    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    pub fn get(&self, offset: u64) -> Option<Cow<'_, DeadLetter>> {
        self.rows.get(offset)
    }

    pub fn range(
        &self,
        range: impl RangeBounds<u64>,
    ) -> impl Iterator<Item = (u64, Cow<'_, DeadLetter>)> {
        self.rows.range(range)
    }

    pub fn keys(&self, range: impl RangeBounds<u64>) -> impl Iterator<Item = u64> {
        self.rows.keys(range)
    }

    pub fn first_in(&self, range: impl RangeBounds<u64>) -> Option<u64> {
        self.rows.first_in(range)
    }

    pub fn last_in(&self, range: impl RangeBounds<u64>) -> Option<u64> {
        self.rows.last_in(range)
    }

    pub fn sources(&self) -> impl Iterator<Item = (SubscriptionId, Cow<'_, Source>)> {
        let sources = self.sources.range(..);
        sources.map(|(id, source)| (SubscriptionId(id as u32), source))
    }

    /// Returns the sources with these names. There are several if a subscription was deleted and created again.
    pub fn sources_named(
        &self,
        topic: &str,
        subscription: &str,
    ) -> impl Iterator<Item = (SubscriptionId, Cow<'_, Source>)> {
        self.sources().filter(move |(_, source)| {
            &*source.topic == topic && &*source.subscription == subscription
        })
    }

    /// Adds a dead letter at an offset that has none.
    pub fn append(&mut self, offset: u64, letter: Box<DeadLetter>) {
        let id = letter.subscription_id.0.into();
        if self.sources.edit(id, |source| source.count += 1).is_none() {
            let source = Source {
                topic_id: letter.source,
                topic: letter.source_topic.clone(),
                subscription: letter.subscription.clone(),
                count: 1,
            };
            self.sources.insert_new(id, source);
        }
        self.rows.insert(offset, letter);
    }

    pub fn remove(&mut self, offset: u64) -> Option<Box<DeadLetter>> {
        let letter = self.rows.remove(offset)?;
        self.unseen.remove(offset);
        let id = letter.subscription_id.0.into();
        let is_last = |source: &mut Source| {
            source.count = source.count.saturating_sub(1);
            source.count == 0
        };
        if self.sources.edit(id, is_last) == Some(true) {
            self.sources.remove(id);
        }
        Some(letter)
    }
}
