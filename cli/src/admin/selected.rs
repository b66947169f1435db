//! Names the dead letters that a command has selected, before it changes them.
//!
//! A dead letter has its own offset and that of its message, so a count alone would hide a mix-up of the two.

use millpond_client::{BulkEdit, Client, Offset};
use millpond_protocol::MessageView;
use millpond_protocol::call::task_of;

use crate::output::table::TEXT_CHARS_MAX;
use crate::output::{self, Column, Format, terminal};
use crate::values::text;

/// The maximum number of dead letters that are named.
const NAMED_MAX: u64 = 10;

const COLUMNS: [Column; 5] = [
    Column::Right("OFFSET"),
    Column::Right("SOURCE"),
    Column::Id("ID"),
    Column::Left("TASK"),
    Column::Text("PAYLOAD"),
];

/// Lists the first of the `matched` dead letters of a bulk action on standard error.
pub async fn name_dead_letters(client: &Client, job: &BulkEdit, matched: u64, format: Format) {
    let is_wanted = format == Format::Human && job.edit.action.is_for_dead_letters();
    let Some(subscription) = job.subscription.as_deref().filter(|_| is_wanted) else {
        return;
    };
    let wanted = matched.min(NAMED_MAX);
    let mut rows = Vec::new();
    let mut next = Some(Offset(0));
    while let Some(from) = next.filter(|_| (rows.len() as u64) < wanted) {
        let limit = wanted as u32 - rows.len() as u32;
        let page = client.find_dead_letters(&job.topic, subscription, &job.selection, from, limit);
        // The token may lack the right to read them, and the change itself reports any other error.
        let Ok(page) = page.await else {
            break;
        };
        for (details, id) in page.letters.iter().zip(page.ids) {
            let letter = &details.letter;
            let payload = MessageView::split(&letter.message)
                .map(|(message, _)| text::short(message.payload(), TEXT_CHARS_MAX));
            rows.push(vec![
                letter.offset.to_string(),
                letter.source_offset.to_string(),
                id,
                terminal::printable(task_of(&letter.message).unwrap_or_default()),
                payload.unwrap_or_default(),
            ]);
        }
        next = page.next;
    }
    let named = rows.len() as u64;
    if named > 0 {
        output::note(output::table_text(&COLUMNS, rows, ""));
    }
    if named > 0 && matched > named {
        output::note(format!("and {} more", matched - named));
    }
}
