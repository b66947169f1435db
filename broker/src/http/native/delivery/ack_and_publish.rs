//! Acknowledges a taken message and publishes others in one atomic step.

use millpond_api::json::request::{AckAndPublish, Fields, Request, Source};
use millpond_api::json::{AckedAndPublished, Named, PublishedOutput};
use millpond_protocol::ack_and_publish::AckAndPublishResult;
use millpond_protocol::group::Flattened;
use millpond_protocol::{ErrorCode, WireError};

use super::consume;
use super::groups::{self, TreeReader};
use crate::http::native::io::body::Verbatim;
use crate::http::native::io::offload;
use crate::http::native::io::request::ApiRequest;
use crate::http::native::io::response::{Handled, ok};
use crate::http::refusal::Refusal;
use crate::service::outcome_unknown;
use crate::service::publishing::ack_and_publish::{AckLease, ack_and_publish};
use crate::service::publishing::publish::count_refusal;

/// The maximum size of one message's entry in a response.
const RESULT_BYTES_MAX: usize = 56;

pub(crate) async fn run(mut request: ApiRequest) -> Handled {
    let (lease, flat) = offload::convert(request.body.len(), || read(&mut request)).await?;
    let (new, encoded) = groups::encode(&mut request, flat, RESULT_BYTES_MAX).await?;
    let (topic, subscription) = request.names();
    let result =
        ack_and_publish(&request.context, &request.caller, topic, subscription, lease, new)
            .await
            .inspect_err(|error| count_refusal(&request.context, error))?;
    match result {
        AckAndPublishResult::Done { runs, is_resent } => {
            let results = encoded.outputs.results(&runs).ok_or_else(outcome_unknown)?;
            let results = encoded.tops.iter().map(|index| results[*index]);
            let messages =
                results.map(|(offset, duplicate)| PublishedOutput { offset: offset.0, duplicate });
            ok(&AckedAndPublished { messages: messages.collect(), resent: is_resent })
        }
        AckAndPublishResult::LeaseLost { state, may_be_forgotten } => {
            let earlier = if may_be_forgotten {
                "; if you have sent it before, the earlier request may have succeeded"
            } else {
                ""
            };
            let text = format!(
                "the lease has ended and the message's state is {:?}, so this request published nothing{earlier}",
                state.name()
            );
            Err(WireError::new(ErrorCode::LeaseLost, text).into())
        }
    }
}

/// Reads the receipt with its result, and the messages with their topics and their parts.
fn read(request: &mut ApiRequest) -> Result<(AckLease, Flattened), Refusal> {
    let AckAndPublish { receipt, messages, result } =
        AckAndPublish::read_all(request.object_with(Verbatim::ResultAndOutputs)?)?;
    let mut reader = TreeReader::default();
    let output = |(index, item)| reader.read(Fields::of(item, Source::Item(index))?, 0);
    let outputs: Result<Vec<_>, WireError> = messages.into_iter().enumerate().map(output).collect();
    Ok((AckLease::Receipt(receipt, consume::result_report(result)), Flattened::new(outputs?)))
}
