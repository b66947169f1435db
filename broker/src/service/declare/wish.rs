//! The settings that code wants for one object, and the updates that set some of them.

use millpond_api::settings::{
    Change, Settings, Spelling, SubscriptionChange, TopicChange, TopicSettings, doubts, resolve,
};
use millpond_protocol::call::{
    CreateSchedule, ScheduleName, ScheduleSettings, UpdateSchedule, task_among,
};
use millpond_protocol::{ErrorCode, WireError};
use millpond_queue::check_schedule;

use super::merge::OWN_TASK;
use crate::shard::admin::command::{Mutation, Target, UpdateSubscription, UpdateTopic};
use crate::shard::admin::declared::values::{self, Current, Values};
use crate::shard::admin::declared::{Name, Observed};
use crate::shard::time::calendar::CronCalendar;

/// The history with which the libraries create a topic that states neither a history nor a retention.
const LIBRARY_HISTORY_MS: u64 = 24 * 3_600_000;

/// The settings in a request.
#[derive(Clone)]
pub enum Stated {
    Topic(TopicChange),
    Subscription(SubscriptionChange),
    Schedule(Box<ScheduleSettings>),
}

pub struct Wish {
    given: Stated,
    /// The settings that the code states, and those that they move.
    pub(super) stated: Values,
    /// The settings of an object that a library creates.
    whole: Current,
    /// The settings that a new object may have without anyone having chosen them.
    defaults: Vec<Current>,
}

impl Wish {
    /// Fails if no object could be created with these settings.
    pub fn new(name: &Name, given: Stated) -> Result<Self, WireError> {
        let (stated, whole, defaults) = match &given {
            Stated::Topic(change) => {
                let mut settings = new_settings(change)?;
                let stated = values::stated(change, &settings);
                if !change.gives("history") {
                    settings.rules.history_ms = Some(LIBRARY_HISTORY_MS);
                }
                let mut of_library = TopicSettings::default();
                of_library.rules.history_ms = Some(LIBRARY_HISTORY_MS);
                let defaults = [TopicSettings::default(), of_library];
                let defaults = Vec::from(defaults.map(Current::Topic));
                (stated, Current::Topic(settings), defaults)
            }
            Stated::Subscription(change) => {
                let mut settings = new_settings(change)?;
                if let Name::Subscription { topic, name } = name {
                    settings = values::with_implicit_dead_letter(settings, topic, name);
                }
                let defaults = Current::Subscription(Box::default());
                (
                    values::stated(change, &settings),
                    Current::Subscription(Box::new(settings)),
                    vec![defaults],
                )
            }
            Stated::Schedule(settings) => {
                check_schedule::<CronCalendar>(settings)?;
                let whole = values::of_schedule(settings);
                (
                    whole.clone(),
                    Current::Schedule(whole),
                    vec![Current::Schedule(values::of_schedule(&ScheduleSettings::new()))],
                )
            }
        };
        Ok(Self { given, stated, whole, defaults })
    }

    /// Returns the command that creates a missing schedule. A schedule that is switched off is not needed.
    pub(super) fn new_schedule(&self, name: &Name) -> Option<CreateSchedule> {
        let (Name::Schedule { topic, name }, Stated::Schedule(settings)) = (name, &self.given)
        else {
            return None;
        };
        (settings.paused != Some(true)).then(|| CreateSchedule {
            name: name.clone(),
            topic: topic.clone(),
            settings: (**settings).clone(),
        })
    }

    /// Returns the task whose jobs a schedule sends.
    pub(super) fn scheduled_task(&self) -> Option<&str> {
        let Stated::Schedule(settings) = &self.given else {
            return None;
        };
        task_among(settings.headers.iter().flatten().map(|(name, value)| (&**name, &**value)))
    }

    /// Returns the value that the code states for a setting, or else its default.
    pub(super) fn value(&self, setting: &str) -> String {
        let stated = self.stated.get(setting).cloned();
        stated.unwrap_or_else(|| self.whole.value(setting))
    }

    /// Returns an object's values of the settings that are declared, now or before.
    pub(super) fn current_values(&self, seen: &Observed) -> Values {
        let stated = &self.stated;
        let declared = &seen.declared.settings;
        // This is the usual case in a repeat, and spares the formatting.
        if seen.current == self.whole
            && declared.keys().all(|it| stated.contains_key(it) || it == OWN_TASK)
        {
            return stated.clone();
        }
        seen.current.values(|it| stated.contains_key(it) || declared.contains_key(it))
    }

    /// Returns the stated settings together with a topic's default history.
    pub(super) fn stated_with_history(&self) -> Values {
        let mut stated = self.stated.clone();
        if matches!(self.given, Stated::Topic(_)) {
            stated.insert("history".to_owned(), self.value("history"));
        }
        stated
    }

    /// Returns the settings whose values may have been meant differently, each with a warning.
    pub(super) fn doubts(&self) -> &[(&'static str, String)] {
        match &self.given {
            Stated::Topic(change) => doubts(change),
            Stated::Subscription(change) => doubts(change),
            Stated::Schedule(_) => &[],
        }
    }

    pub(super) fn is_default(&self, setting: &str, value: &str) -> bool {
        self.defaults.iter().any(|it| it.value(setting) == value)
    }

    /// Returns the update that makes these changes, or `None` if there are none.
    pub(super) fn update(
        &self,
        name: &Name,
        current: &Current,
        changes: &Values,
    ) -> Result<Option<Mutation>, WireError> {
        if changes.is_empty() {
            return Ok(None);
        }
        let invalid = |text| WireError::new(ErrorCode::InvalidPolicy, text);
        Ok(Some(match (name.clone(), current, &self.given) {
            (Name::Topic(name), Current::Topic(current), _) => {
                let change = values::table_change(current, changes).map_err(invalid)?;
                Mutation::UpdateTopic(UpdateTopic { name, change })
            }
            (
                Name::Subscription { topic, name: subscription },
                Current::Subscription(current),
                _,
            ) => {
                let change = values::table_change(&**current, changes).map_err(invalid)?;
                let at = Target { topic, subscription };
                Mutation::UpdateSubscription(UpdateSubscription { at, change })
            }
            (Name::Schedule { topic, name }, _, Stated::Schedule(new)) => {
                let settings = values::schedule_change(new, |name| changes.contains_key(name));
                let schedule = ScheduleName { name, topic: Some(topic) };
                Mutation::UpdateSchedule(UpdateSchedule { schedule, settings })
            }
            _ => unreachable!("the name, the object and the wish are of one kind"),
        }))
    }
}

fn new_settings<S: Settings>(change: &Change<S>) -> Result<S, WireError> {
    let resolved = resolve(None, change).map_err(|refusal| refusal.error(Spelling::Keys))?;
    Ok(resolved.settings)
}
