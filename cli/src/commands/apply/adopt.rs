//! Tells the broker which schedules a topic file names. It never pauses those for having left an application's code.
//!
//! This changes no setting, so it is no step of the plan.

use futures_util::future::try_join_all;
use millpond_client::{Client, Error, ErrorCode, internal};
use millpond_protocol::call::AdoptSchedule;

use super::report::Run;
use crate::admin::topic_file::live::Live;
use crate::admin::topic_file::read::TopicFile;
use crate::output::{self, Format};

/// The number of calls that are in flight at once, and so share a commit.
const CONCURRENCY: usize = 32;

/// Adopts the file's schedules, and warns of each that is resumed by it.
pub async fn schedules(
    file: &TopicFile,
    live: &Live,
    client: &Client,
    run: Run,
    format: Format,
) -> Result<(), Error> {
    let mut calls = Vec::new();
    for (topic, declared) in &file.topics {
        calls.extend(declared.schedules.keys().map(|name| AdoptSchedule {
            name: name.clone(),
            topic: topic.clone(),
            dry_run: run == Run::Dry,
        }));
    }
    for some in calls.chunks(CONCURRENCY) {
        let warnings = try_join_all(some.iter().map(|call| adopt(call, live, client))).await?;
        for text in warnings.into_iter().flatten() {
            output::warn(format, text);
        }
    }
    Ok(())
}

/// Adopts one schedule, and returns the warning that this deserves.
async fn adopt(
    call: &AdoptSchedule,
    live: &Live,
    client: &Client,
) -> Result<Option<String>, Error> {
    use ErrorCode::{InvalidPolicy, Unauthorized, Version};
    let name = &call.name;
    match internal::call(client, call).await {
        Ok(adopted) => Ok(adopted.resumed.then(|| {
            format!(
                "schedule {name} was paused when it left the code; applying the file resumes it"
            )
        })),
        // A broker of 0.7.0 or a token without `admin` can still apply a file that changes nothing.
        Err(error) if matches!(error.code(), Some(InvalidPolicy | Unauthorized | Version)) => {
            let row = format!("schedules.{name}");
            let topic = live.get(&call.topic);
            let is_in_code = topic.is_some_and(|it| it.declared.iter().any(|it| it.name == row));
            Ok((is_in_code && !call.dry_run).then(|| {
                format!("schedule {name} may be paused once it leaves the code that declares it: {error}")
            }))
        }
        Err(error) => Err(error),
    }
}
