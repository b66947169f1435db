//! ReceiveMessage.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use millpond_protocol::coalesce::{COALESCE_KEY_HEADER, DEBOUNCE_MAX_HEADER};
use millpond_protocol::message::{IDEMPOTENCY_KEY_HEADER, SEND_ID_HEADER};
use millpond_protocol::{ErrorCode, MessageView, WireError};

use super::{Call, Outcome, SUBSCRIPTION};
use crate::http::sqs::error::{Kind, SqsError};
use crate::http::sqs::fifo;
use crate::http::sqs::message::{self, Attribute, Content, TRACE_ATTRIBUTE, TRACE_HEADER};
use crate::http::sqs::request::{BATCH_MAX, ReceiveMessage, in_range};
use crate::http::sqs::response::{Repeated, Writer};
use crate::http::sqs::settings::{VISIBILITY, WAIT};
use crate::http::sqs::text::as_sqs_text;
use crate::service::access::auth::Action;
use crate::service::admin::queues::QueueSettings;
use crate::service::consuming::take::{self, LeaseKind, Take, TakenMessage};

/// Marks a body that is the base64 of a native payload. It is returned even if the client did not ask for it.
const BASE64_MARKER: Attribute<'static> =
    Attribute { name: "millpond.encoding", data_type: "String", value: Content::Text("base64") };

/// The maximum size of a [`Selection`], which a long poll keeps without a permit.
const SELECTION_BYTES_MAX: usize = 8 << 10;

/// The attribute names and patterns that a client asked for.
struct Selection {
    system: Vec<String>,
    custom: Vec<String>,
}

impl Call<'_> {
    pub(super) async fn receive(&self, input: ReceiveMessage, out: &mut Writer) -> Outcome {
        let queue = self.queue(input.queue_url)?;
        let count =
            in_range("MaxNumberOfMessages", input.max_number_of_messages, 1..=BATCH_MAX as u32)?;
        let wait_s = in_range("WaitTimeSeconds", input.wait_time_seconds, WAIT.range)?;
        let visibility_s =
            in_range("VisibilityTimeout", input.visibility_timeout, VISIBILITY.range)?;
        let mut system = input.attribute_names.all("AttributeNames")?;
        system.extend(input.message_system_attribute_names.all("MessageSystemAttributeNames")?);
        let selection = Selection {
            system,
            custom: input.message_attribute_names.all("MessageAttributeNames")?,
        };
        let names = selection.system.iter().chain(&selection.custom);
        if names.map(String::len).sum::<usize>() > SELECTION_BYTES_MAX {
            return Err(SqsError::invalid(format!(
                "The attribute names must not exceed {SELECTION_BYTES_MAX} bytes in all."
            )));
        }
        self.permits.release_body();

        let QueueSettings { labels, is_ordered } = self.settings(Action::Consume, &queue).await?;
        let is_fifo = fifo::is_fifo(&queue, is_ordered);
        let take = Take {
            topic: queue,
            subscription: SUBSCRIPTION.to_owned(),
            count: count.unwrap_or(1),
            wait_ms: u64::from(wait_s.unwrap_or_else(|| WAIT.of(&labels))) * 1_000,
            lease_ms: Some(
                u64::from(visibility_s.unwrap_or_else(|| VISIBILITY.of(&labels))) * 1_000,
            ),
            kind: LeaseKind::Visibility,
            consumer: None,
            is_crowded: self.permits.is_crowded(),
            end_wait: self.permits.end_wait(),
        };
        let taken = match take::take(self.context, &self.caller, take).await {
            Err(error) if is_interruption(&error) => return Ok(()),
            taken => taken?,
        };
        self.permits.keep(taken.memory);
        let views =
            taken.messages.iter().map(|taken| Ok((taken, MessageView::split(&taken.message)?.0)));
        let views: Vec<_> = views
            .collect::<Result<_, millpond_protocol::message::MessageError>>()
            .map_err(|error| {
                SqsError::new(
                    Kind::Internal,
                    format!("A stored message cannot be decoded: {error}."),
                )
            })?;
        if !views.is_empty() {
            out.list(Repeated("Messages", "Message"), views, |out, (taken, view)| {
                out.object(|out| self.write_message(taken, &view, &selection, is_fifo, out));
            });
        }
        Ok(())
    }

    fn write_message(
        &self,
        taken: &TakenMessage,
        view: &MessageView<'_>,
        selection: &Selection,
        is_fifo: bool,
        out: &mut Writer,
    ) {
        let attributes = view
            .headers()
            .flatten()
            .filter(|(name, _)| {
                ![IDEMPOTENCY_KEY_HEADER, SEND_ID_HEADER, COALESCE_KEY_HEADER, DEBOUNCE_MAX_HEADER]
                    .contains(name)
            })
            .filter_map(|(name, value)| Attribute::from_header(name, value));
        let attributes = attributes.filter(|attribute| selection.has_custom(attribute.name));
        let mut attributes: BTreeMap<_, _> =
            attributes.map(|attribute| (attribute.name, attribute)).collect();
        let body = as_sqs_text(view.payload()).map(Cow::Borrowed).unwrap_or_else(|| {
            attributes.insert(BASE64_MARKER.name, BASE64_MARKER);
            STANDARD.encode(view.payload()).into()
        });
        out.text("MessageId", &taken.id.to_string());
        out.text("ReceiptHandle", &taken.receipt);
        out.text("MD5OfBody", &message::md5_of_body(&body));
        out.text("Body", &body);
        if !selection.system.is_empty() {
            let system = self.system_attributes(taken, view).into_iter();
            let of_fifo = is_fifo.then(|| fifo_attributes(taken, view));
            let system = system.chain(of_fifo.into_iter().flatten()).filter_map(|(name, value)| {
                Some((name, value.filter(|_| selection.has_system(name))?))
            });
            out.map(Repeated("Attributes", "Attribute"), "Name", system, |out, value| {
                out.string(&value)
            });
        }
        out.optional_text(
            "MD5OfMessageAttributes",
            message::md5_of_attributes(attributes.values().copied()),
        );
        out.map(
            Repeated("MessageAttributes", "MessageAttribute"),
            "Name",
            attributes,
            |out, attribute| {
                out.object(|out| {
                    out.text("DataType", attribute.data_type);
                    match attribute.value {
                        Content::Text(text) => out.text("StringValue", text),
                        Content::Binary(bytes) => out.text("BinaryValue", &STANDARD.encode(bytes)),
                    }
                });
            },
        );
    }

    fn system_attributes(
        &self,
        taken: &TakenMessage,
        view: &MessageView<'_>,
    ) -> [(&'static str, Option<String>); 7] {
        let text = |bytes| as_sqs_text(bytes).map(str::to_owned);
        let trace = view.headers().flatten().find(|header| header.0 == TRACE_HEADER);
        [
            ("SenderId", Some(self.account.to_owned())),
            ("SentTimestamp", Some((taken.published_at.0 / 1_000).to_string())),
            ("ApproximateReceiveCount", Some(taken.receives.to_string())),
            (
                "ApproximateFirstReceiveTimestamp",
                Some((taken.first_received_at.0 / 1_000).to_string()),
            ),
            ("MessageGroupId", text(view.key())),
            (TRACE_ATTRIBUTE, trace.and_then(|header| text(header.1))),
            ("DeadLetterQueueSourceArn", taken.source.as_ref().map(|source| self.arn(&source.0))),
        ]
    }
}

/// Returns whether a take has failed because this broker stopped or lost the lead. The receive then ends with no
/// messages, because some workers exit on an error. Messages that it may have leased return after their timeout.
fn is_interruption(error: &WireError) -> bool {
    use ErrorCode as Code;
    matches!(error.code, Code::Ambiguous | Code::Recovering | Code::Draining)
}

fn fifo_attributes(
    taken: &TakenMessage,
    view: &MessageView<'_>,
) -> [(&'static str, Option<String>); 2] {
    let id = match taken.source {
        // As in SQS, a dead letter has its message ID as its deduplication ID.
        Some(_) => Some(taken.id.to_string()),
        None => fifo::deduplication_id(view).and_then(as_sqs_text).map(str::to_owned),
    };
    [("MessageDeduplicationId", id), ("SequenceNumber", Some(fifo::sequence_number(taken.offset)))]
}

impl Selection {
    fn has_system(&self, name: &str) -> bool {
        self.system.iter().any(|wanted| wanted == name || matches!(wanted.as_str(), "All" | ".*"))
    }

    /// As in SQS, `bar.*` selects every name that starts with `bar`, even without a dot after it.
    fn has_custom(&self, name: &str) -> bool {
        self.custom.iter().any(|wanted| match wanted.strip_suffix(".*") {
            Some(prefix) => name.starts_with(prefix),
            None => wanted == name || matches!(wanted.as_str(), "All" | "*"),
        })
    }
}
