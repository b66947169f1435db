//! Prints schedules. People see the occurrences of a cron expression in its own time zone.

use millpond_api::json::{self, Schedule};
use millpond_client::{ScheduleDetails, Timestamp};
use millpond_parse::duration::format_exact;

use crate::failure::Failure;
use crate::output::{self, Column, Format};
use crate::values::{size, text, timestamp};

/// The number of characters shown of a payload, a key, a header or an error.
const SHOWN_CHARS_MAX: usize = 200;
const COLUMNS: [Column; 8] = [
    Column::Left("NAME"),
    Column::Left("TOPIC"),
    Column::Text("WHEN"),
    Column::Left("STATE"),
    Column::Left("NEXT"),
    Column::Right("FIRED"),
    Column::Right("DROPPED"),
    Column::Left("LAST JOB"),
];

pub fn list(all: &[ScheduleDetails], format: Format) -> Result<(), Failure> {
    let row = |one: &ScheduleDetails| {
        vec![
            one.name.clone(),
            one.topic.clone(),
            timing(one),
            state(one).to_owned(),
            one.next_at.map_or_else(|| "-".to_owned(), |at| occurrence(one, at)),
            one.fired.to_string(),
            (one.dropped_missed + one.dropped_overlap + one.dropped_paused).to_string(),
            last_job(one).unwrap_or_else(|| "-".to_owned()),
        ]
    };
    match format {
        Format::Json => output::json_list(all.iter().map(Schedule::from)),
        Format::Human => output::table(&COLUMNS, all.iter().map(row), "no schedules"),
    }
}

pub fn one(one: &ScheduleDetails, format: Format) -> Result<(), Failure> {
    warn(one, format);
    if format == Format::Json {
        return output::json(&Schedule::from(one));
    }
    let short = |bytes: &[u8]| text::short(bytes, SHOWN_CHARS_MAX);
    let mut fields = vec![
        ("schedule", one.name.clone()),
        ("topic", one.topic.clone()),
        ("when", timing(one)),
        ("state", state(one).to_owned()),
    ];
    fields.extend(one.blocked.clone().map(|reason| ("blocked by", reason)));
    let skipping = one.overlapping.as_ref().map(|it| short(it.as_bytes()));
    fields.extend(skipping.map(|reason| ("skips while", reason)));
    let names = std::iter::once("next").chain(std::iter::repeat(""));
    fields.extend(names.zip(one.upcoming.iter().map(|at| occurrence(one, *at))));
    fields.extend(one.last_slot.map(|at| ("last fired", occurrence(one, at))));
    fields.extend(one.last_offset.map(|at| ("last offset", at.to_string())));
    fields.extend(last_job(one).map(|text| ("last job", text)));
    if let Some(job) = &one.last_job {
        fields.push(("last job ID", job.id.clone()));
        let error = job.error.as_ref().map(|error| short(error.as_bytes()));
        fields.extend(error.map(|error| ("last error", error)));
    }
    let dropped = format!(
        "{} missed, {} overlapping, {} in a pause",
        one.dropped_missed, one.dropped_overlap, one.dropped_paused
    );
    fields.extend([
        ("fired", one.fired.to_string()),
        ("dropped", dropped),
        ("missed", one.missed.as_str().to_owned()),
        ("overlap", one.overlap.as_str().to_owned()),
        ("created", timestamp::short(one.created_at)),
        ("size", size::format(one.message_bytes)),
    ]);
    if let Some(message) = &one.message {
        fields.extend((!message.key.is_empty()).then(|| ("key", short(&message.key))));
        fields.extend(message.priority.map(|level| ("priority", level.to_string())));
        for (name, value) in &message.headers {
            fields.push(("header", short(&[name.as_bytes(), b"=", value].concat())));
        }
        fields.push(("payload", short(&message.payload)));
    }
    output::fields(&fields)
}

/// Reports a change, and the occurrence that follows from it.
pub fn changed(one: &ScheduleDetails, verb: &str, format: Format) -> Result<(), Failure> {
    warn(one, format);
    if format == Format::Json {
        let mut object = json::value(&Schedule::from(one));
        if verb == "created" {
            object["created"] = true.into();
        }
        return output::json(&object);
    }
    let next = one.next_at.map(|at| format!("; its next occurrence is {}", occurrence(one, at)));
    output::line(format!("{verb} schedule {}{}", one.name, next.unwrap_or_default()))
}

pub fn ran(one: &ScheduleDetails, format: Format) -> Result<(), Failure> {
    let offset = one.last_offset.unwrap_or_default();
    match format {
        Format::Json => output::json(&Schedule::from(one)),
        Format::Human => output::line(format!("published to {} at offset {offset}", one.topic)),
    }
}

fn warn(one: &ScheduleDetails, format: Format) {
    for text in one.warnings() {
        output::warn(format, text);
    }
}

pub fn timing(one: &ScheduleDetails) -> String {
    match one.cron.as_ref().zip(one.time_zone.as_ref()) {
        Some((expression, zone)) => format!("{expression} ({zone})"),
        None => format!("every {}", format_exact(one.every_ms.unwrap_or_default())),
    }
}

pub fn state(one: &ScheduleDetails) -> &'static str {
    match one {
        _ if one.paused => "paused",
        _ if one.blocked.is_some() => "blocked",
        _ => "active",
    }
}

/// Returns the state of the last job, with the time at which it ended or else was published.
pub fn last_job(one: &ScheduleDetails) -> Option<String> {
    let job = one.last_job.as_ref()?;
    let at = job.at.map(|at| format!(" ({})", occurrence(one, at)));
    Some(format!("{}{}", job.state.as_str(), at.unwrap_or_default()))
}

pub fn occurrence(one: &ScheduleDetails, at: Timestamp) -> String {
    let local = || {
        let zone = millpond_api::timestamp::time_zone(one.time_zone.as_ref()?).ok()?;
        let at = jiff::Timestamp::from_microsecond(at.0.try_into().ok()?).ok()?;
        Some(at.to_zoned_datetime(zone).strftime("%a %F %R %Z").to_string())
    };
    local().unwrap_or_else(|| timestamp::short(at))
}
