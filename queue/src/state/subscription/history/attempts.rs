//! The counts and the failures that a finished message keeps from its retry entry.

use millpond_protocol::Timestamp;

use crate::limits::FAILURES_KEPT_MAX;
use crate::state::subscription::redelivery::{Failure, OutageFailures, Retry};
use crate::table::Row;
use crate::table::codec::{Decoder, Encoder};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Attempts {
    /// When the last retry entry was dropped. The three counts are from that entry.
    pub at: Timestamp,
    pub failures: u32,
    pub deliveries: u32,
    pub redrives: u32,
    /// The latest failures of all its retry entries, oldest first.
    pub history: Vec<Failure>,
    /// Those of the last entry.
    pub outage: Option<Box<OutageFailures>>,
}

impl Attempts {
    /// Returns the attempts of a retry entry that is dropped at `at`, unless they would add nothing to an outcome.
    pub fn of(retry: &Retry, at: Timestamp) -> Option<Self> {
        let history: Vec<_> = retry.history().cloned().collect();
        let is_plain = history.is_empty() && retry.deliveries <= 1 && retry.redrives() == 0;
        (!is_plain || retry.outage().is_some()).then(|| Self {
            at,
            failures: retry.failures,
            deliveries: retry.deliveries,
            redrives: retry.redrives(),
            history,
            outage: retry.outage().cloned().map(Box::new),
        })
    }

    /// Puts the failures of an older entry before its own, as far as they fit.
    pub fn prepend(&mut self, older: Self) {
        let surplus = (older.history.len() + self.history.len()).saturating_sub(FAILURES_KEPT_MAX);
        let older = older.history.into_iter().skip(surplus);
        self.history = older.chain(self.history.drain(..)).collect();
    }
}

/// The counts; the number of failures; for each its kind, code, consumer and error; the time; for each failure its time as
/// a difference from that, and its duration; any outage failures. Messages that fail together differ only in the last fields.
impl Row for Attempts {
    const PARTITION_ROWS: usize = 512;

    fn encode(&self, out: &mut Vec<u8>) {
        out.value(&(self.failures, self.deliveries, self.redrives));
        out.number(self.history.len() as u64);
        let mut consumer = "";
        let mut error = "";
        for failure in &self.history {
            out.value(&(failure.kind, failure.code));
            out.text_after(&failure.consumer, consumer);
            out.text_after(&failure.error, error);
            consumer = &failure.consumer;
            error = &failure.error;
        }
        out.fixed(self.at.0);
        for failure in &self.history {
            out.difference(failure.at.0, self.at.0);
            out.number(failure.duration_ms);
        }
        OutageFailures::encode_last(self.outage.as_deref(), out);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let (failures, deliveries, redrives) = input.value()?;
        let count = input.number::<usize>();
        let count = count.filter(|count| *count <= FAILURES_KEPT_MAX)?;
        let mut history: Vec<Failure> = Vec::with_capacity(count);
        for _ in 0..count {
            let (kind, code) = input.value()?;
            let before = history.last();
            let failure = Failure {
                kind,
                code,
                consumer: input.text_after(before.map(|failure| &failure.consumer))?,
                error: input.text_after(before.map(|failure| &failure.error))?,
                at: Timestamp::default(),
                duration_ms: 0,
            };
            history.push(failure);
        }
        let at = input.fixed()?;
        for failure in &mut history {
            failure.at = Timestamp(input.difference(at)?);
            failure.duration_ms = input.number()?;
        }
        Some(Self {
            at: Timestamp(at),
            failures,
            deliveries,
            redrives,
            history,
            outage: OutageFailures::decode_last(input)?,
        })
    }

    fn heap_bytes(&self) -> usize {
        let texts = self.history.iter().map(Failure::heap_bytes);
        size_of_val(&*self.history)
            + texts.sum::<usize>()
            + OutageFailures::heap_bytes(self.outage.as_deref())
    }
}
