//! `millpond dead-letters redrives`: lists redrives.

use millpond_api::json::{self, ListedRedrive};
use millpond_client::{Client, RedriveStatus, RedriveTarget};

use crate::args::LimitArgs;
use crate::failure::Failure;
use crate::output::{self, Column, Format};
use crate::values::rate;

/// Prints the running redrives and the latest finished ones, oldest first.
pub async fn list(
    client: &Client,
    topic: Option<&str>,
    subscription: Option<&str>,
    limit: LimitArgs,
    format: Format,
) -> Result<(), Failure> {
    let jobs = client.redrive_jobs(topic, subscription).await?;
    // Redrives outlive their topic and subscription, so a name is checked only if it matches none.
    match (jobs.is_empty(), topic, subscription) {
        (true, Some(topic), Some(name)) => drop(client.subscription(topic, name).await?),
        (true, Some(topic), None) => drop(client.topic(topic).await?),
        _ => {}
    }
    let jobs = limit.newest(&jobs);
    if format == Format::Json {
        return output::json_list(jobs.iter().map(ListedRedrive::from));
    }
    let columns = [
        Column::Right("NUMBER"),
        Column::Left("SUBSCRIPTION"),
        Column::Left("TARGET"),
        Column::Left("STATE"),
        Column::Right("DONE"),
        Column::Right("TOTAL"),
        Column::Right("RATE"),
    ];
    output::table(&columns, jobs.iter().map(row), "no redrives")
}

fn row(job: &RedriveStatus) -> Vec<String> {
    let target = match job.target {
        RedriveTarget::Subscription => "subscription",
        RedriveTarget::Topic => "topic",
    };
    // A job also ends when its subscription is deleted, or when its dead letters are removed by something else.
    let state = if job.finished && !job.cancelled && job.done < job.total {
        "ended early"
    } else {
        json::redrive_state(job).as_str()
    };
    vec![
        job.job.to_string(),
        format!("{}/{}", job.topic, job.subscription),
        target.to_owned(),
        state.to_owned(),
        job.done.to_string(),
        job.total.to_string(),
        rate::of_job(job.rate_per_s, job.rate_per_hour, job.rate_per_day)
            .unwrap_or_else(|| "unlimited".to_owned()),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_that_ended_before_its_last_dead_letter_is_not_shown_as_finished() {
        let mut job = RedriveStatus::default();
        job.total = 100;
        job.done = 6;
        job.finished = true;
        assert_eq!(row(&job)[3], "ended early");
        job.done = 100;
        assert_eq!(row(&job)[3], "finished");
    }
}
