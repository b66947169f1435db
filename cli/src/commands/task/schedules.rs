//! Finds and prints the schedules that send a task's jobs.

use millpond_api::internal::Schedule;
use millpond_api::json;
use millpond_client::{Client, Error, ScheduleDetails, TaskStatus};
use serde_json::Value;

use crate::commands::schedule::show::{last_job, slot, state, timing};
use crate::failure::Failure;
use crate::output::table::TEXT_CHARS_MAX;
use crate::output::{self, Column, Format};
use crate::values::text;

/// Returns the task's schedules, or `None` with a warning if they cannot be read.
pub async fn of(
    client: &Client,
    task: &TaskStatus,
    format: Format,
) -> Option<Vec<ScheduleDetails>> {
    let warn = |error: &Error| output::warn(format, format!("its schedules are left out: {error}"));
    let listed = client.schedules(Some(&task.topic)).await;
    let mut schedules = listed.inspect_err(warn).ok()?;
    schedules.retain(|schedule| schedule.task == task.task);
    Some(schedules)
}

pub fn json(schedules: Option<&[ScheduleDetails]>) -> Value {
    json::value(&schedules.map(|all| Vec::from_iter(all.iter().map(Schedule::from))))
}

pub fn print(schedules: &[ScheduleDetails]) -> Result<(), Failure> {
    if schedules.is_empty() {
        return Ok(());
    }
    output::line("")?;
    output::table(&COLUMNS, schedules.iter().map(row), "")
}

const COLUMNS: [Column; 6] = [
    Column::Left("SCHEDULE"),
    Column::Left("WHEN"),
    Column::Left("STATE"),
    Column::Left("NEXT"),
    Column::Left("LAST JOB"),
    Column::Text("ERROR"),
];

fn row(schedule: &ScheduleDetails) -> Vec<String> {
    let known = |cell: Option<String>| cell.unwrap_or_else(|| "-".to_owned());
    let error = schedule
        .last_job
        .as_ref()
        .and_then(|job| job.error.as_deref());
    vec![
        schedule.name.clone(),
        timing(schedule),
        state(schedule).to_owned(),
        known(schedule.next_at.map(|at| slot(schedule, at))),
        known(last_job(schedule)),
        text::short(error.unwrap_or_default().as_bytes(), TEXT_CHARS_MAX),
    ]
}
