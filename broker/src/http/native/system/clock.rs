//! Moves the manual clock of a broker for tests.

use millpond_api::json::request::AdvanceClock;
use millpond_api::json::{ClockAdvanced, Time};

use crate::http::native::io::request::ApiRequest;
use crate::http::native::io::response::{Handled, ok};
use crate::http::refusal::Refusal;
use crate::service::admin::clock;
use crate::service::admin::command::Target;

pub(crate) async fn advance(mut request: ApiRequest) -> Handled {
    let AdvanceClock { by_ms, until_ready } = request.read()?;
    let target = |name: &String| {
        let (topic, subscription) = name.split_once('/')?;
        Some(Target { topic: topic.to_owned(), subscription: subscription.to_owned() })
    };
    let watched: Option<_> = until_ready.iter().flatten().map(target).collect();
    let problem = "each item of \"until_ready\" must have the form TOPIC/SUBSCRIPTION";
    let watched = watched.ok_or_else(|| Refusal::malformed(problem))?;
    let advancing = clock::advance(&request.context, &request.caller, by_ms, watched);
    let (now, remaining_ms) = Box::pin(advancing).await?;
    ok(&ClockAdvanced { now: Time(now), remaining_ms })
}
