//! Finds and prints the schedules that send a task's jobs.

use millpond_api::json::{self, Schedule};
use millpond_client::{Client, Error, Overlap, ScheduleDetails, TaskStatus};
use serde_json::Value;

use super::words;
use crate::commands::schedule::show::{last_job, occurrence, state, timing};
use crate::failure::Failure;
use crate::output::{self, Column, Format};

/// Returns the task's schedules, or `None` with a warning if they cannot be read.
pub async fn of(
    client: &Client,
    task: &TaskStatus,
    format: Format,
) -> Option<Vec<ScheduleDetails>> {
    let warn = |error: &Error| output::warn(format, format!("its schedules are left out: {error}"));
    load(client, task).await.inspect_err(warn).ok()
}

async fn load(client: &Client, task: &TaskStatus) -> Result<Vec<ScheduleDetails>, Error> {
    let mut schedules = client.schedules(Some(&task.topic)).await?;
    schedules.retain(|schedule| schedule.task == task.task);
    Ok(schedules)
}

/// Warns of each schedule that keeps sending jobs to a paused task. A look-up that fails is left out.
pub async fn warn_of_piling_up(client: &Client, task: &TaskStatus, format: Format) {
    for schedule in load(client, task).await.unwrap_or_default() {
        if !schedule.paused && schedule.overlap != Overlap::Skip {
            let name = &schedule.name;
            let pause = command("pause", &schedule);
            let text = format!(
                "the schedule {name} keeps sending jobs, which pile up and all run after the pause; `{pause}` stops it"
            );
            output::warn(format, text);
        }
    }
}

/// Returns `millpond schedule WORDS` for this schedule, ready to be pasted into a shell.
pub fn command(words: &str, schedule: &ScheduleDetails) -> String {
    let name = words::last_argument(&schedule.name);
    format!("millpond schedule {words} {name}")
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
    let error = schedule.last_job.as_ref().and_then(|job| job.error.as_deref());
    vec![
        schedule.name.clone(),
        timing(schedule),
        state(schedule).to_owned(),
        known(schedule.next_at.map(|at| occurrence(schedule, at))),
        known(last_job(schedule)),
        words::error_line(error.unwrap_or_default()),
    ]
}
