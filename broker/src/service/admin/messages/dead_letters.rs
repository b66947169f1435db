//! Lists, searches and groups dead letters, and edits the copy of one. The shard selects the offsets.

use millpond_protocol::call::{
    DeadLetterDetails, DeadLetterGroup, DeadLetterGroups, DeadLettersFound, DeadLettersWithIds,
    FindDeadLetters, FindDeadLettersWithIds, GroupCounter, GroupDeadLetterShapes, GroupDeadLetters,
    ResendDeadLetter, Selection, compared_error,
};
use millpond_protocol::control::DeadLetterView;
use millpond_protocol::limits::PAGE_ROWS_MAX;
use millpond_protocol::message::is_broker_header;
use millpond_protocol::{ErrorCode, Message, MessageView, Offset, Sequence, WireError};
use millpond_queue::{CandidateRow, Collection, DeadPage, Search};

use super::identity::ids_of;
use super::scan::{Scan, search_from};
use crate::service::Context;
use crate::service::access::auth::Caller;
use crate::service::admin::command::{ListDeadLetters, Page, StoreCopy, Typed};
use crate::service::admin::tasks::{Handler, Prepare};
use crate::service::admin::{PAGE_BYTES, Prepared, outage_bytes, query};
use crate::service::consuming::body_reader::BodyReader;
use crate::service::consuming::dead_letter;
use crate::service::publishing::publish;
use crate::shard::admin::properties::properties;
use crate::shard::admin::{dead_letters, messages};

properties! {
    ListDeadLetters(c) => dead_letter_listing(c.at.topic.as_str(), c.at.subscription.as_str());
    FindDeadLetters(c) => dead_letter_listing(&c.topic, &c.subscription);
    FindDeadLettersWithIds(c) => c.of.properties();
    GroupDeadLetters(c) => dead_letter_listing(&c.topic, &c.subscription);
    GroupDeadLetterShapes(c) => dead_letter_listing(&c.of.topic, &c.of.subscription);
    // The new contents are left out: they are the user's data.
    ResendDeadLetter(c) => action("dead_letters.resend", &[&c.topic, &c.subscription], DeadLetters(Admin, &c.topic, &c.subscription))
        .with(json!({"offset": c.offset, "target": c.target})).reads_log().previews();
}

impl Handler for ListDeadLetters {
    /// Reads a page of dead letters with their bodies and histories. It ends early if they do not all fit.
    async fn run(self, context: &Context, _: &Caller) -> Result<Page<DeadLetterView>, WireError> {
        let page = query(context, move |queue, _| dead_letters::page(queue, &self));
        let DeadPage { letters, mut next, mut more } = page.await?;
        let bodies = &context.bodies;
        let mut views = Vec::new();
        let mut bytes = 0;
        let mut reader = BodyReader::new(bodies);
        let mut failures = dead_letter::FailureReader::new(bodies);
        for (nth, (offset, letter)) in letters.iter().enumerate() {
            if bytes >= PAGE_BYTES {
                next = *offset;
                more = true;
                break;
            }
            let following = letters[nth + 1..].iter().map(|(_, it)| it.body);
            let body = reader.read(letter.body, following).await.unwrap_or_default();
            let following = |ahead: usize| Some(&letters.get(nth + 1 + ahead)?.1);
            let failure = failures.read(letter, following).await;
            let view = dead_letter::view(*offset, letter, failure, body.as_ref());
            bytes += dead_letter::view_bytes(&view);
            if bytes > PAGE_BYTES && !views.is_empty() {
                next = *offset;
                more = true;
                break;
            }
            views.push(view);
        }
        Ok(Page { items: views, next, more })
    }
}

impl Handler for FindDeadLetters {
    async fn run(self, context: &Context, caller: &Caller) -> Result<DeadLettersFound, WireError> {
        let with_ids = FindDeadLettersWithIds::from(self);
        Ok(with_ids.run(context, caller).await?.found)
    }
}

/// The length of an ID as text.
const ID_BYTES: usize = 36;

impl Handler for FindDeadLettersWithIds {
    async fn run(self, context: &Context, _: &Caller) -> Result<DeadLettersWithIds, WireError> {
        let call = self.of;
        let lowest = if self.newest_first { Offset(0) } else { call.from };
        let mut search =
            search_dead(context, call.topic, call.subscription, call.selection, lowest).await?;
        let limit = call.limit.clamp(1, PAGE_ROWS_MAX) as usize;
        let mut scan = if self.newest_first {
            search.offsets.end = search.offsets.end.min(call.from.0.saturating_add(1));
            Scan::new(context, search, limit).newest_first()
        } else {
            Scan::new(context, search, limit)
        };
        let mut page = DeadLettersWithIds::default();
        let mut bytes = 0;
        let mut bodies = Vec::new();
        while bodies.len() < limit
            && let Some(candidate) = scan.next_match().await?
        {
            let CandidateRow::Dead(letter) = &candidate.row else {
                continue;
            };
            let failure = scan.failure(letter).await;
            let errors = dead_letter::attempt_errors(letter, &failure);
            let body = scan.body(&candidate).await?;
            let outage = letter.outage_failures();
            bytes += outage_bytes(outage.as_ref());
            let letter = dead_letter::view(candidate.offset, letter, failure, body.as_ref());
            bytes += dead_letter::view_bytes(&letter) + ID_BYTES;
            bytes += errors.iter().map(String::len).sum::<usize>();
            if bytes > PAGE_BYTES && !bodies.is_empty() {
                page.found.next = Some(candidate.offset);
                break;
            }
            let details = DeadLetterDetails { letter, errors };
            page.found.letters.push(details);
            page.outage_failures.push(outage);
            bodies.push(candidate.body);
        }
        page.found.next = page.found.next.or_else(|| scan.remainder());
        page.ids = ids_of(context, bodies).await?.collect();
        Ok(page)
    }
}

impl Handler for GroupDeadLetters {
    async fn run(self, context: &Context, _: &Caller) -> Result<DeadLetterGroups, WireError> {
        group(context, self, GroupCounter::default()).await
    }
}

impl Handler for GroupDeadLetterShapes {
    async fn run(self, context: &Context, _: &Caller) -> Result<DeadLetterGroups, WireError> {
        group(context, self.of, GroupCounter::by_shape()).await
    }
}

async fn group(
    context: &Context,
    call: GroupDeadLetters,
    mut counter: GroupCounter,
) -> Result<DeadLetterGroups, WireError> {
    let search = search_dead(context, call.topic, call.subscription, call.selection, call.from);
    let mut scan = Scan::new(context, search.await?, usize::MAX);
    while let Some(candidate) = scan.next_match().await? {
        let CandidateRow::Dead(letter) = &candidate.row else {
            continue;
        };
        let (code, error) = scan.last_error(letter).await;
        let mut group = DeadLetterGroup::default();
        group.reason = Some(letter.reason);
        group.code = Some(code);
        group.error = Some(compared_error(&error).to_owned());
        group.count = 1;
        group.first_offset = candidate.offset;
        group.first_dead_at = letter.dead_at;
        group.last_dead_at = letter.dead_at;
        counter.add(group);
    }
    Ok(DeadLetterGroups { groups: counter.finish(), next: scan.remainder() })
}

impl Prepare for ResendDeadLetter {
    async fn prepare(
        self,
        context: &Context,
        caller: &Caller,
        is_preview: bool,
    ) -> Result<Prepared, WireError> {
        let store = edited_copy(context, self).await?.into_command();
        if is_preview {
            return Ok((store.previewed(), None));
        }
        caller.charge_publish(1)?;
        Ok((store, None))
    }
}

/// Reads a dead letter's message and replaces parts of it. Like a redriven message, the copy keeps its own limit of
/// attempts and backoff, but neither its delay nor its own time to live.
async fn edited_copy(context: &Context, call: ResendDeadLetter) -> Result<StoreCopy, WireError> {
    let ResendDeadLetter { topic, subscription, offset, replacement, target } = call;
    replacement.check()?;
    let mut search = search_dead(context, topic, subscription, Selection::all(), offset).await?;
    search.offsets.end = search.offsets.end.min(offset.0.saturating_add(1));
    let collection = search.collection.clone();
    let mut scan = Scan::new(context, search, 1);
    let (Collection::DeadLetters { topic: dead, .. }, Some(candidate)) =
        (collection, scan.next_match().await?)
    else {
        let text = format!("this subscription has no dead letter at offset {offset}");
        return Err(WireError::new(ErrorCode::OffsetOutOfRange, text));
    };
    let original = scan.body(&candidate).await?.map(|run| run.messages).unwrap_or_default();
    let mut message = match MessageView::split(&original) {
        Ok((view, _)) => Message {
            key: original.slice_ref(view.key()),
            headers: (view.headers().flatten())
                .map(|(name, value)| (name.to_owned(), original.slice_ref(value)))
                .collect(),
            max_attempts: view.max_attempts(),
            backoff_initial_ms: view.backoff_initial_ms(),
            ..Message::new(original.slice_ref(view.payload()))
        },
        Err(_) if replacement.payload.is_some() => Message::default(),
        Err(_) => {
            let text = "the dead letter's message is corrupt; give a new payload";
            return Err(WireError::new(ErrorCode::Corrupt, text));
        }
    };
    // A schedule's headers cannot be published or edited, but its handler needs them in the copy too.
    let stamped: Vec<_> =
        message.headers.extract_if(.., |(name, _)| is_broker_header(name)).collect();
    message.key = replacement.key.unwrap_or(message.key);
    message.headers = replacement.headers.unwrap_or(message.headers);
    message.payload = replacement.payload.unwrap_or(message.payload);
    message.headers.retain(|header| !stamped.contains(header));
    let (_, mut encoded) = publish::encode_batch(std::slice::from_ref(&message))?;
    if !stamped.is_empty() {
        message.headers.splice(..0, stamped);
        encoded.clear();
        message.encode(Sequence(1), &mut encoded);
    }
    Ok(StoreCopy { letter: (dead, offset), target, message: encoded.freeze() })
}

pub(super) async fn search_dead(
    context: &Context,
    topic: String,
    subscription: String,
    selection: Selection,
    from: Offset,
) -> Result<Search, WireError> {
    let search = query(context, move |queue, _| {
        match dead_letters::collection(queue, &topic, &subscription) {
            Ok(collection) => search_from(queue, collection, selection, None, from),
            // A subscription without a dead-letter topic has no dead letters.
            Err(error) if error.code == ErrorCode::WrongMode => Ok(Search {
                collection: messages::collection(queue, &topic, None)?,
                selection,
                change: None,
                offsets: 0..0,
            }),
            Err(error) => Err(error),
        }
    });
    search.await
}
