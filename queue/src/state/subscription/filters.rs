//! The history of a subscription's filters. The current filter is in its rules.
//!
//! A message is tested by the filter that was in force when it was published, even if it is sorted only after an update.

use std::ops::Range;

use millpond_protocol::call::{UnknownTags, Value};
use millpond_protocol::filter::Filter;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// The maximum number of replaced filters that wait for their messages to be sorted. Replaying a log depends on it.
const EARLIER_MAX: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilterHistory {
    /// By rising `end`.
    earlier: Vec<EarlierFilter>,
    /// The number of messages that the current filter excluded before its first match.
    excluded: u64,
    has_matched: bool,
    /// The target and the filter of a seek that found untested messages under replaced filters. It would have replayed
    /// those that they exclude, so they also pass if they match this one. It has a snapshot chunk of its own.
    #[serde(skip)]
    pub retest: Option<(u64, EarlierFilter)>,
}

/// A replaced filter, which still applies to the messages below `end`. It is empty if there was none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierFilter {
    end: u64,
    #[serde(serialize_with = "serialize", deserialize_with = "deserialize")]
    filter: Filter,
}

impl FilterHistory {
    /// Notes that `filter` is being replaced, and that the messages in `sorted_to..end` have yet to be tested by it.
    pub fn replace(&mut self, filter: Filter, sorted_to: u64, end: u64) {
        let Self { mut earlier, retest, .. } = std::mem::take(self);
        earlier.retain(|earlier| earlier.end > sorted_to);
        if end > earlier.last().map_or(sorted_to, |last| last.end) {
            earlier.push(EarlierFilter { end, filter });
        }
        if earlier.len() > EARLIER_MAX {
            // The two oldest ranges become one that is not filtered, which loses no message.
            earlier.remove(0);
            earlier[0].filter = Filter::default();
        }
        self.earlier = earlier;
        self.retest = retest;
    }

    /// Has the `current` filter test what a seek to `target` replays. Replaced filters apply only from `untested_from` on.
    pub fn note_seek(&mut self, current: &Filter, target: u64, untested_from: u64) {
        let until = |end| EarlierFilter { end, filter: current.clone() };
        self.earlier.retain(|earlier| earlier.end > untested_from);
        let from = self
            .retest
            .take()
            .filter(|(_, it)| it.end > untested_from && it.filter == *current)
            .map_or(target, |(from, _)| from.min(target));
        self.retest = self.earlier.last().map(|last| (from, until(last.end)));
        if self.earlier.first().is_some_and(|first| first.filter != *current) {
            self.earlier.insert(0, until(untested_from));
        }
    }

    /// Returns the messages that also pass if they match a second filter, and that filter.
    pub fn second_chance(&self) -> Option<(Range<u64>, Filter)> {
        let (from, it) = self.retest.as_ref()?;
        Some((*from..it.end, it.filter.clone()))
    }

    /// Returns the offset from which the current filter applies.
    pub fn current_from(&self) -> u64 {
        self.earlier.last().map_or(0, |last| last.end)
    }

    /// Returns the end of the messages from `from` on that were published while there was no filter.
    pub fn unfiltered_end(&self, from: u64) -> u64 {
        let unfiltered = self.earlier(from).take_while(|(_, it)| it.is_empty());
        unfiltered.last().map_or(from, |(end, _)| end)
    }

    /// Makes the current filter apply to every message.
    pub fn forget_earlier(&mut self) {
        self.earlier.clear();
    }

    /// Counts a test of the message at `offset`, if the current filter made it.
    pub fn count(&mut self, offset: u64, matches: bool) {
        if !self.has_matched && offset >= self.current_from() {
            self.has_matched = matches;
            self.excluded += u64::from(!matches);
        }
    }

    /// Returns the replaced filters that apply from `from` on, each with the offset at which it ends.
    pub fn earlier(&self, from: u64) -> impl Iterator<Item = (u64, &Filter)> {
        let live = self.earlier.iter().filter(move |one| one.end > from);
        live.map(|one| (one.end, &one.filter))
    }

    pub fn has_matched(&self) -> bool {
        self.has_matched
    }

    /// Returns the number of messages that the current filter has tested, or 0 if it has matched any.
    pub fn unmatched(&self) -> u64 {
        if self.has_matched { 0 } else { self.excluded }
    }
}

fn serialize<S: Serializer>(filter: &Filter, serializer: S) -> Result<S::Ok, S::Error> {
    filter.encode().serialize(serializer)
}

fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Filter, D::Error> {
    let bytes = Vec::<u8>::deserialize(deserializer)?;
    Filter::decode(&bytes, UnknownTags::Refuse).map_err(de::Error::custom)
}
