//! The results and stack traces of a subscription's messages.
//!
//! Each names the time of its ending or failure, and is shown only with that. So nothing has to be removed when a message
//! runs again.

use std::ops::Range;

use millpond_protocol::Timestamp;

use crate::limits::{FAILURES_KEPT_MAX, STACKS_BYTES_MAX};
use crate::table::codec::{Decoder, Encoder};
use crate::table::{Owner, Row, Store, Table, TableId};

#[derive(Debug)]
pub struct Reports {
    /// These two last as long as the rest of a message's history.
    pub(super) results: Table<u64, JobResult>,
    pub(super) stacks: Table<u64, Stacks>,
    /// The stack of the failure that made a dead letter. It lasts as long as that, with or without a history.
    pub(super) fatal_stacks: Table<u64, Stacks>,
}

/// The result that came with an ack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobResult {
    /// JSON, or the reason why there is none.
    pub value: Result<Box<str>, Box<str>>,
    /// The time of the ack.
    pub at: Timestamp,
    /// `None` if the lease had ended before the ack.
    pub duration_ms: Option<u64>,
}

/// A message's different stack traces, each with the times of its failures. The one that came last is at the end.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stacks(pub Vec<(Box<str>, Vec<Timestamp>)>);

impl Reports {
    /// Creates the owner's tables 44 to 46.
    pub fn new(owner: Owner, store: &Store) -> Self {
        Self {
            results: Table::new(TableId(owner, 44), store),
            stacks: Table::new(TableId(owner, 45), store),
            fatal_stacks: Table::new(TableId(owner, 46), store),
        }
    }

    pub fn set_result(&mut self, offset: u64, result: JobResult) {
        self.results.insert(offset, result);
    }

    pub fn add_stack(&mut self, offset: u64, text: &str, at: Timestamp) {
        let mut stacks = self.stacks.get(offset).unwrap_or_default().into_owned();
        stacks.add(text, at);
        self.stacks.insert(offset, stacks);
    }

    pub fn set_fatal_stack(&mut self, offset: u64, text: &str, at: Timestamp) {
        self.fatal_stacks.insert(offset, Stacks(vec![(text.into(), vec![at])]));
    }

    pub fn drop_fatal_stack(&mut self, offset: u64) {
        self.fatal_stacks.remove(offset);
    }

    /// Drops the rows that are part of these messages' history. Returns their number.
    pub(super) fn drop_history(&mut self, offsets: Range<u64>) -> u64 {
        self.results.remove_range(offsets.clone()) + self.stacks.remove_range(offsets)
    }

    pub(super) fn clear_history(&mut self) {
        self.results.clear();
        self.stacks.clear();
    }

    pub fn has_history(&self) -> bool {
        !self.results.is_empty() || !self.stacks.is_empty()
    }

    /// Returns the result of the ack that finished a message at this time.
    pub fn result(&self, offset: u64, acked_at: Timestamp) -> Option<JobResult> {
        let result = self.results.get(offset).filter(|it| it.at == acked_at);
        result.map(|result| result.into_owned())
    }

    pub fn stacks(&self, offset: u64) -> Stacks {
        self.stacks.get(offset).unwrap_or_default().into_owned()
    }

    pub fn fatal_stack(&self, offset: u64) -> Stacks {
        self.fatal_stacks.get(offset).unwrap_or_default().into_owned()
    }

    /// Estimates the space of the results, and that of all stacks. It must not decide a result of `apply`.
    pub fn bytes(&self) -> (u64, u64) {
        (self.results.bytes(), self.stacks.bytes() + self.fatal_stacks.bytes())
    }
}

impl Stacks {
    /// Adds a failure, and drops the oldest stacks and times that no longer fit.
    pub fn add(&mut self, text: &str, at: Timestamp) {
        let known = self.0.iter().position(|(other, _)| **other == *text);
        let (text, mut times) =
            known.map_or_else(|| (text.into(), Vec::new()), |nth| self.0.remove(nth));
        times.extend((!times.contains(&at)).then_some(at));
        times.drain(..times.len().saturating_sub(FAILURES_KEPT_MAX));
        self.0.push((text, times));
        while self.0.len() > FAILURES_KEPT_MAX
            || (self.0.len() > 1 && self.text_bytes() > STACKS_BYTES_MAX)
        {
            self.0.remove(0);
        }
    }

    fn text_bytes(&self) -> usize {
        self.0.iter().map(|(text, _)| text.len()).sum()
    }
}

/// Whether it is an error; the text; the time; the duration.
impl Row for JobResult {
    const PARTITION_ROWS: usize = 1_024;
    const MAY_BE_LARGE: bool = true;

    fn encode(&self, out: &mut Vec<u8>) {
        let (Ok(text) | Err(text)) = &self.value;
        out.number(self.value.is_err());
        out.text(text);
        out.fixed(self.at.0);
        out.value(&self.duration_ms);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let value = match (input.value()?, input.text()?.into()) {
            (true, text) => Err(text),
            (false, json) => Ok(json),
        };
        Some(Self { value, at: Timestamp(input.fixed()?), duration_ms: input.value()? })
    }

    fn heap_bytes(&self) -> usize {
        let (Ok(text) | Err(text)) = &self.value;
        text.len()
    }
}

/// The number of stacks; their texts; the times of each. Neighbors that fail alike share all but the times in a page.
impl Row for Stacks {
    const PARTITION_ROWS: usize = 512;
    const MAY_BE_LARGE: bool = true;

    fn encode(&self, out: &mut Vec<u8>) {
        out.number(self.0.len() as u64);
        self.0.iter().for_each(|(text, _)| out.text(text));
        self.0.iter().for_each(|(_, times)| out.value(times));
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let count = input.number::<usize>().filter(|count| *count <= FAILURES_KEPT_MAX)?;
        let texts: Vec<_> = (0..count).map(|_| input.text()).collect::<Option<_>>()?;
        let stacks = texts.into_iter().map(|text| Some((text.into(), input.value()?)));
        stacks.collect::<Option<_>>().map(Self)
    }

    fn heap_bytes(&self) -> usize {
        let times = self.0.iter().map(|(_, times)| size_of_val(&**times));
        size_of_val(&*self.0) + self.text_bytes() + times.sum::<usize>()
    }
}
