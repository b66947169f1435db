//! Creates, lists, changes, runs and deletes schedules.

use millpond_api::json::request::{self as given, NewSchedule, query};
use millpond_api::json::{Deleted, Schedule};
use millpond_protocol::call::{
    CreateSchedule, DeleteSchedule, ListSchedules, MissedSlots, Overlap, RunSchedule,
    ScheduleDetails, ScheduleName, ScheduleSettings, ShowSchedule, UpdateSchedule,
};
use millpond_protocol::{ErrorCode, WireError, cron, name};

use crate::http::native::io::request::ApiRequest;
use crate::http::native::io::response::{Handled, created, ok, page};
use crate::http::refusal::Refusal;

pub(crate) async fn list(mut request: ApiRequest) -> Handled {
    let query::Schedules { topic, after } = request.query()?;
    let query = topic.as_ref().map(|topic| format!("topic={topic}&"));
    let list = request.run(ListSchedules { topic, after }).await?;
    // Valid names need no escaping.
    let last = list.schedules.last().filter(|_| list.more);
    let next = last.map(|last| format!("{}after={}", query.unwrap_or_default(), last.name));
    page(list.schedules.iter().map(Schedule::from), next)
}

pub(crate) async fn show(mut request: ApiRequest) -> Handled {
    let schedule = target(&mut request)?;
    ok(&Schedule::from(&*request.run(ShowSchedule { schedule }).await?))
}

/// Creates a schedule. A repeat succeeds if the schedule has exactly these settings.
pub(crate) async fn create(mut request: ApiRequest) -> Handled {
    let mut schedule = target(&mut request)?;
    let NewSchedule { topic, settings } = request.read_with_payloads(1)?;
    let call = CreateSchedule {
        name: schedule.name.clone(),
        topic: topic.clone(),
        settings: settings.into(),
    };
    let conflict = match request.run(call.clone()).await {
        Err(error) if error.code == ErrorCode::AlreadyExists => error,
        result => return created(Schedule::from(&*result?), true),
    };
    schedule.topic = Some(topic);
    match request.run(ShowSchedule { schedule }).await {
        Ok(found) if has_settings(&found, call.settings) => {
            let mut details = ScheduleDetails::clone(&found);
            details.message = None;
            created(Schedule::from(&details), false)
        }
        _ => Err(conflict.into()),
    }
}

pub(crate) async fn update(mut request: ApiRequest) -> Handled {
    let settings: given::ScheduleSettings = request.read_with_payloads(1)?;
    change(request, settings.into()).await
}

pub(crate) async fn pause(request: ApiRequest) -> Handled {
    change(request, ScheduleSettings::new().paused(true)).await
}

pub(crate) async fn resume(request: ApiRequest) -> Handled {
    change(request, ScheduleSettings::new().paused(false)).await
}

pub(crate) async fn run_now(mut request: ApiRequest) -> Handled {
    let schedule = target(&mut request)?;
    ok(&Schedule::from(&*request.run(RunSchedule { schedule }).await?))
}

pub(crate) async fn delete(mut request: ApiRequest) -> Handled {
    let schedule = target(&mut request)?;
    request.run(DeleteSchedule { schedule }).await?;
    ok(&Deleted::EXISTED)
}

async fn change(mut request: ApiRequest, settings: ScheduleSettings) -> Handled {
    let schedule = target(&mut request)?;
    let changed = request.run(UpdateSchedule { schedule, settings }).await?;
    ok(&Schedule::from(&*changed))
}

fn target(request: &mut ApiRequest) -> Result<ScheduleName, Refusal> {
    let name = request.url.text("schedule")?.unwrap_or_default();
    name::check_topic(&name).map_err(|e| WireError::new(ErrorCode::InvalidName, e.to_string()))?;
    Ok(ScheduleName { name, topic: None })
}

/// Returns whether a new schedule with these settings would equal `found`. A pause counts only if it is given.
fn has_settings(found: &ScheduleDetails, wanted: ScheduleSettings) -> bool {
    let message = found.message.clone().unwrap_or_default();
    let utc = wanted.cron.as_ref().map(|_| "UTC".to_owned());
    let expression = wanted.cron.as_deref().map(cron::standard_expression);
    (&found.cron, found.every_ms) == (&expression, wanted.every_ms)
        && found.time_zone == wanted.time_zone.as_deref().map(cron::standard_zone).or(utc)
        && found.missed == wanted.missed.unwrap_or(MissedSlots::Latest)
        && found.overlap == wanted.overlap.unwrap_or(Overlap::Allow)
        && wanted.paused.is_none_or(|paused| paused == found.paused)
        && message.payload == wanted.payload.unwrap_or_default()
        && message.key == wanted.key.unwrap_or_default()
        && message.headers == wanted.headers.unwrap_or_default()
        && message.priority == wanted.priority.flatten()
}
