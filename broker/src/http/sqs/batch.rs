//! The rules that the three batch actions share. A bad entry fails alone, but bad IDs fail the whole request.

use super::error::{Kind, SqsError};
use super::request::{BATCH_MAX, List};
use super::response::{Repeated, Writer};
use super::text::is_identifier;

/// Checks the number of entries and their IDs. Returns the IDs, which it takes out of the entries, and the entries.
pub fn split<T>(
    action: &str,
    mut entries: List<T, BATCH_MAX>,
    take_id: impl Fn(&mut T) -> Option<String>,
) -> Result<(Vec<String>, Vec<T>), SqsError> {
    let count = entries.count;
    if count == 0 {
        let text = format!("There should be at least one {action}RequestEntry in the request.");
        return Err(SqsError::new(Kind::EmptyBatch, text));
    }
    if count > BATCH_MAX {
        let text = format!(
            "Maximum number of entries per request are {BATCH_MAX}. You have sent {count}."
        );
        return Err(SqsError::new(Kind::TooManyEntries, text));
    }
    let mut ids = Vec::with_capacity(count);
    for entry in &mut entries.items {
        let Some(id) = take_id(entry).filter(|id| is_identifier(id)) else {
            let text = "A batch entry id can only contain alphanumeric characters, hyphens and underscores. It can be at \
                most 80 letters long.";
            return Err(SqsError::new(Kind::InvalidEntryId, text));
        };
        if ids.contains(&id) {
            return Err(SqsError::new(Kind::EntryIdsNotDistinct, format!("Id {id} repeated.")));
        }
        ids.push(id);
    }
    Ok((ids, entries.items))
}

/// Writes the result of each entry. `element` is the XML name of a successful one, and `write` adds its other fields.
pub fn write<T>(
    out: &mut Writer,
    element: &'static str,
    ids: &[String],
    results: &[Result<T, SqsError>],
    write: impl Fn(&T, &mut Writer),
) {
    let entries = || ids.iter().zip(results);
    let successful = entries().filter_map(|(id, result)| Some((id, result.as_ref().ok()?)));
    out.list(Repeated("Successful", element), successful, |out, (id, value)| {
        out.object(|out| {
            out.text("Id", id);
            write(value, out);
        });
    });
    let failed = entries().filter_map(|(id, result)| Some((id, result.as_ref().err()?)));
    out.list(Repeated("Failed", "BatchResultErrorEntry"), failed, |out, (id, error)| {
        out.object(|out| {
            out.text("Id", id);
            out.flag("SenderFault", error.kind.status().is_client_error());
            out.text("Code", error.kind.code());
            out.text("Message", &error.message);
        });
    });
}
