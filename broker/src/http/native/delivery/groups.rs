//! Starts groups of jobs and lists their parts. It also reads the messages of an ack, which may start or join groups.

use millpond_api::json::request::{self, Fields, PartQuery, Request, Source, query};
use millpond_api::json::{self, PartPage, Time};
use millpond_protocol::call::ListParts;
use millpond_protocol::group::{After, Flattened, GroupMessage, GroupOutputs, too_deep};
use millpond_protocol::limits::{ACK_OUTPUT_BYTES_MAX, ACK_OUTPUTS_MAX, GROUP_DEPTH_MAX};
use millpond_protocol::{ErrorCode, WireError};

use super::publish;
use crate::http::native::io::body::Verbatim;
use crate::http::native::io::offload;
use crate::http::native::io::request::ApiRequest;
use crate::http::native::io::response::{Handled, ok, ok_text};
use crate::http::refusal::Refusal;
use crate::resources::memory::charged;
use crate::service::publishing::ack_and_publish::NewMessages;
use crate::service::publishing::publish::{count_refusal, refusal};
use crate::service::tasks::groups::start_group;

/// The memory for one message's role, apart from its texts: in the request, in its record and in the result.
const ROLE_BYTES: usize = 256;

pub(crate) async fn start(mut request: ApiRequest) -> Handled {
    let flat = offload::convert(request.body.len(), || read_group(&mut request)).await?;
    let (new, ..) = encode(&mut request, flat, 0).await?;
    let started = start_group(&request.context, &request.caller, new).await;
    let started = started.inspect_err(|error| count_refusal(&request.context, error))?;
    ok(&json::Published {
        offset: started.offset.0,
        duplicate: started.duplicate,
        published_at: started.published_at.map(Time),
        id: started.id,
    })
}

pub(crate) async fn parts(mut request: ApiRequest) -> Handled {
    let given: PartQuery = request.query()?;
    let mut call = ListParts::new(given.id);
    call.limit = request.query::<query::Limit>()?.limit;
    call.from = given.from;
    call.state = given.state;
    call.results = given.results;
    let page = request.run(call).await?;
    ok_text(PartPage::text(&page))
}

fn read_group(request: &mut ApiRequest) -> Result<Flattened, Refusal> {
    let fields = request.object_with(Verbatim::Group)?;
    let tree = TreeReader::default().read(fields, 0)?;
    if tree.after.is_none() {
        return Err(Refusal::malformed(
            "the field \"after\" is missing; a group starts with its follow-up",
        ));
    }
    Ok(Flattened::new([tree]))
}

/// Adds the request's trace context to its messages, and encodes them. Reserves `result_bytes` for each in the response.
/// Also returns what leads from their results back to the messages at the top level of the request.
pub(super) async fn encode(
    request: &mut ApiRequest,
    mut flat: Flattened,
    result_bytes: usize,
) -> Result<(NewMessages, GroupOutputs), WireError> {
    let bytes = flat.messages.len() * result_bytes + flat.role_count() * ROLE_BYTES;
    request.reserve_response(bytes).await?;
    let messages = flat.messages.iter_mut().map(|(_, message)| message);
    publish::add_trace(request, messages, ACK_OUTPUT_BYTES_MAX);
    let mut encoded = flat.encode()?;
    let new = NewMessages {
        topics: encoded.outputs.topics.clone(),
        messages: charged(encoded.outputs.messages.clone(), request.permits.clone()),
        roles: std::mem::take(&mut encoded.roles),
    };
    Ok((new, encoded))
}

/// Reads the messages of one request with their parts, within the limits on their number and their depth.
#[derive(Default)]
pub(super) struct TreeReader {
    count: u32,
}

impl TreeReader {
    /// Reads a message that has `depth` follow-ups above it.
    pub fn read(&mut self, mut fields: Fields, depth: usize) -> Result<GroupMessage, WireError> {
        self.count += 1;
        if self.count > ACK_OUTPUTS_MAX {
            let text = format!(
                "the request has more than {ACK_OUTPUTS_MAX} messages, counting follow-ups and parts; let a part add \
                 the others with its ack"
            );
            return Err(WireError::new(ErrorCode::TooLarge, text));
        }
        let given = request::Output::read(&mut fields)?;
        let message = publish::message(given.message, &fields)?;
        fields.finish()?;
        message.check().map_err(refusal)?;
        let mut tree = GroupMessage::new(given.topic, message);
        tree.subscription = given.subscription;
        tree.part_key = given.part_key;
        tree.join = given.join;
        tree.after = given.after.map(|it| self.after(it, depth)).transpose()?;
        Ok(tree)
    }

    fn after(&mut self, given: request::After, depth: usize) -> Result<After, WireError> {
        if depth >= GROUP_DEPTH_MAX {
            return Err(too_deep());
        }
        let mut after = After::new(Vec::new());
        after.timeout_ms = given.timeout_ms;
        after.partial = given.partial;
        for (index, item) in given.parts.enumerate() {
            let fields = Fields::of_unread(item, Source::Body)
                .map_err(|_| WireError::new(ErrorCode::Malformed, "a part must be a JSON object"));
            let part = fields.and_then(|fields| self.read(fields, depth + 1));
            after.parts.push(part.map_err(|mut error| {
                error.message = format!("after.parts[{index}]: {}", error.message);
                error
            })?);
        }
        Ok(after)
    }
}
