//! Carries a producer's messages across a broken stream, and reconciles them with the state that the broker then has.

use millpond_protocol::Sequence;
use millpond_protocol::control::ProducerOpened;

use super::super::batch::Accepted;
use super::{Pipeline, Totals};
use crate::completion::Wakeups;
use crate::error::Error;

impl Pipeline {
    /// Requeues the batches in flight after the stream has broken. The broker may or may not have stored them.
    pub fn lost(&mut self) {
        self.credit = None;
        self.used = Totals::default();
        self.recovering = false;
        self.hold_until = None;
        self.announced = None;
        for mut batch in std::mem::take(&mut self.sent) {
            batch.in_doubt = true;
            self.queue_resend(batch);
        }
        self.requeue();
    }

    /// Reconciles the queued batches with the broker's state after the producer has been reopened.
    ///
    /// # Errors
    /// `Fenced` if another producer has written with this ID in the meantime, `SequenceBroken`, or as
    /// [`record_loss`](Self::record_loss).
    pub fn reopened(
        &mut self,
        opened: &ProducerOpened,
        wakeups: &mut Wakeups,
    ) -> Result<(), Error> {
        let last = opened.last_sequence;
        // The broker has a sequence that this producer never sent, so another producer wrote it.
        if last > self.highest_sent {
            return Err(Error::Fenced);
        }
        // The broker forgets an idle producer but keeps its messages. It then gives out a later key in the same topic.
        let was_evicted = opened.topic == self.topic && opened.producer > self.producer;
        if last < self.accepted && !was_evicted {
            self.record_loss()?;
        }
        // If the broker lost its deduplication state, resending a batch in doubt could store it twice, so that batch
        // fails as ambiguous. Otherwise `last` decides: a batch up to it is stored, and is resent only to learn its
        // offsets.
        let forgotten = last < self.accepted || opened.producer != self.producer;
        self.topic = opened.topic;
        self.producer = opened.producer;
        for mut batch in std::mem::take(&mut self.waiting) {
            if batch.in_doubt && forgotten {
                self.fail_unsent(batch, wakeups);
                continue;
            }
            // Reopening fenced the previous epoch, so a batch that is not stored by now never will be.
            batch.in_doubt &= batch.first <= last;
            batch.stored = batch
                .in_doubt
                .then_some(Accepted { offset: None, duplicate: batch.first <= self.inherited });
            self.waiting.push_back(batch);
        }
        // Restart the chain where the broker is.
        self.tip = last;
        self.accepted = last;
        self.credit = Some(opened.credit);
        self.check_sequence_intact()
    }

    /// Records that the broker has lost messages that it had acknowledged.
    ///
    /// # Errors
    /// `SequenceExpired` if the application numbers the messages. After a later one, it could never resend them.
    pub fn record_loss(&mut self) -> Result<(), Error> {
        self.has_lost_messages = true;
        if self.numbered {
            return Err(Error::SequenceExpired);
        }
        Ok(())
    }

    /// Fails the closed batches up to `last`, because the broker has refused to reopen the producer.
    ///
    /// # Errors
    /// `SequenceBroken` if no later message may be sent.
    pub fn fail_up_to(
        &mut self,
        last: Sequence,
        error: &Error,
        wakeups: &mut Wakeups,
    ) -> Result<(), Error> {
        while (self.waiting.front()).is_some_and(|batch| batch.last <= last)
            && let Some(batch) = self.waiting.pop_front()
        {
            self.fail_unsent_with(batch, error.clone(), wakeups);
        }
        self.check_sequence_intact()
    }
}
