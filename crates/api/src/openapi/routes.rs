//! Describes the routes of the table in [`crate::routes`].

use millpond_protocol::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use serde_json::{Value, json};

use super::operation::Paths;
use super::{requests, settings};
use crate::json::request::{self, Selection, query};
use crate::json::*;

const SEARCH: &str = "The broker searches for about half a second, so a page may be short or empty although `next` is set.";
const JOB: &str = "The bulk action covers the offsets that exist when it starts. With `preview`, nothing starts, and the matches \
                   from `from` on are counted. A condition that is null or empty is refused.";
/// The fields of a bulk action that do not apply to dead letters.
const OF_MESSAGES: &[&str] = &["state", "at", "delay", "delay_ms", "running"];
const OVERVIEW: &str = "It covers all topics and subscriptions that the token may see. Of the matching subscriptions, the first 10,000 can be listed.";
const TASKS: &str = "It covers the queues of tasks whose topics the token may read or consume.";
/// The conditions that need a subscription.
const OF_SUBSCRIPTIONS: &[&str] =
    &["state", "reason", "code", "error", "error_contains", "error_shape"];

pub(super) fn describe(api: &mut Paths<'_>) {
    macro_rules! add {
        ($($tag:literal {$(
            $method:ident $path:literal $query:tt $(body)? => $handler:path,
            $id:literal: $summary:literal $(.$step:ident $(::<$type:ty>)? ($($argument:tt)*))+;
        )*})*) => {$(
            api.tag = $tag;
            $(api.add($id, stringify!($method), $path, $summary) $(.$step $(::<$type>)? ($($argument)*))+;)*
        )*};
    }
    crate::http_routes!(add);

    // This route needs no token, so the broker serves it before it consults the table.
    let document = json!({"application/json": {"schema": {"type": "object"}}});
    api.tag = "broker";
    api.add("openapi", "GET", "/openapi.json", "Get this document")
        .set("security", json!([]))
        .raw_response(200, "Success.", document);
}

fn idempotency_key(about: &str) -> Value {
    let schema = json!({"type": "string", "minLength": 1, "maxLength": IDEMPOTENCY_KEY_BYTES_MAX});
    json!({"name": "Idempotency-Key", "in": "header", "description": about, "schema": schema})
}
