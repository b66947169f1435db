//! Saved values in the requests that settle, and in the responses to takes.

use std::sync::Arc;

use millpond_api::json::request::{Fields, Outcome, Request, SaveField};
use millpond_protocol::call::SavedValue;
use millpond_protocol::{ErrorCode, WireError};
use serde::{Serialize, Serializer};

use crate::http::native::io::request::ApiRequest;
use crate::service::access::auth::Action;
use crate::service::consuming::take::reports::ReceiptReports;
use crate::service::consuming::take::saved_values::Saves;
use crate::service::consuming::take::{self as service, ItemResult, Settlement, Target};

/// Reads the values that a settlement saves. Only an extension has any.
pub(super) fn read(outcome: &Outcome, fields: &mut Fields) -> Result<Vec<SavedValue>, WireError> {
    match outcome {
        Outcome::Extend(_) => Ok(SaveField::read(fields)?.save),
        _ => Ok(Vec::new()),
    }
}

/// Settles leases of the subscription in the path, of which some save values. Cancel-safe.
pub(super) async fn settle(
    request: &ApiRequest,
    consumer: Option<String>,
    settlements: Vec<(String, Settlement)>,
    handler_reports: ReceiptReports,
    saves: Saves,
) -> Result<Vec<ItemResult>, WireError> {
    let target = Arc::new(request.target());
    (request.caller).authorize(Action::Consume, Some(&target.topic))?;
    let item = |(receipt, settlement)| Ok((Arc::<Target>::clone(&target), receipt, settlement));
    let all = service::Request {
        consumer,
        settlements: settlements.into_iter().map(item).collect(),
        handler_reports,
        saves,
        ..service::Request::default()
    };
    let response = service::exchange(&request.context, &request.caller, all).await?;
    // On this route, a path that names nothing fails the whole request.
    let is_of_path = |it: &WireError| {
        matches!(it.code, ErrorCode::UnknownTopic | ErrorCode::UnknownSubscription)
    };
    let results = response.settled.into_iter().map(|result| match result {
        Err(error) if is_of_path(&error) => Err(error),
        result => Ok(result),
    });
    results.collect()
}

/// The values of a taken job. Only a serializer with the formatter `VerbatimJson` writes them correctly.
pub(super) struct TakenValues<'a>(pub &'a [SavedValue]);

impl Serialize for TakenValues<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Item<'a> {
            name: &'a str,
            step: bool,
            #[serde(serialize_with = "verbatim")]
            value: &'a str,
        }
        serializer.collect_seq(self.0.iter().map(|saved| Item {
            name: &saved.name,
            step: saved.is_step,
            value: &saved.json,
        }))
    }
}

fn verbatim<S: Serializer>(json: &str, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(json.as_bytes())
}
