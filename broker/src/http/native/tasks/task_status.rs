//! Lists and controls tasks, lists their workers and running jobs, and counts a subscription's messages by task.

use millpond_api::json::request::{
    TaskControl, TaskOptions, TaskQuery, TaskScope, TaskWindow, WorkerOptions, query,
};
use millpond_api::json::{RunningPage, TaskCount, TaskCounts, TaskPage, TaskStatus, WorkerPage};
use millpond_protocol::Offset;
use millpond_protocol::call::{self, ControlTask, CountTasks, ListRunning, ListTasks, ListWorkers};

use crate::http::native::io::offload;
use crate::http::native::io::request::ApiRequest;
use crate::http::native::io::response::{Handled, ok};

/// The size of a task in JSON, and that of each of its points.
const TASK_BYTES: usize = 1_024;
const POINT_BYTES: usize = 256;

pub(crate) async fn list(mut request: ApiRequest) -> Handled {
    let scope = request.query::<TaskScope>()?;
    let window = request.query::<TaskWindow>()?;
    let options = request.query::<TaskOptions>()?;
    let mut call = ListTasks::default();
    call.topic = scope.topic;
    call.subscription = scope.subscription;
    call.task = scope.task;
    call.span = options.span;
    call.with_points = options.points;
    call.skip = window.skip;
    call.limit = window.limit;
    call.problems_only = options.problems;
    let page = request.run(call).await?;
    let tasks = page.tasks.iter();
    let bytes = tasks.map(|task| TASK_BYTES + POINT_BYTES * task.points.len());
    offload::convert(bytes.sum(), || ok(&TaskPage::from(&*page))).await
}

pub(crate) async fn workers(mut request: ApiRequest) -> Handled {
    let scope = request.query::<TaskScope>()?;
    let window = request.query::<TaskWindow>()?;
    let mut call = ListWorkers::default();
    call.topic = scope.topic;
    call.subscription = scope.subscription;
    call.task = scope.task;
    call.skip = window.skip;
    call.limit = window.limit;
    call.lost = request.query::<WorkerOptions>()?.lost;
    ok(&WorkerPage::from(&*request.run(call).await?))
}

pub(crate) async fn running(mut request: ApiRequest) -> Handled {
    let scope = request.query::<TaskScope>()?;
    let mut call = ListRunning::default();
    call.topic = scope.topic;
    call.subscription = scope.subscription;
    call.task = scope.task;
    call.limit = request.query::<query::Limit>()?.limit;
    ok(&RunningPage::from(&*request.run(call).await?))
}

pub(crate) async fn control(mut request: ApiRequest) -> Handled {
    let given = request.read::<TaskControl>()?;
    let mut call = ControlTask::default();
    (call.topic, call.subscription) = request.names();
    call.task = given.task;
    call.paused = given.paused;
    call.reset = given.reset;
    call.set_rules(given.overrides);
    let task = request.run(call).await?;
    let mut response = TaskStatus::from(&*task);
    if is_unknown(&task) {
        let text = "the broker knows no job and no worker of this task so far; check its name";
        response.warnings.push(text.to_owned());
    }
    ok(&response)
}

/// Returns whether nothing but a control has named this task.
fn is_unknown(task: &call::TaskStatus) -> bool {
    let jobs = task.ready + task.running + task.delayed + task.retrying + task.dead;
    let has_run = task.totals != call::Figures::default();
    jobs == 0 && !has_run && task.workers == 0
}

pub(crate) async fn count(mut request: ApiRequest) -> Handled {
    let mut call = CountTasks::default();
    (call.topic, call.subscription) = request.names();
    call.from = Offset(request.query::<query::Start>()?.from);
    let TaskQuery { dead, filter } = request.query()?;
    call.dead = dead;
    call.filter = filter;
    let counted = request.run(call).await?;
    ok(&TaskCounts {
        tasks: counted.tasks.iter().map(TaskCount::from).collect(),
        next: counted.next.map(|offset| offset.0),
    })
}
