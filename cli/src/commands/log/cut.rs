//! `millpond log salvage --cut-at` and `--undo-clock-step`: cut a record off the log, with all later records.

use std::path::Path;

use millpond_broker::BrokerBuilder;
use millpond_broker::internal::backup::OLD_PREFIX_NOTE;
use millpond_broker::internal::{Cut, CutAt, LOG_FOLDER, TailRecords, cut_log, plan_cut};
use serde_json::{Value, json};

use crate::failure::Failure;
use crate::output::{self, Column, Format, bad_record};
use crate::values::{text, timestamp};

/// Prints what a cut would lose, and changes nothing.
pub fn preview(dir: &Path, at: CutAt, format: Format) -> Result<(), Failure> {
    let cut = plan_cut(builder(dir)?, at)?;
    let mut object = to_json(&cut, dir);
    object["accepted"] = false.into();
    output::dry_run(format, &format!("cut {}", summary(&cut)), object)?;
    if format == Format::Json {
        return Ok(());
    }
    print_losses(&cut)?;
    let flag = match at {
        CutAt::Record(position) => format!("--cut-at {position}"),
        CutAt::ClockStep => "--undo-clock-step".to_owned(),
    };
    output::line(format!(
        "Every topic's offsets would skip {}, and the lost records would be saved in {}.\n\
         To continue without them, run: millpond log salvage {} {flag} --accept-loss",
        cut.tail.offsets_max,
        dir.join(&cut.saved_in).display(),
        text::shell_word(dir),
    ))
}

/// Makes the cut, and prints what it has lost.
pub fn accept(dir: &Path, at: CutAt, format: Format) -> Result<(), Failure> {
    let cut = cut_log(builder(dir)?, at)?;
    if format == Format::Json {
        let mut object = to_json(&cut, dir);
        object["accepted"] = true.into();
        return output::json(&object);
    }
    output::line(format!("cut {}", summary(&cut)))?;
    print_losses(&cut)?;
    let next = if cut.is_member {
        format!(
            "Never start the other members again. Found a new cluster on this one:\n  \
             millpond cluster recover --data {} --accept-loss",
            text::shell_word(dir)
        )
    } else {
        format!(
            "Receipts from before the cut are refused.\n{OLD_PREFIX_NOTE}\n\
                  Push subscriptions are paused until `millpond subscription resume`."
        )
    };
    let saved = dir.join(&cut.saved_in);
    output::line(format!(
        "Every topic's offsets skip {}, and the lost records are saved in {}.\n{next}",
        cut.tail.offsets_max,
        saved.display(),
    ))?;
    if cut.clock_step.is_none() {
        return Ok(());
    }
    output::line(format!(
        "Once the broker runs, send each topic's unfinished messages again:\n  \
         millpond send TOPIC --input jsonl --file {} --producer-id {}-TOPIC --first-sequence 1",
        text::shell_word(saved.join("messages/TOPIC.jsonl")),
        cut.saved_in,
    ))
}

fn builder(dir: &Path) -> Result<BrokerBuilder, Failure> {
    // A mistyped path must not leave a new directory behind.
    let path = dir.join(LOG_FOLDER);
    std::fs::read_dir(&path).map_err(|error| Failure::Read { path, error })?;
    let mut builder = BrokerBuilder::load(None)?;
    dir.clone_into(&mut builder.config_mut().data);
    Ok(builder)
}

fn summary(cut: &Cut) -> String {
    let first = match cut.clock_step {
        Some(step) => format!(
            "the step of its clock (record {}, from {} to {})",
            step.position,
            timestamp::rfc3339(step.from),
            timestamp::rfc3339(step.to),
        ),
        None => bad_record::describe(&cut.tail.first),
    };
    format!(
        "the log from {first} to entry {} of {}",
        cut.tail.last_entry,
        timestamp::rfc3339(cut.tail.last_time),
    )
}

fn print_losses(cut: &Cut) -> Result<(), Failure> {
    let columns = [
        Column::Left("TOPIC"),
        Column::Left("NAME"),
        Column::Left("KIND"),
        Column::Right("RECORDS"),
        Column::Right("MESSAGES"),
    ];
    let row = |lost: &TailRecords| {
        let subject = lost.subject.clone();
        let count = lost.count.to_string();
        let messages = lost.messages.to_string();
        vec![subject.topic, subject.name, subject.kind, count, messages]
    };
    let rows = cut.tail.records.iter().map(row);
    let table = output::table_text(&columns, rows, "no change is lost");
    output::line(format!("\n{table}\n"))
}

fn to_json(cut: &Cut, dir: &Path) -> Value {
    let tail = &cut.tail;
    let lost = tail.records.iter().map(|lost| {
        let mut object = bad_record::subject_json(&lost.subject);
        object["records"] = lost.count.into();
        object["messages"] = lost.messages.into();
        object
    });
    let step = cut.clock_step.map(
        |step| json!({"from": timestamp::rfc3339(step.from), "to": timestamp::rfc3339(step.to)}),
    );
    json!({
        "clock_step": step,
        "record": bad_record::to_json(&tail.first),
        "cluster_member": cut.is_member,
        "losses": [{"first_index": tail.first.position.entry, "last_index": tail.last_entry}],
        "last_time": timestamp::rfc3339(tail.last_time),
        "lost_records": lost.collect::<Value>(),
        "skipped_offsets": tail.offsets_max,
        "saved_in": dir.join(&cut.saved_in).display().to_string(),
    })
}
