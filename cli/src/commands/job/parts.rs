//! `millpond job parts`, and the sentences that say what a change to one job means for its group.

use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use millpond_api::json;
use millpond_client::{Client, EditAction, ListParts, Part, PartCounts, PartFilter};
use millpond_protocol::limits::PAGE_ROWS_MAX;
use millpond_protocol::message_id::MessageId;
use millpond_queue::counted;

use super::locate::LocatedJob;
use crate::args::Kinds;
use crate::failure::Failure;
use crate::output::pages::Pages;
use crate::output::table::TEXT_CHARS_MAX;
use crate::output::terminal::printable;
use crate::output::{Column, Format};
use crate::values::text;

#[derive(Debug, Args)]
pub struct PartsArgs {
    /// The ID of the follow-up, which is the job that runs after the parts.
    #[arg(value_parser = super::parse_id)]
    id: MessageId,
    /// Select by state. `failed` means dead or removed.
    #[arg(long, value_parser = state())]
    state: Option<PartFilter>,
    /// List at most N parts [default: all].
    #[arg(long, limit(), value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
}

pub async fn list(client: &Client, args: &PartsArgs, format: Format) -> Result<(), Failure> {
    let mut call = ListParts::new(args.id.to_string());
    call.state = args.state;
    call.results = true;
    let mut pages = Pages::new(format, &COLUMNS);
    let mut left = args.limit.unwrap_or(u64::MAX);
    loop {
        call.limit = left.min(PAGE_ROWS_MAX.into()) as u32;
        let page = client.list_parts(&call).await?;
        pages.print_texts(&page.parts, json::Part::text, row)?;
        left = left.saturating_sub(page.parts.len() as u64);
        match (page.next.filter(|_| left > 0), args.state) {
            (Some(next), _) => call.from = next,
            (None, Some(state)) => return pages.finish(&format!("no {} parts", state.as_str())),
            (None, None) => return pages.finish("no parts"),
        }
    }
}

fn state() -> impl TypedValueParser<Value = PartFilter> {
    PossibleValuesParser::new(PartFilter::ALL.map(PartFilter::as_str))
        .map(|name| PartFilter::from_name(&name).unwrap_or_default())
}

const COLUMNS: [Column; 7] = [
    Column::Right("INDEX"),
    Column::Left("STATE"),
    Column::Id("ID"),
    Column::Left("QUEUE"),
    Column::Left("TASK"),
    Column::Text("RESULT"),
    Column::Text("ERROR"),
];

fn row(part: &Part) -> Vec<String> {
    let cell = |text: Option<&str>| {
        printable(&text::short(text.unwrap_or_default().as_bytes(), TEXT_CHARS_MAX))
    };
    let gone = part.result_error.as_ref().map(|why| format!("(no result: {why})"));
    vec![
        part.index.to_string(),
        part.state.as_str().to_owned(),
        part.id.clone(),
        part.topic.clone(),
        cell(part.task.as_deref()),
        cell(part.result.as_deref().or(gone.as_deref())),
        cell(part.error.as_deref()),
    ]
}

/// Returns whether a job is a follow-up with dead parts.
pub fn has_dead(job: &LocatedJob) -> bool {
    job.explanation.parts.as_ref().is_some_and(|it| it.dead > 0)
}

/// Returns the advice for a follow-up that waits, which nothing can make due.
pub fn waiting_advice(job: &LocatedJob) -> String {
    let counts = job.explanation.parts.as_ref();
    let shown = counts.map(|it| format!(" ({it})")).unwrap_or_default();
    let state = if counts.is_some_and(|it| it.failed() > 0) { "failed" } else { "unfinished" };
    format!(
        " until its parts have ended{shown}, and nothing starts it earlier; see `millpond job parts {} --state {state}`",
        job.id
    )
}

/// Returns what an action on a job does to its parts and to its follow-up, by the job's state before the action.
pub fn consequences(job: &LocatedJob, action: EditAction) -> Vec<String> {
    let mut texts = Vec::new();
    if let Some(counts) = &job.explanation.parts {
        texts.extend(for_parts(job.id, counts, action));
    }
    if let Some(follow_up) = &job.explanation.part_of {
        let id = &follow_up.id;
        texts.extend(match action {
            EditAction::Cancel | EditAction::DeadLetter => Some(format!(
                "it counts as a failed part of job {id}, unless it has succeeded before"
            )),
            EditAction::Redrive | EditAction::RunAgain => Some(format!(
                "it is a part of job {id}; if that has ended already, it needs a retry of its own"
            )),
            _ => None,
        });
    }
    texts
}

fn for_parts(id: MessageId, counts: &PartCounts, action: EditAction) -> Vec<String> {
    let unfinished = counted(counts.unfinished, "unfinished part");
    match action {
        EditAction::Cancel if counts.unfinished > 0 => {
            return vec![format!("that also cancels its {unfinished}, running or not")];
        }
        EditAction::DeadLetter | EditAction::Purge if counts.unfinished > 0 => {
            return vec![format!("that does not stop its {unfinished}")];
        }
        EditAction::Redrive | EditAction::RunAgain => {}
        _ => return Vec::new(),
    }
    let mut texts = Vec::new();
    if counts.dead > 0 {
        let dead = counted(counts.dead, "dead part");
        texts.push(format!(
            "that also retries its {dead}, but leaves out any that you have erased or purged"
        ));
    }
    if counts.dead + counts.unfinished > 0 {
        texts.push("it waits for its parts again, and its timeout starts anew".to_owned());
    }
    if counts.removed > 0 && !counts.partial {
        texts.push(format!(
            "it cannot run with {}, and becomes a dead letter instead; retry each of `millpond job parts {id} --state \
             removed` first",
            counted(counts.removed, "removed part")
        ));
    }
    texts
}
