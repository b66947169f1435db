//! The encoding of a retry entry in a table. Messages that fail together differ only in the last fields.
//!
//! ```text
//! flags, one byte of 2 × the reason of its wait + whether it was settled, [settlement], [seconds waited as a misfit]
//! failures, deliveries, releases, redrives, delivery, session, [max attempts, initial backoff]
//! the number of earlier leases; for each, its delivery and session as differences from the last lease
//! the number of failures; for each: kind, code, consumer, error. A text is 0 if it repeats the previous failure's,
//!     and otherwise 1 and the text.
//! [record index, record number]
//! for each failure its time, then [first attempt], [due]: the first of these in full, each other as a difference
//! for each failure its duration
//! [outage failures]
//! ```

use millpond_protocol::limits::HISTORY_MAX;
use millpond_protocol::{LogIndex, SessionId, Timestamp};

use super::{EARLIER_MAX, Failure, OutageFailures, Overflow, Retry, Wait};
use crate::ids::RecordId;
use crate::state::topic::Overrides;
use crate::table::codec::{Decoder, Encoder, Row};

const SUSPECT: u8 = 1;
const LOST: u8 = 1 << 1;
const WAITS: u8 = 1 << 2;
const HAS_STARTED: u8 = 1 << 3;
const HAS_RECORD_ID: u8 = 1 << 4;
const HAS_OVERRIDES: u8 = 1 << 5;
const WAS_INTERRUPTED: u8 = 1 << 6;
const INHERITS_BACKOFF: u8 = 1 << 7;

/// The stored reasons by their numbers, among which that of an entry from before `Level::Failures` is 0.
const WAITS_BY_NUMBER: [Option<Wait>; 5] =
    [None, Some(Wait::Backoff), Some(Wait::Outage), Some(Wait::Released), Some(Wait::Postponed)];
const MISFIT_NUMBER: usize = 5;

impl Row for Retry {
    const PARTITION_ROWS: usize = 512;

    fn encode(&self, out: &mut Vec<u8>) {
        let flags = [
            (SUSPECT, self.suspect),
            (LOST, self.lost),
            (WAS_INTERRUPTED, self.was_interrupted),
            (INHERITS_BACKOFF, self.inherits_backoff),
            (WAITS, self.is_waiting),
            (HAS_STARTED, self.has_started),
            (HAS_RECORD_ID, self.has_record_id),
            (HAS_OVERRIDES, self.overrides().is_some()),
        ];
        out.push(flags.map(|(flag, is_set)| flag * u8::from(is_set)).iter().sum());
        let plain = WAITS_BY_NUMBER.iter().position(|it| *it == self.stored_wait);
        out.push(2 * plain.unwrap_or(MISFIT_NUMBER) as u8 + u8::from(self.settled.is_some()));
        if let Some(kind) = &self.settled {
            out.value(kind);
        }
        if let Some(Wait::Misfit { waited_s }) = self.stored_wait {
            out.number(waited_s);
        }
        for count in [self.failures, self.deliveries, self.releases, self.redrives(), self.delivery]
        {
            out.number(count);
        }
        out.number(self.session.0);
        if let Some(overrides) = self.overrides() {
            out.value(&overrides);
        }
        out.number(self.earlier().count() as u64);
        for (delivery, session) in self.earlier() {
            out.difference(delivery.into(), self.delivery.into());
            out.difference(session.0, self.session.0);
        }
        out.number(self.history().count() as u64);
        let mut consumer = "";
        let mut error = "";
        for failure in self.history() {
            out.value(&failure.kind);
            out.number(failure.code);
            out.text_after(&failure.consumer, consumer);
            out.text_after(&failure.error, error);
            consumer = &failure.consumer;
            error = &failure.error;
        }
        if let Some(record_id) = self.record_id() {
            out.fixed(record_id.index.0);
            out.number(record_id.record);
        }
        let times = self.history().map(|failure| failure.at);
        let mut base = None;
        for time in times.chain(self.first_attempt_at()).chain(self.due()) {
            match base.replace(time.0) {
                Some(before) => out.difference(time.0, before),
                None => out.fixed(time.0),
            }
        }
        self.history().for_each(|failure| out.number(failure.duration_ms));
        OutageFailures::encode_last(self.outage(), out);
    }

    fn decode(input: &mut Decoder<'_>) -> Option<Self> {
        let flags: u8 = input.value()?;
        let has = |flag| flags & flag != 0;
        let both: u8 = input.value()?;
        let settled = match both % 2 {
            1 => Some(input.value()?),
            _ => None,
        };
        let stored_wait = match usize::from(both / 2) {
            MISFIT_NUMBER => Some(Wait::Misfit { waited_s: input.number()? }),
            number => *WAITS_BY_NUMBER.get(number)?,
        };
        let failures = input.number()?;
        let deliveries = input.number()?;
        let releases = input.number()?;
        let redrives = input.number()?;
        let delivery = input.number()?;
        let session = input.number()?;
        let overrides: Option<Overrides> =
            if has(HAS_OVERRIDES) { Some(input.value()?) } else { None };
        let mut retry = Self {
            failures,
            deliveries,
            releases,
            delivery,
            session: SessionId(session),
            settled,
            stored_wait,
            suspect: has(SUSPECT),
            lost: has(LOST),
            was_interrupted: has(WAS_INTERRUPTED),
            inherits_backoff: has(INHERITS_BACKOFF),
            ..Self::redriven(redrives, overrides)
        };
        for _ in 0..input.number::<usize>().filter(|count| *count <= EARLIER_MAX)? {
            let earlier = input.difference(delivery.into())?.try_into().ok()?;
            retry.remember_lease(earlier, SessionId(input.difference(session)?));
        }
        for _ in 0..input.number::<usize>().filter(|count| *count <= HISTORY_MAX)? {
            let before = retry.last.as_ref();
            let failure = Failure {
                kind: input.value()?,
                code: input.number()?,
                consumer: input.text_after(before.map(|failure| &failure.consumer))?,
                error: input.text_after(before.map(|failure| &failure.error))?,
                at: Timestamp::default(),
                duration_ms: 0,
            };
            retry.remember(failure);
        }
        if has(HAS_RECORD_ID) {
            let index = LogIndex(input.fixed()?);
            let record = input.number()?;
            retry.set_record_id(Some(RecordId { index, record }));
        }
        let mut base = None;
        let mut time = |input: &mut Decoder<'_>| {
            base = match base {
                Some(before) => input.difference(before),
                None => input.fixed(),
            };
            base.map(Timestamp)
        };
        for failure in retry.history_mut() {
            failure.at = time(input)?;
        }
        if has(HAS_STARTED) {
            retry.set_first_attempt_at(Some(time(input)?));
        }
        if has(WAITS) {
            retry.set_due(Some(time(input)?));
        }
        for failure in retry.history_mut() {
            failure.duration_ms = input.number()?;
        }
        if let Some(summary) = OutageFailures::decode_last(input)? {
            retry.set_outage(summary);
        }
        Some(retry)
    }

    fn heap_bytes(&self) -> usize {
        let texts = self.history().map(Failure::heap_bytes);
        let overflow = self.overflow.as_ref().map_or(0, |overflow| {
            size_of::<Overflow>()
                + size_of_val(&*overflow.earlier)
                + size_of_val(&*overflow.failures)
                + 32
        });
        overflow + texts.sum::<usize>() + OutageFailures::heap_bytes(self.outage())
    }
}

impl Retry {
    fn history_mut(&mut self) -> impl Iterator<Item = &mut Failure> {
        let before = self.overflow.iter_mut().flat_map(|overflow| &mut overflow.failures);
        before.chain(&mut self.last)
    }
}
