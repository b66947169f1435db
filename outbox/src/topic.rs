//! Sends the rows of one topic.
//!
//! A key's next row is sent only when the previous one has its outcome, because the broker may refuse a message and
//! accept a later one. Messages that are still in flight when a round ends keep their receipts, and the topic gets no
//! new rows until all have their results. So a full topic holds up no round, and a row that it accepts late is deleted
//! without being sent again.

use std::collections::{HashMap, VecDeque};

use futures_util::FutureExt;
use millpond_client::{Client, Error, ErrorCode, Message, Producer, Receipt, SendReceipt};
use millpond_parse::duration;
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::limits::{
    IN_FLIGHT_OVERHEAD_BYTES, ONCE_TIMEOUT, PRESSURE_CHECK_INTERVAL, PRESSURE_REPORT_AFTER,
    PUBLISH_TIME_MAX, TOPIC_IN_FLIGHT_BYTES_TARGET, topic_wait,
};
use crate::row::{Outcome, RowId};

/// How long a relay runs.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Until it is stopped. It outlasts outages, and tries a waiting topic again and again.
    Continuous,
    /// Until no row is left that it can send.
    Once,
}

pub struct Topic {
    name: String,
    mode: Mode,
    producer: Option<Producer>,
    in_flight: VecDeque<InFlight>,
    /// The start of the last round that had rows for this topic.
    pub used_at: Instant,
    /// The reason that the topic is waiting.
    pub problem: Option<Error>,
    /// The number of attempts in a row that have failed.
    failures: u32,
    retry_at: Instant,
}

struct InFlight {
    row: RowId,
    receipt: Receipt,
    bytes: usize,
    /// The position in this round of the next row with the same key.
    successor: Option<usize>,
}

impl Topic {
    pub fn new(name: String, mode: Mode, now: Instant) -> Self {
        Self {
            name,
            mode,
            producer: None,
            in_flight: VecDeque::new(),
            used_at: now,
            problem: None,
            failures: 0,
            retry_at: now,
        }
    }

    /// Sends rows that were fetched at `fetched_at`, and returns the outcomes that arrive within the round's time.
    pub async fn send(
        &mut self,
        client: &Client,
        rows: Vec<(RowId, Message)>,
        fetched_at: Instant,
    ) -> Vec<(RowId, Outcome)> {
        self.used_at = fetched_at;
        let deadline = fetched_at + PUBLISH_TIME_MAX;
        let mut outcomes = Vec::with_capacity(rows.len());
        let result = match self.producer(client, deadline).await {
            Ok(producer) => tokio::select! {
                result = self.send_in_order(&producer, rows, fetched_at, &mut outcomes) => result,
                () = held_back(&producer) => Ok(()),
                () = sleep_until(deadline) => Ok(()),
            },
            Err(error) => Err(error),
        };
        if !outcomes.is_empty() {
            self.failures = 0;
        }
        match result {
            Err(error) => self.fail(error),
            Ok(()) if self.in_flight.is_empty() && !outcomes.is_empty() => self.recover(),
            // The broker gave no credit for even one message.
            Ok(()) if self.in_flight.is_empty() => self.fail(self.pressure().unwrap_or(TIMEOUT)),
            Ok(()) => {}
        }
        outcomes
    }

    /// Adds the outcomes that have arrived since their round ended.
    pub fn collect(&mut self, outcomes: &mut Vec<(RowId, Outcome)>) {
        if self.in_flight.is_empty() {
            return;
        }
        for mut sent in std::mem::take(&mut self.in_flight) {
            match unconstrained(&mut sent.receipt).now_or_never().map(outcome) {
                Some(Ok(outcome)) => outcomes.push((sent.row, outcome)),
                // One event fails many messages, and counts as one failure.
                Some(Err(_)) if self.producer.is_none() => {}
                Some(Err(error)) => self.fail(error),
                None => self.in_flight.push_back(sent),
            }
        }
        if self.in_flight.is_empty() && self.producer.is_some() {
            self.recover();
        } else if let Some(error) = self.pressure()
            && self.used_at.elapsed() >= PRESSURE_REPORT_AFTER
        {
            self.report(error);
        }
    }

    /// Returns true if a round that starts at `now` must leave this topic's rows alone.
    pub fn is_skipped(&self, now: Instant) -> bool {
        let is_given_up = self.mode == Mode::Once && self.failures > 0;
        !self.in_flight.is_empty() || is_given_up || (self.failures > 0 && now < self.retry_at)
    }

    /// Returns the memory that its messages in flight take.
    pub fn in_flight_bytes(&self) -> usize {
        self.in_flight.iter().map(|sent| sent.bytes).sum()
    }

    async fn producer(&mut self, client: &Client, deadline: Instant) -> Result<Producer, Error> {
        if let Some(producer) = &self.producer {
            return Ok(producer.clone());
        }
        let builder = match self.mode {
            Mode::Continuous => client.producer(&self.name),
            Mode::Once => client.producer(&self.name).send_timeout(ONCE_TIMEOUT),
        };
        let producer = timeout_at(deadline, Box::pin(builder.open()))
            .await
            .unwrap_or(Err(TIMEOUT))?;
        if let Ok(Ok(details)) =
            timeout_at(deadline, Box::pin(client.topic_details(&self.name))).await
        {
            log_window(&self.name, details.rules.idempotency_window_or_default_ms());
        }
        Ok(self.producer.insert(producer).clone())
    }

    /// Sends rows until all have their outcomes or the topic fails. Cancel-safe: each message that was accepted is in
    /// `outcomes` or in flight.
    async fn send_in_order(
        &mut self,
        producer: &Producer,
        rows: Vec<(RowId, Message)>,
        fetched_at: Instant,
        outcomes: &mut Vec<(RowId, Outcome)>,
    ) -> Result<(), Error> {
        let (mut ready, successors) = chains(rows.iter().map(|(_, message)| &message.key[..]));
        let mut rows: Vec<_> = rows.into_iter().map(Some).collect();
        let mut in_flight_bytes = self.in_flight_bytes();
        loop {
            while in_flight_bytes < TOPIC_IN_FLIGHT_BYTES_TARGET
                && let Some(position) = ready.pop_front()
            {
                // A process that was frozen gets here before its timers fire. Another relay may have these rows by now.
                let elapsed = fetched_at.elapsed();
                if elapsed >= PUBLISH_TIME_MAX {
                    return Ok(());
                }
                let (row, mut message) = rows[position].take().expect("a row is in one chain");
                message.delay_ms = message.delay_ms.saturating_sub(elapsed.as_millis() as u64);
                let bytes = message.encoded_bytes() + IN_FLIGHT_OVERHEAD_BYTES;
                let receipt = producer.enqueue(message).await?;
                in_flight_bytes += bytes;
                self.in_flight.push_back(InFlight {
                    row,
                    receipt,
                    bytes,
                    successor: successors[position],
                });
            }
            let Some(oldest) = self.in_flight.front_mut() else {
                return Ok(());
            };
            let result = (&mut oldest.receipt).await;
            let sent = self
                .in_flight
                .pop_front()
                .expect("its receipt was just awaited");
            in_flight_bytes -= sent.bytes;
            outcomes.push((sent.row, outcome(result)?));
            ready.extend(sent.successor);
        }
    }

    fn pressure(&self) -> Option<Error> {
        let pressure = self.producer.as_ref()?.pressure()?;
        Some(Error::Backpressure {
            reason: pressure.reason,
            retry_after: pressure.retry_after,
        })
    }

    fn fail(&mut self, error: Error) {
        self.producer = None;
        self.retry_at = Instant::now() + topic_wait(self.failures);
        self.failures = self.failures.saturating_add(1);
        self.report(error);
    }

    fn report(&mut self, error: Error) {
        if self
            .problem
            .as_ref()
            .is_none_or(|known| known.code() != error.code())
        {
            tracing::warn!(topic = self.name, %error, "the topic's rows have to wait");
        }
        self.problem = Some(error);
    }

    fn recover(&mut self) {
        self.failures = 0;
        if self.problem.take().is_some() {
            tracing::info!(topic = self.name, "the topic accepts rows again");
        }
    }
}

/// Links the rows of each key. Returns the rows that wait for no other, and each row's successor.
fn chains<'a>(keys: impl Iterator<Item = &'a [u8]>) -> (VecDeque<usize>, Vec<Option<usize>>) {
    let (mut first, mut successors, mut last) = (VecDeque::new(), Vec::new(), HashMap::new());
    for (position, key) in keys.enumerate() {
        successors.push(None);
        match (!key.is_empty())
            .then(|| last.insert(key, position))
            .flatten()
        {
            Some(previous) => successors[previous] = Some(position),
            None => first.push_back(position),
        }
    }
    (first, successors)
}

/// Returns a row's outcome, or the error if the row is not at fault and must stay.
fn outcome(result: Result<SendReceipt, Error>) -> Result<Outcome, Error> {
    match result {
        Ok(receipt) if receipt.duplicate => Ok(Outcome::Duplicate),
        Ok(_) => Ok(Outcome::Stored),
        Err(error) => match error.code() {
            // `InvalidPolicy` is for a delay that outlasts the topic's time to live.
            Some(ErrorCode::TooLarge | ErrorCode::ReservedHeader | ErrorCode::InvalidPolicy) => {
                Ok(Outcome::failed(error))
            }
            _ => Err(error),
        },
    }
}

/// Completes when the broker holds back a producer's messages for a reason that may last.
async fn held_back(producer: &Producer) {
    loop {
        sleep(PRESSURE_CHECK_INTERVAL).await;
        let pressure = producer.pressure();
        if pressure.is_some_and(|pressure| pressure.reason != ErrorCode::CommitQueue) {
            return;
        }
    }
}

fn log_window(topic: &str, window_ms: u64) {
    let advice = match window_ms < RECOMMENDED_WINDOW_MS {
        true => "; an idempotency window of 1d would prevent duplicates after a longer outage",
        false => "",
    };
    let idempotency_window = duration::format_exact(window_ms);
    tracing::info!(topic, idempotency_window, "publishing to the topic{advice}");
}

const RECOMMENDED_WINDOW_MS: u64 = 24 * 3_600_000;
const TIMEOUT: Error = Error::Timeout {
    what: "waiting for the broker",
};

#[cfg(test)]
mod tests {
    use millpond_client::WireError;

    use super::*;

    fn refusal(code: ErrorCode) -> Error {
        WireError::new(code, "refused").into()
    }

    #[test]
    fn a_row_waits_only_for_the_previous_row_of_its_key() {
        let keys = ["a", "", "b", "a", "", "a"];
        let (first, successors) = chains(keys.iter().map(|key| key.as_bytes()));
        assert_eq!(first, [0, 1, 2, 4]);
        assert_eq!(successors, [Some(3), None, None, Some(5), None, None]);
    }

    #[test]
    fn only_a_fault_of_the_row_fails_it() {
        for code in [ErrorCode::TooLarge, ErrorCode::InvalidPolicy] {
            assert_eq!(
                outcome(Err(refusal(code))),
                Ok(Outcome::failed(refusal(code)))
            );
        }
        for code in [
            ErrorCode::UnknownTopic,
            ErrorCode::Unauthorized,
            ErrorCode::BacklogLimit,
            ErrorCode::Ambiguous,
        ] {
            assert_eq!(outcome(Err(refusal(code))), Err(refusal(code)));
        }
    }

    #[test]
    fn a_failed_topic_is_tried_again_unless_the_relay_runs_once() {
        for (mode, is_skipped_later) in [(Mode::Continuous, false), (Mode::Once, true)] {
            let start = Instant::now();
            let mut topic = Topic::new("orders".to_owned(), mode, start);
            assert!(!topic.is_skipped(start));
            topic.fail(refusal(ErrorCode::UnknownTopic));
            assert!(topic.is_skipped(start));
            assert_eq!(
                topic.is_skipped(Instant::now() + topic_wait(0)),
                is_skipped_later
            );
        }
    }
}
