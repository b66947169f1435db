//! Lists, groups, exports, redrives, resends and purges dead letters, and follows redrives.

use millpond_api::json::request::{
    self as given, DeadLetterFilter, NewRedrive, Period, Resend, WithRate, query,
};
use millpond_api::json::{
    self, Change, Conditions, DeadLetter, DeadLetterGroups, DeadLetterPurgeCounts,
    Job as BulkAction, ListedRedrive, Redrive, Resent,
};
use millpond_api::timestamp::rfc3339;
use millpond_protocol::call::{
    BulkEdit, CountMatches, DeadLettersWithIds, EditAction, FindDeadLetters,
    FindDeadLettersWithIds, GroupDeadLetterShapes, GroupDeadLetters, Impact, ListRedrives,
    Replacement, ResendDeadLetter, Selection,
};
use millpond_protocol::limits::PAGE_ROWS_MAX;
use millpond_protocol::{ErrorCode, Offset, WireError};

use super::edits::bulk_action_of;
use crate::http::native::io::offload;
use crate::http::native::io::request::ApiRequest;
use crate::http::native::io::response::{Handled, lines, ok, page};
use crate::http::refusal::Refusal;
use crate::service::admin::command::{
    self, CancelRedrive, PurgeDeadLetters, PurgeMatches, ShowRedrive,
};

pub(crate) async fn list(mut request: ApiRequest) -> Handled {
    let query::Limit { limit } = request.query()?;
    let query::DeadLetters { from, order } = request.query()?;
    let (found, next) = find(&mut request, from, order.unwrap_or_default(), limit).await?;
    let next = next.map(|query| format!("{query}&limit={limit}"));
    offload::convert(message_bytes(&found), || page(letters(&found), next)).await
}

pub(crate) async fn export(mut request: ApiRequest) -> Handled {
    let query::Start { from } = request.query()?;
    let (found, next) = find(&mut request, Some(from), query::Order::Oldest, PAGE_ROWS_MAX).await?;
    offload::convert(message_bytes(&found), || lines(letters(&found), next)).await
}

pub(crate) async fn show(mut request: ApiRequest) -> Handled {
    let (topic, subscription) = request.names();
    let from = Offset(request.path_number("offset")?);
    let call = FindDeadLetters { topic, subscription, selection: Selection::all(), from, limit: 1 };
    let found = request.run(FindDeadLettersWithIds::from(call)).await?;
    let respond = || {
        let letter = letters(&found).find(|one| one.offset == from.0);
        ok(&letter.ok_or_else(|| {
            let text = format!("this subscription has no dead letter at offset {from}");
            WireError::new(ErrorCode::OffsetOutOfRange, text)
        })?)
    };
    offload::convert(message_bytes(&found), respond).await
}

pub(crate) async fn groups(mut request: ApiRequest) -> Handled {
    let (topic, subscription) = request.names();
    let from = Offset(request.query::<query::Start>()?.from);
    let selection = selection_in_url(&mut request)?;
    let of = GroupDeadLetters { topic, subscription, selection, from };
    let counted = match request.query::<query::Groups>()?.by.unwrap_or_default() {
        query::Grouping::Text => request.run(of).await?,
        query::Grouping::Shape => request.run(GroupDeadLetterShapes { of }).await?,
    };
    ok(&DeadLetterGroups::from(&*counted))
}

pub(crate) async fn resend(mut request: ApiRequest) -> Handled {
    let Resend { payload, key, headers, target } = request.read_with_payloads(1)?;
    let mut replacement = Replacement::new();
    replacement.key = key;
    replacement.headers = headers;
    replacement.payload = payload;
    let (topic, subscription) = request.names();
    let offset = Offset(request.path_number("offset")?);
    let resent = request
        .run(ResendDeadLetter {
            topic,
            subscription,
            offset,
            replacement,
            target: target.unwrap_or_default(),
        })
        .await?;
    ok(&Resent { offset: resent.offset.0 })
}

fn selection_in_url(request: &mut ApiRequest) -> Result<Selection, Refusal> {
    let mut selection = Selection::try_from(request.query::<given::Selection>()?)?;
    request.query::<Period>()?.narrow(&mut selection);
    Ok(selection)
}

/// Returns a page of the dead letters that the URL selects, and the query string that continues the search.
async fn find(
    request: &mut ApiRequest,
    from: Option<u64>,
    order: query::Order,
    limit: u32,
) -> Result<(DeadLettersWithIds, Option<String>), Refusal> {
    let (topic, subscription) = request.names();
    let newest_first = order == query::Order::Newest;
    let from = Offset(from.unwrap_or(if newest_first { u64::MAX } else { 0 }));
    let selection = selection_in_url(request)?;
    let mut conditions = json::value(&Conditions::from(&selection));
    // The link has exact times, so that a relative one does not move between pages.
    for (name, time) in [("since", selection.since), ("until", selection.until)] {
        if let Some(time) = time {
            conditions[name] = rfc3339(time).into();
        }
    }
    if newest_first {
        conditions["order"] = "newest".into();
    }
    let call = FindDeadLetters { topic, subscription, selection, from, limit };
    let mut call = FindDeadLettersWithIds::from(call);
    call.newest_first = newest_first;
    let page = request.run(call).await?;
    let next = page.found.next.map(|next| {
        let mut query = form_urlencoded::Serializer::new(format!("from={next}"));
        for (name, value) in conditions.as_object().into_iter().flatten() {
            for value in value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice) {
                query.append_pair(
                    name,
                    &value.as_str().map_or_else(|| value.to_string(), str::to_owned),
                );
            }
        }
        query.finish()
    });
    Ok((page.value, next))
}

fn letters(page: &DeadLettersWithIds) -> impl Iterator<Item = DeadLetter<'_>> {
    let with_ids = page.found.letters.iter().zip(&page.ids);
    with_ids.zip(&page.outage_failures).map(|((details, id), outage)| {
        let mut letter = DeadLetter::new(details, id, outage.as_ref());
        letter.content.limit_escapes();
        letter
    })
}

fn message_bytes(page: &DeadLettersWithIds) -> usize {
    let letters = page.found.letters.iter();
    letters.map(|one| one.letter.message.len()).sum()
}

pub(crate) async fn redrive(mut request: ApiRequest) -> Handled {
    let WithRate(given, rate) = request.read_selecting::<WithRate<NewRedrive>>()?;
    let action = EditAction::redrive_to(given.target.unwrap_or_default());
    let mut bulk_action = bulk_action_of(&request, action, given.offsets, given.options, rate)?;
    given.period.narrow(&mut bulk_action.selection);
    let warnings = bulk_action.selection.filter.warnings();
    let started = request.run(command::Redrive { bulk_action }).await?;
    ok(&Redrive::from(BulkAction::from(&*started).with_warnings(warnings)))
}

pub(crate) async fn purge(mut request: ApiRequest) -> Handled {
    let DeadLetterFilter { offsets, selection, period, limit } = request.read_selecting()?;
    let mut selection = Selection::try_from(selection)?;
    selection.offsets = offsets.unwrap_or_default();
    period.narrow(&mut selection);
    let at = request.target();
    let change: Change<DeadLetterPurgeCounts> = match selection.to_dead_filter(limit) {
        Some(filter) => request.change(PurgeDeadLetters { at, filter }).await?,
        None => {
            let mut bulk_action =
                BulkEdit::new(&at.topic, Some(&at.subscription), EditAction::Purge, selection);
            bulk_action.limit = limit;
            purge_matches(&mut request, bulk_action).await?
        }
    };
    ok(&change)
}

/// Runs a purge that needs a bulk action to its end, or for a preview counts all its matches.
async fn purge_matches(
    request: &mut ApiRequest,
    bulk_action: BulkEdit,
) -> Result<Change<DeadLetterPurgeCounts>, Refusal> {
    let mut impact = Impact::default();
    if !request.query::<query::Preview>()?.preview {
        impact.removed = request.run(PurgeMatches { bulk_action }).await?.value;
        return Ok(Change::done(&impact));
    }
    let mut next = Some(Offset(0));
    let limit = bulk_action.limit.unwrap_or(u64::MAX);
    while let Some(from) = next.filter(|_| impact.removed < limit) {
        let count = CountMatches { job: bulk_action.clone(), from };
        let part = request.run(count).await?;
        impact.removed = limit.min(impact.removed + part.matched);
        next = part.next;
    }
    Ok(Change::preview(&impact))
}

pub(crate) async fn list_redrives(mut request: ApiRequest) -> Handled {
    let query::Jobs { topic, subscription } = request.query()?;
    let list = request.run(ListRedrives { topic, subscription }).await?;
    page(list.jobs.iter().map(ListedRedrive::from), None)
}

pub(crate) async fn show_redrive(mut request: ApiRequest) -> Handled {
    let bulk_action = request.path_number("job")?;
    let status = request.run(ShowRedrive { bulk_action }).await?;
    ok(&Redrive::from(BulkAction::from(&*status)))
}

pub(crate) async fn cancel_redrive(mut request: ApiRequest) -> Handled {
    let bulk_action = request.path_number("job")?;
    let status = request.run(CancelRedrive { bulk_action }).await?;
    ok(&Redrive::from(BulkAction::from(&*status)))
}
