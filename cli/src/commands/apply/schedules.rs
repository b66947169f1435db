//! Compares the schedules of a topic file with those of a broker, and makes the changes.

use std::collections::BTreeMap;

use millpond_client::{Client, Error, ScheduleSettings};

use super::step::Step;
use crate::admin::topic_file::live::Live;
use crate::admin::topic_file::read::TopicFile;
use crate::admin::topic_file::schedules;
use crate::failure::Problem;

pub enum ScheduleChange {
    Create(Box<ScheduleSettings>),
    Update(Box<ScheduleSettings>),
    Delete,
}

/// Returns the steps that create and update the declared schedules, and reports those that the broker would refuse.
pub fn steps(file: &TopicFile, live: &Live, problems: &mut Vec<Problem>) -> Vec<Step> {
    let mut existing = BTreeMap::new();
    for (topic, current) in live {
        existing.extend(current.schedules.iter().map(|(name, one)| (name, (topic, one))));
    }
    let mut steps = Vec::new();
    for (topic, declared) in &file.topics {
        for (name, wanted) in &declared.schedules {
            let settings = wanted.settings.clone();
            let (change, differences) = match existing.get(name) {
                None => (
                    ScheduleChange::Create(settings.into()),
                    schedules::differences(&ScheduleSettings::new(), &wanted.settings),
                ),
                Some((other, _)) if *other != topic => {
                    let text = format!(
                        "schedule {name} publishes to {other}, which cannot be changed; delete it first, or use another name"
                    );
                    problems.push(Problem::at(wanted.line, &text));
                    continue;
                }
                Some((_, current)) if **current == settings => continue,
                Some((_, current)) => (
                    ScheduleChange::Update(schedules::explicit(settings).into()),
                    schedules::differences(current, &wanted.settings),
                ),
            };
            let mut step = Step::of_schedule(topic, name, change);
            step.line = Some(wanted.line);
            step.differences = differences;
            steps.push(step);
        }
    }
    steps
}

impl ScheduleChange {
    pub const fn action(&self) -> &'static str {
        match self {
            Self::Create(_) => "create",
            Self::Update(_) => "update",
            Self::Delete => "delete",
        }
    }

    pub async fn execute(&self, client: &Client, topic: &str, name: &str) -> Result<(), Error> {
        match self {
            Self::Create(settings) => {
                client.create_schedule(name, topic, *settings.clone()).await.map(drop)
            }
            Self::Update(settings) => {
                client.update_schedule(name, *settings.clone()).await.map(drop)
            }
            Self::Delete => match client.delete_schedule(name).await {
                Err(error) if schedules::is_missing(&error) => Ok(()),
                result => result,
            },
        }
    }
}
