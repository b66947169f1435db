//! Pauses, resumes and limits tasks.

use millpond_api::settings::TaskSetting;
use millpond_protocol::call::{ControlTask, TaskStatus};
use millpond_protocol::limits::NAME_BYTES_MAX;
use millpond_protocol::{ErrorCode, WireError};
use millpond_queue::{Queue, TaskView};
use serde_json::{Value, json};

use super::properties::{given, properties};
use super::{Plan, Planned, subscriptions};

properties! {
    ControlTask(c) => {
        let name = match c.paused.filter(|_| !changes_limits(c)) {
            Some(true) => "task.pause",
            Some(false) => "task.resume",
            None => "task.limit",
        };
        action(name, &[&c.topic, &c.subscription], On(Admin, &c.topic)).with(detail(c))
    };
}

pub(super) fn control<'a>(
    queue: &Queue,
    call: &ControlTask,
    late_after_ms: Option<u64>,
) -> Planned<'a, TaskStatus> {
    // Even an empty control would permanently turn its subscription into a queue of tasks.
    if call.paused.is_none() && !changes_limits(call) {
        let text = "the control changes nothing; give paused, reset, or a setting such as rate";
        return Err(WireError::new(ErrorCode::Malformed, text));
    }
    let id = subscriptions::find(queue, &call.topic, &call.subscription)?;
    let record = queue.control_task_record(id, call)?;
    // A task without jobs, workers or controls may have no row.
    let mut idle = TaskStatus::default();
    idle.topic = call.topic.clone();
    idle.subscription = call.subscription.clone();
    idle.task = Some(call.task.clone());
    Ok(Plan::new(record, move |queue, now, _| {
        let view = TaskView { task: idle.task.as_deref(), late_after_ms, ..TaskView::default() };
        let found = queue.task_statuses(id, &view, now).pop();
        Ok(found.unwrap_or(idle))
    }))
}

fn changes_limits(call: &ControlTask) -> bool {
    call.reset || !call.rules().is_empty()
}

/// Returns the changes for the audit log. A limit that is removed appears as `none`.
fn detail(call: &ControlTask) -> Value {
    // The name has not been checked yet.
    let task: String = call.task.chars().take(NAME_BYTES_MAX).collect();
    let mut detail =
        json!({"task": task, "paused": call.paused, "reset": call.reset.then_some(true)});
    let rules = call.rules();
    for setting in TaskSetting::overridable() {
        detail[setting.name] = setting.written(&rules).into();
    }
    given(detail)
}
