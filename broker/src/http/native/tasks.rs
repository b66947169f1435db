//! Counts a subscription's messages by task.

use millpond_api::internal::{TaskCount, TaskCounts, TaskQuery};
use millpond_api::json::request::query;
use millpond_protocol::Offset;
use millpond_protocol::call::CountTasks;

use super::request::ApiRequest;
use super::response::{Handled, ok};

pub(super) async fn count(mut request: ApiRequest) -> Handled {
    let mut call = CountTasks::default();
    (call.topic, call.subscription) = request.names();
    call.from = Offset(request.query::<query::Start>()?.from);
    call.dead = request.query::<TaskQuery>()?.dead;
    let counted = request.run(call).await?;
    ok(&TaskCounts {
        tasks: counted.tasks.iter().map(TaskCount::from).collect(),
        next: counted.next.map(|offset| offset.0),
    })
}
