//! `millpond message explain`: says what became of one message in a subscription, or why it is waiting.

use millpond_api::json::{FullExplanation, Named};
use millpond_client::{
    Client, Explanation, FailedAttempt, Offset, SavedValueSummary, Timestamp, WaitReason,
};

use crate::failure::Failure;
use crate::output::attempt::ending;
use crate::output::table::TEXT_CHARS_MAX;
use crate::output::{self, Column, Format, terminal};
use crate::values::duration::format_ms;
use crate::values::{text, timestamp};

pub async fn run(
    client: &Client,
    topic: &str,
    subscription: &str,
    offset: Offset,
    format: Format,
) -> Result<(), Failure> {
    let explanation = client.explain(topic, subscription, offset).await?;
    if format == Format::Json {
        return output::line(FullExplanation::text(&explanation));
    }
    let finished = finished_text(&explanation.finished_as);
    let state = match explanation.state.map_or("", Named::name) {
        "gone" => "not in this subscription: before its start, or not published yet",
        "acked" if explanation.replaced_by.is_some() => "replaced",
        "acked" => explanation.outcome.map_or(&*finished, |it| it.as_str()),
        state => state,
    };
    let mut fields = vec![("state", state.to_owned())];
    fields.extend(explanation.id.clone().map(|id| ("id", id)));
    let task = explanation.task.as_deref();
    fields.extend(task.map(|name| ("task", terminal::printable(name))));
    print(topic, subscription, &explanation, fields)
}

/// Prints an explanation for people, after the `fields` that identify its message.
pub fn print(
    topic: &str,
    subscription: &str,
    explanation: &Explanation,
    mut fields: Vec<(&'static str, String)>,
) -> Result<(), Failure> {
    fields.extend(group_fields(explanation));
    if let Some(at) = explanation.finished_at {
        fields.push(("finished", when(at, explanation.finished_by.as_deref())));
    }
    if let Some(newest) = explanation.replaced_by {
        let explain = format!("millpond message explain {topic} {subscription} {newest}");
        fields.push(("replaced by", format!("offset {newest}; see `{explain}`")));
    }
    for earlier in explanation.earlier.iter().rev() {
        let outcome = earlier.outcome.as_str();
        let when = when(earlier.at, earlier.by.as_deref());
        fields.push(("before that", format!("{outcome}, {when}")));
    }
    if explanation.deliveries > 0 || !explanation.reasons.is_empty() {
        fields.push((
            "failures",
            format!("{} of {}", explanation.failures, explanation.max_attempts),
        ));
        fields.push(("deliveries", explanation.deliveries.to_string()));
    }
    fields.extend(explanation.outage_failures.iter().flat_map(output::outage::fields));
    fields
        .extend((explanation.redrives > 0).then(|| ("redrives", explanation.redrives.to_string())));
    // The due time of a waiting follow-up is its deadline.
    let due = explanation.due.filter(|_| !explanation.waits_for_parts());
    fields.extend(due.map(|due| ("due", timestamp::short(due))));
    fields.extend(explanation.consumer.as_deref().map(|name| ("consumer", short(name))));
    if let (Some(reason), Some(at)) =
        (explanation.dead_reason.map(Named::name), explanation.dead_letter)
    {
        let show = format!("millpond dead-letters show {topic} {subscription} {at}");
        fields.push(("dead letter", format!("{reason}, at offset {at}; see `{show}`")));
    }
    fields.extend(report_fields(explanation));
    output::fields(&fields)?;
    print_reasons(explanation)?;
    if let Some(reason) = &explanation.no_history {
        output::line(format!("\n{}", no_history_text(reason)))?;
    }
    print_saved(&explanation.saved)?;
    let earlier = explanation.earlier.iter().flat_map(|it| &it.history);
    print_history(&Vec::from_iter(earlier.chain(&explanation.history)))?;
    print_stacks(explanation)
}

fn group_fields(explanation: &Explanation) -> Vec<(&'static str, String)> {
    let mut fields = Vec::new();
    if let Some(counts) = &explanation.parts {
        let list = |id| format!("; see `millpond job parts {id}`");
        let list = explanation.id.as_ref().map(list).unwrap_or_default();
        fields.push(("parts", format!("{counts}{list}")));
        let rule = if counts.partial {
            "; it runs even if parts have failed, or are unfinished by then"
        } else {
            ""
        };
        fields.push(("deadline", format!("{}{rule}", timestamp::short(counts.deadline))));
    }
    if let Some(follow_up) = &explanation.part_of {
        let id = &follow_up.id;
        let topic = &follow_up.topic;
        let name = &follow_up.subscription;
        fields.push(("part of", format!("job {id} in {topic}/{name}")));
    }
    fields
}

fn report_fields(explanation: &Explanation) -> impl Iterator<Item = (&'static str, String)> {
    let label = match explanation.outcome {
        Some(_) => "ran for",
        None => "running for",
    };
    let texts = [
        ("progress", &explanation.progress),
        ("result", &explanation.result),
        ("no result", &explanation.result_error),
    ];
    let texts = texts.into_iter().filter_map(|(name, text)| Some((name, whole(text.as_ref()?))));
    explanation.duration_ms.map(|ms| (label, format_ms(ms))).into_iter().chain(texts)
}

fn print_saved(saved: &[SavedValueSummary]) -> Result<(), Failure> {
    if saved.is_empty() {
        return Ok(());
    }
    let columns = [
        Column::Left("SAVED AT"),
        Column::Left("KIND"),
        Column::Left("NAME"),
        Column::Text("VALUE"),
    ];
    let rows = saved.iter().map(|one| {
        let kind = if one.is_step { "step" } else { "value" };
        let value = one.json.as_deref().map(terminal::printable);
        vec![
            timestamp::short(one.at),
            kind.to_owned(),
            terminal::printable(&one.name),
            value.unwrap_or_else(|| format!("({} bytes)", one.bytes)),
        ]
    });
    output::line("")?;
    output::table(&columns, rows, "")
}

fn print_stacks(explanation: &Explanation) -> Result<(), Failure> {
    for stack in &explanation.stacks {
        let last = stack.failed_at.last().copied().unwrap_or_default();
        let others = match stack.failed_at.len().saturating_sub(1) {
            0 => String::new(),
            count => format!(", and of {count} before"),
        };
        output::line(format!("\nStack of the failure at {}{others}:", timestamp::short(last)))?;
        for line in stack.text.lines() {
            output::line(format!("  {}", whole(line)))?;
        }
    }
    Ok(())
}

/// Returns all of a user's text, without its control characters.
fn whole(text: &str) -> String {
    text::short(text.as_bytes(), text.len())
}

/// Says why there is no history, and how to keep it.
pub fn no_history_text(reason: &WaitReason) -> String {
    match &reason.command {
        Some(command) => format!("{}; to keep it from now on, run `{command}`", reason.text),
        None => reason.text.clone(),
    }
}

fn when(at: Timestamp, by: Option<&str>) -> String {
    let by = by.map_or_else(String::new, |name| format!(" by {}", short(name)));
    format!("{}{by}", timestamp::short(at))
}

/// Describes a finished message by what can have finished it. An ack is claimed only if nothing else can have.
fn finished_text(causes: &[String]) -> String {
    let text = causes.join(" or ").replace('_', "-");
    match causes.len() {
        0 => "finished; whether a consumer had it is not recorded".to_owned(),
        1 => text,
        _ => format!("finished: {text}"),
    }
}

fn print_reasons(explanation: &Explanation) -> Result<(), Failure> {
    if !explanation.reasons.is_empty() {
        output::line("\nIt is waiting because:")?;
    }
    for reason in &explanation.reasons {
        output::line(format!("  - {}", reason.text))?;
        if let Some(command) = &reason.command {
            output::line(format!("      {command}"))?;
        }
    }
    Ok(())
}

fn print_history(attempts: &[&FailedAttempt]) -> Result<(), Failure> {
    if attempts.is_empty() {
        return Ok(());
    }
    let columns = [
        Column::Left("FAILED AT"),
        Column::Left("OUTCOME"),
        Column::Right("CODE"),
        Column::Right("RAN FOR"),
        Column::Left("CONSUMER"),
        Column::Text("ERROR"),
    ];
    let rows = attempts.iter().map(|attempt| {
        let at = timestamp::short(attempt.at);
        let ran = format_ms(attempt.duration_ms);
        vec![
            at,
            ending(&attempt.outcome, &attempt.error).to_owned(),
            attempt.code.to_string(),
            ran,
            short(&attempt.consumer),
            error_text(attempt),
        ]
    });
    output::line("")?;
    output::table(&columns, rows, "")
}

/// Returns the consumer's error text. A timeout or a lost consumer leaves none, so those are described.
fn error_text(attempt: &FailedAttempt) -> String {
    match (&*attempt.error, &*attempt.outcome) {
        ("", "processing_timeout") => "(the consumer did not settle it in time)".to_owned(),
        ("", "session_lost") => "(the consumer was lost while processing it)".to_owned(),
        (error, _) => text::short(error.as_bytes(), error.len()),
    }
}

fn short(name: &str) -> String {
    text::short(name.as_bytes(), TEXT_CHARS_MAX)
}
