//! Sends the rows of one topic.
//!
//! Rows are sent together, in the order of their IDs. The producer numbers them, so the broker stores no row after one
//! that it has refused.
//!
//! A row is sent only while its round has it locked, because an operator may delete it afterwards. So a round ends by
//! withdrawing the messages that the client would resend. Messages that are on their way keep their receipts, and the
//! topic gets no new rows until all have their results. A late ack then deletes its row without another send.

use std::collections::VecDeque;

use futures_util::FutureExt;
use millpond_client::internal::{reopened_by_caller, withdraw};
use millpond_client::{
    Client, Error, ErrorClass, ErrorCode, Message, Producer, Receipt, SendReceipt,
};
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::limits::{
    IN_FLIGHT_OVERHEAD_BYTES, ONCE_TIMEOUT, PRESSURE_CHECK_INTERVAL, PRESSURE_REPORT_AFTER,
    PUBLISH_TIME_MAX, RESUME_TIME_MAX, ROUND_ROWS_MAX, TOPIC_IN_FLIGHT_BYTES_TARGET, topic_wait,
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
    has_logged_start: bool,
    in_flight: VecDeque<InFlight>,
    /// The maximum number of rows in flight. A refusal sets it to 1 and each ack adds 1, so that few rows are sent in
    /// vain to a topic that is nearly full or refuses many.
    window: usize,
    /// The start of the last round that had rows for this topic.
    pub used_at: Instant,
    /// The reason that the topic is waiting, once that has been reported.
    pub problem: Option<Error>,
    stall: Option<Stall>,
}

struct InFlight {
    row: RowId,
    receipt: Receipt,
    bytes: usize,
}

/// A period in which every attempt has failed.
#[derive(Copy, Clone)]
struct Stall {
    since: Instant,
    /// `None` if a relay that runs once will not try again.
    retry_at: Option<Instant>,
}

type Outcomes = Vec<(RowId, Outcome)>;

impl Topic {
    pub const fn new(name: String, mode: Mode, now: Instant) -> Self {
        Self {
            name,
            mode,
            producer: None,
            has_logged_start: false,
            in_flight: VecDeque::new(),
            window: ROUND_ROWS_MAX,
            used_at: now,
            problem: None,
            stall: None,
        }
    }

    /// Sends rows that were fetched at `fetched_at`, and returns the outcomes that arrive within the round's time.
    pub async fn send(
        &mut self,
        client: &Client,
        mut rows: Vec<(RowId, Message)>,
        fetched_at: Instant,
    ) -> Outcomes {
        self.used_at = fetched_at;
        let mut outcomes = Vec::with_capacity(rows.len());
        while !rows.is_empty() {
            if let Err(error) = self.attempt(client, &rows, &mut outcomes).await {
                self.fail(error);
            }
            // A refused row ends its producer. A new one goes on with the later rows, except those of the same key.
            let refused = match outcomes.last() {
                Some((last, Outcome::Failed(_))) => rows.iter().position(|(row, _)| row == last),
                _ => None,
            };
            let may_resume = !self.is_skipped(fetched_at) && fetched_at.elapsed() < RESUME_TIME_MAX;
            let Some(position) = refused.filter(|_| may_resume) else {
                break;
            };
            let key = rows[position].1.key.clone();
            rows.drain(..=position);
            rows.retain(|(_, message)| key.is_empty() || message.key != key);
        }
        // The broker gave no credit for even one message.
        if outcomes.is_empty() && !self.is_skipped(fetched_at) {
            self.fail(self.pressure().unwrap_or(TIMEOUT));
        }
        outcomes
    }

    /// Adds the outcomes that have arrived for the messages in flight.
    pub fn collect(&mut self, outcomes: &mut Outcomes) {
        for mut sent in std::mem::take(&mut self.in_flight) {
            match unconstrained(&mut sent.receipt).now_or_never() {
                Some(result) => outcomes.extend(self.settle(result).map(|it| (sent.row, it))),
                None => self.in_flight.push_back(sent),
            }
        }
        if self.stall.is_none() && self.problem.take().is_some() {
            tracing::info!(topic = self.name, "the topic accepts rows again");
        }
    }

    /// Returns true if a round that starts at `now` must leave this topic's rows alone.
    pub fn is_skipped(&self, now: Instant) -> bool {
        let is_waiting = |stall: Stall| stall.retry_at.is_none_or(|at| now < at);
        !self.in_flight.is_empty() || self.stall.is_some_and(is_waiting)
    }

    /// Returns true if its last attempt failed.
    pub const fn is_stalled(&self) -> bool {
        self.stall.is_some()
    }

    /// Returns true if a later round has results to collect or an attempt to repeat.
    pub fn is_unfinished(&self) -> bool {
        !self.in_flight.is_empty() || self.stall.is_some_and(|stall| stall.retry_at.is_some())
    }

    /// Returns the memory that its messages in flight take.
    pub fn in_flight_bytes(&self) -> usize {
        self.in_flight.iter().map(|sent| sent.bytes).sum()
    }

    /// Sends rows until all are stored, one is not, or the round's time is over. Fails if there is no usable producer.
    async fn attempt(
        &mut self,
        client: &Client,
        rows: &[(RowId, Message)],
        outcomes: &mut Outcomes,
    ) -> Result<(), Error> {
        let deadline = self.used_at + PUBLISH_TIME_MAX;
        let mut producer = self.producer(client, deadline).await?;
        let watched = producer.clone();
        let result = tokio::select! {
            result = self.send_in_order(&mut producer, rows, outcomes) => result,
            () = held_back(&watched) => Ok(()),
            () = sleep_until(deadline) => Ok(()),
        };
        withdraw(&producer);
        // The receipts have the errors.
        let _ = timeout_at(deadline, producer.flush()).await;
        self.collect(outcomes);
        result.inspect_err(|_| self.producer = None)
    }

    async fn producer(&mut self, client: &Client, deadline: Instant) -> Result<Producer, Error> {
        if let Some(producer) = &self.producer {
            return Ok(producer.clone());
        }
        let builder = reopened_by_caller(client.producer(&self.name)).first_sequence(1);
        let builder = match self.mode {
            Mode::Continuous => builder,
            Mode::Once => builder.send_timeout(ONCE_TIMEOUT),
        };
        let producer =
            timeout_at(deadline, Box::pin(builder.open())).await.unwrap_or(Err(TIMEOUT))?;
        if !std::mem::replace(&mut self.has_logged_start, true) {
            tracing::info!(topic = self.name, "publishing to the topic");
        }
        Ok(self.producer.insert(producer).clone())
    }

    /// Sends rows until all are stored or one is not. Cancel-safe: each message that was accepted is settled or in
    /// flight.
    async fn send_in_order(
        &mut self,
        producer: &mut Producer,
        rows: &[(RowId, Message)],
        outcomes: &mut Outcomes,
    ) -> Result<(), Error> {
        let mut next = 0;
        let mut in_flight_bytes = 0;
        loop {
            while in_flight_bytes < TOPIC_IN_FLIGHT_BYTES_TARGET
                && self.in_flight.len() < self.window
                && let Some((row, message)) = rows.get(next)
            {
                // A process that was frozen gets here before its timers fire. Another relay may have these rows by now.
                let elapsed = self.used_at.elapsed();
                if elapsed >= PUBLISH_TIME_MAX {
                    return Ok(());
                }
                let mut message = message.clone();
                message.delay_ms = message.delay_ms.saturating_sub(elapsed.as_millis() as u64);
                let bytes = message.encoded_bytes() + IN_FLIGHT_OVERHEAD_BYTES;
                let receipt = match producer.enqueue(message).await {
                    Ok(receipt) => receipt,
                    Err(error) if self.in_flight.is_empty() => return Err(error),
                    // An earlier message has ended the producer, and its receipt has the reason.
                    Err(_) => break,
                };
                next += 1;
                in_flight_bytes += bytes;
                self.in_flight.push_back(InFlight { row: row.clone(), receipt, bytes });
            }
            let Some(oldest) = self.in_flight.front_mut() else {
                return Ok(());
            };
            let result = (&mut oldest.receipt).await;
            let sent = self.in_flight.pop_front().expect("its receipt was just awaited");
            in_flight_bytes -= sent.bytes;
            let is_stored = result.is_ok();
            outcomes.extend(self.settle(result).map(|outcome| (sent.row, outcome)));
            if !is_stored {
                return Ok(());
            }
        }
    }

    /// Returns the outcome of a row, or `None` if the row is not at fault and must stay.
    fn settle(&mut self, result: Result<SendReceipt, Error>) -> Option<Outcome> {
        match result {
            Ok(receipt) => {
                self.stall = None;
                self.window = ROUND_ROWS_MAX.min(self.window + 1);
                Some(if receipt.duplicate { Outcome::Duplicate } else { Outcome::Stored })
            }
            Err(error) if is_fault_of_row(&error) => {
                self.stall = None;
                self.window = 1;
                self.producer = None;
                Some(Outcome::failed(error))
            }
            // The message was withdrawn, or an earlier one has ended its producer.
            Err(error) if error == Error::Closed || self.producer.is_none() => None,
            Err(error) => {
                self.fail(error);
                None
            }
        }
    }

    fn pressure(&self) -> Option<Error> {
        let pressure = self.producer.as_ref()?.pressure()?;
        Some(Error::Backpressure { reason: pressure.reason, retry_after: pressure.retry_after })
    }

    /// Makes the topic wait. An error that may pass by itself is reported only if it lasts.
    fn fail(&mut self, error: Error) {
        match error.class() {
            ErrorClass::Backpressure => self.window = 1,
            _ => self.producer = None,
        }
        let now = Instant::now();
        let since = self.stall.map_or(now, |stall| stall.since);
        let stalled = now - since;
        let may_pass = error.is_retriable() || error == Error::Ambiguous;
        let retries = self.mode == Mode::Continuous || (may_pass && stalled < ONCE_TIMEOUT);
        let retry_at = retries.then(|| now + topic_wait(stalled));
        self.stall = Some(Stall { since, retry_at });
        if may_pass && stalled < PRESSURE_REPORT_AFTER {
            return;
        }
        if (self.problem.as_ref()).is_none_or(|known| known.code() != error.code()) {
            tracing::warn!(topic = self.name, %error, "the topic's rows have to wait");
        }
        self.problem = Some(error);
    }
}

fn is_fault_of_row(error: &Error) -> bool {
    // `InvalidPolicy` is for a delay that outlasts the topic's time to live.
    matches!(
        error.code(),
        Some(ErrorCode::TooLarge | ErrorCode::ReservedHeader | ErrorCode::InvalidPolicy)
    )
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

const TIMEOUT: Error = Error::Timeout { what: "waiting for the broker" };

#[cfg(test)]
mod tests {
    use millpond_client::WireError;

    use super::*;

    fn refusal(code: ErrorCode) -> Error {
        WireError::new(code, "refused").into()
    }

    fn topic(mode: Mode) -> Topic {
        Topic::new("orders".to_owned(), mode, Instant::now())
    }

    #[test]
    fn only_a_fault_of_the_row_fails_it() {
        for (code, fails) in [
            (ErrorCode::TooLarge, true),
            (ErrorCode::InvalidPolicy, true),
            (ErrorCode::UnknownTopic, false),
            (ErrorCode::Unauthorized, false),
            (ErrorCode::BacklogLimit, false),
            (ErrorCode::Ambiguous, false),
        ] {
            let outcome = topic(Mode::Continuous).settle(Err(refusal(code)));
            assert_eq!(outcome, fails.then(|| Outcome::failed(refusal(code))));
        }
    }

    #[test]
    fn a_relay_that_runs_once_tries_a_topic_again_only_if_its_error_may_pass() {
        for (mode, code, is_retried) in [
            (Mode::Continuous, ErrorCode::UnknownTopic, true),
            (Mode::Once, ErrorCode::UnknownTopic, false),
            (Mode::Once, ErrorCode::BacklogLimit, true),
        ] {
            let mut topic = topic(mode);
            assert!(!topic.is_skipped(topic.used_at));
            topic.fail(refusal(code));
            assert!(topic.is_skipped(topic.used_at));
            assert_eq!(topic.is_skipped(Instant::now() + ONCE_TIMEOUT), !is_retried);
            assert_eq!(topic.is_unfinished(), is_retried);
        }
    }
}
