//! DeleteMessage, ChangeMessageVisibility, and their batches.

use super::{Call, Outcome, SUBSCRIPTION};
use crate::http::sqs::batch;
use crate::http::sqs::error::{Kind, SqsError};
use crate::http::sqs::request::{Batch, SettleMessage, in_range, required};
use crate::http::sqs::response::Writer;
use crate::http::sqs::settings::VISIBILITY;
use crate::http::sqs::text::excerpt;
use crate::service::access::auth::Action;
use crate::service::consuming::take::{self, NotSettled, Settlement};

/// A valid request to settle one message.
struct Entry {
    receipt: String,
    /// The new visibility timeout, or `None` to delete the message.
    hide_s: Option<u32>,
}

impl Call<'_> {
    pub(super) async fn delete_message(&self, mut input: SettleMessage) -> Outcome {
        let queue = self.queue(input.queue_url.take())?;
        self.settle(&queue, vec![Entry::delete(input)]).await?.into_iter().collect()
    }

    pub(super) async fn change_visibility(&self, mut input: SettleMessage) -> Outcome {
        let queue = self.queue(input.queue_url.take())?;
        input.visibility_timeout.ok_or_else(|| SqsError::missing("VisibilityTimeout"))?;
        self.settle(&queue, vec![Entry::hide(input)]).await?.into_iter().collect()
    }

    pub(super) async fn delete_message_batch(
        &self,
        input: Batch<SettleMessage>,
        out: &mut Writer,
    ) -> Outcome {
        let result_entry = "DeleteMessageBatchResultEntry";
        self.settle_batch("DeleteMessageBatch", result_entry, input, Entry::delete, out).await
    }

    pub(super) async fn change_visibility_batch(
        &self,
        input: Batch<SettleMessage>,
        out: &mut Writer,
    ) -> Outcome {
        let result_entry = "ChangeMessageVisibilityBatchResultEntry";
        self.settle_batch("ChangeMessageVisibilityBatch", result_entry, input, Entry::hide, out)
            .await
    }

    async fn settle_batch(
        &self,
        action: &'static str,
        result_entry: &'static str,
        input: Batch<SettleMessage>,
        to_entry: fn(SettleMessage) -> Result<Entry, SqsError>,
        out: &mut Writer,
    ) -> Outcome {
        let queue = self.queue(input.queue_url)?;
        let (ids, entries) = batch::split(action, input.entries, |entry| entry.id.take())?;
        let results = self.settle(&queue, entries.into_iter().map(to_entry).collect()).await?;
        batch::write(out, result_entry, &ids, &results, |(), _| {});
        Ok(())
    }

    /// Settles the valid entries in one request, and returns the outcome of every entry in order.
    async fn settle(
        &self,
        queue: &str,
        entries: Vec<Result<Entry, SqsError>>,
    ) -> Result<Vec<Outcome>, SqsError> {
        let valid: Vec<_> = entries.iter().flatten().map(Entry::to_settlement).collect();
        let mut outcomes = if valid.is_empty() {
            // A missing queue or scope still fails the whole request.
            self.settings(Action::Consume, queue).await.map(|_| Vec::new())?
        } else {
            take::settle(self.context, &self.caller, queue, SUBSCRIPTION, None, valid, Vec::new())
                .await?
        }
        .into_iter();
        let results = entries.into_iter().map(|entry| {
            let entry = entry?;
            let outcome =
                outcomes.next().expect("the service returns an outcome for each settlement");
            outcome.map_err(|reason| entry.refusal(&reason))
        });
        Ok(results.collect())
    }
}

impl Entry {
    fn delete(input: SettleMessage) -> Result<Self, SqsError> {
        Ok(Self { receipt: required("ReceiptHandle", input.receipt_handle)?, hide_s: None })
    }

    /// In a batch the timeout is optional, and some SDKs leave it out if it is zero.
    fn hide(input: SettleMessage) -> Result<Self, SqsError> {
        let seconds = in_range("VisibilityTimeout", input.visibility_timeout, VISIBILITY.range)?;
        Ok(Self { hide_s: seconds.or(Some(0)), ..Self::delete(input)? })
    }

    fn to_settlement(&self) -> (String, Settlement) {
        let hide = |seconds| Settlement::Hide { ms: u64::from(seconds) * 1_000 };
        (self.receipt.clone(), self.hide_s.map_or(Settlement::Delete, hide))
    }

    fn refusal(&self, reason: &NotSettled) -> SqsError {
        match reason {
            NotSettled::InvalidReceipt => {
                let text = format!(
                    "The input receipt handle \"{}\" is not a valid receipt handle.",
                    excerpt(&self.receipt)
                );
                SqsError::new(Kind::InvalidReceipt, text)
            }
            NotSettled::LeaseLost(_) => {
                let reason = match self.hide_s {
                    Some(_) => {
                        "Message does not exist or is not available for visibility timeout change."
                    }
                    None => "The receipt handle has expired.",
                };
                SqsError::invalid_value("ReceiptHandle", &self.receipt, reason)
            }
            NotSettled::TooLong => {
                let reason =
                    "Total VisibilityTimeout for the message is beyond the limit [43200 seconds]";
                SqsError::invalid_value(
                    "VisibilityTimeout",
                    &self.hide_s.unwrap_or(0).to_string(),
                    reason,
                )
            }
        }
    }
}
