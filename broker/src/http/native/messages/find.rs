//! Searches the stored messages of one topic or of all.

use bytes::Bytes;
use millpond_api::json::FoundPage;
use millpond_api::json::request::{Selection, query};
use millpond_protocol::call::{FindMessages, MessageQuery};

use crate::http::native::io::offload;
use crate::http::native::io::request::ApiRequest;
use crate::http::native::io::response::{Handled, ok};

pub(crate) async fn run(mut request: ApiRequest) -> Handled {
    let query::Find { topic, key, idempotency_key, from, id } = request.query()?;
    let mut query = MessageQuery::all();
    query.topic = topic;
    query.key = key.map(Bytes::from);
    query.idempotency_key = idempotency_key.map(Bytes::from);
    query.id = id;
    query.selection = request.query::<Selection>()?.try_into()?;
    let warnings = query.selection.filter.warnings();
    let limit = request.query::<query::Limit>()?.limit;
    let found = request.run(FindMessages { query, from, limit }).await?;
    let bytes = found.messages.iter().map(|one| one.message.len()).sum();
    let respond = || {
        let mut page = FoundPage::new(&found, warnings);
        for one in &mut page.messages {
            one.content.limit_escapes();
        }
        ok(&page)
    };
    offload::convert(bytes, respond).await
}
