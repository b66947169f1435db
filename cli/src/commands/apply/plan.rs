//! Compares a topic file with a broker, and orders the steps from one to the other.
//!
//! 1. Topics, so that a dead-letter topic gets its declared settings before the broker creates it with the defaults.
//! 2. Subscriptions of ordinary topics.
//! 3. Subscriptions of dead-letter topics. Created earlier, they would get dead-letter topics of their own.
//! 4. Schedules, so that their first messages find their subscriptions.
//! 5. Deletions, so that a failure leaves too much rather than too little.
//!
//! A topic's update that can lose messages is listed with the topics, but made after the subscriptions. See [`super::order`].

use std::collections::{BTreeMap, BTreeSet};

use millpond_api::json::attempts_warning;
use millpond_api::settings::{
    Change, Resolved, Settings, SettingsError, Spelling, SubscriptionSettings, resolve,
};
use millpond_client::{StartAt, SubscriptionConfig, SubscriptionMode};
use millpond_protocol::name::{check_topic, default_dead_letter};
use millpond_protocol::push;
use millpond_queue::counted;

use super::cautions;
use super::prune::{Kept, PruneArgs, Pruning};
use super::step::Step;
use crate::admin::replay;
use crate::admin::topic_file::live::{Live, LiveSubscription, LiveTopic};
use crate::admin::topic_file::read::{DeclaredSubscription, DeclaredTopic, TopicFile};
use crate::failure::{Problem, Problems};

#[derive(Default)]
pub struct Plan {
    pub steps: Vec<Step>,
    pub warnings: Vec<String>,
    /// The objects that `--prune` leaves alone.
    pub kept: Vec<Kept>,
    /// The number of deletions that `--prune` would add.
    pub prunable: usize,
}

/// A declared subscription, and the broker's subscription of that name.
struct Pair<'a> {
    topic: &'a str,
    name: &'a str,
    wanted: &'a DeclaredSubscription,
    current: Option<&'a LiveSubscription>,
}

impl Plan {
    /// Fails with every reason for which the broker is known to refuse a step.
    pub fn new(file: &TopicFile, live: &Live, prune: PruneArgs) -> Result<Self, Problems> {
        let mut plan = Self::default();
        let mut problems = Vec::new();
        let mut pairs = Vec::new();
        for (topic, wanted) in &file.topics {
            let current = live.get(topic);
            if let Err(error) = plan.add_topic(file, topic, wanted, current) {
                let text = format!("topic {topic}: {}", error.message(Spelling::Keys));
                problems.push(Problem::at(wanted.line, &text));
            }
            pairs.extend(wanted.subscriptions.iter().map(|(name, wanted)| Pair {
                topic,
                name,
                wanted,
                current: current.and_then(|topic| topic.subscriptions.get(name)),
            }));
        }
        let targets: BTreeSet<String> = pairs.iter().filter_map(Pair::target).collect();
        // A topic stays a dead-letter topic after its last source is gone.
        let is_dead = |topic: &str| {
            targets.contains(topic)
                || live.get(topic).is_some_and(|topic| topic.view.dead_letters.is_some())
        };
        pairs.sort_by_key(|pair| is_dead(pair.topic));
        let links = links(live, &pairs);
        for pair in &pairs {
            let problem = |key: &str, why: String| {
                let text = format!("subscription {}/{}: {why}", pair.topic, pair.name);
                Problem::at(pair.wanted.line_of(key), &text)
            };
            let current = pair.current.map(|current| &current.settings);
            let wanted = pair.wanted_settings();
            if wanted.push_url().is_some_and(push::is_hidden)
                && wanted.push_url() != current.and_then(SubscriptionSettings::push_url)
            {
                let why = "the URL has no path, because a token without `admin` exported it; give the whole URL";
                problems.push(problem("push", why.to_owned()));
            }
            match resolve_difference(current, &wanted) {
                Ok(None) => continue,
                Ok(Some(resolved)) => {
                    plan.warn(file, pair.wanted.line, pair.warnings(&resolved, file));
                    let step =
                        Step::set_subscription(pair.topic, pair.name, &resolved, pair.wanted);
                    plan.steps.push(step);
                }
                Err(error) => {
                    let key = match error {
                        SettingsError::Fixed(key) => key,
                        _ => "",
                    };
                    problems.push(problem(key, error.message(Spelling::Keys)));
                }
            }
            problems.extend(pair.refuse_start(live).map(|why| problem("from", why)));
            let target = pair.refuse_target(&links, &is_dead);
            problems.extend(target.map(|why| problem("dead_letter", why)));
        }
        plan.steps.extend(super::schedules::steps(file, live, &mut problems));
        let pruning = Pruning::new(file, live, targets, prune);
        if prune.prune {
            plan.steps.extend(pruning.steps);
            plan.kept = pruning.kept;
            problems.extend(pruning.problems);
        } else {
            plan.prunable = pruning.steps.len();
        }
        Problems::refuse(&file.name, problems)?;
        let cautions = plan.steps.iter().flat_map(|step| cautions::of(step, live));
        plan.warnings.extend(cautions);
        Ok(plan)
    }

    fn add_topic(
        &mut self,
        file: &TopicFile,
        name: &str,
        wanted: &DeclaredTopic,
        current: Option<&LiveTopic>,
    ) -> Result<(), SettingsError> {
        let settings = current.map(|topic| &topic.settings);
        let mut declared = wanted.settings.clone();
        if !wanted.gives_history {
            declared.rules.history_ms = settings.and_then(|it| it.rules.history_ms);
        }
        let Some(resolved) = resolve_difference(settings, &declared)? else {
            return Ok(());
        };
        // A subscription that the file changes gets its own warnings.
        let unchanged = current
            .into_iter()
            .flat_map(|topic| &topic.subscriptions)
            .filter(|(name, one)| {
                let declared = wanted.subscriptions.get(*name);
                declared.is_none_or(|declared| declared.settings == one.settings)
            })
            .map(|(name, one)| (name.as_str(), &one.settings.config));
        let dead_letters = current.and_then(|topic| topic.view.dead_letters);
        let mut warnings = resolved.warnings(dead_letters, unchanged, Spelling::Keys);
        warnings.extend(replay::lost_history(&resolved));
        self.warn(file, wanted.line, warnings);
        self.steps.push(Step::set_topic(name, &resolved, wanted.line));
        Ok(())
    }

    fn warn(&mut self, file: &TopicFile, line: usize, warnings: Vec<String>) {
        let place = |text| format!("{}:{line}: {text}", file.name);
        self.warnings.extend(warnings.into_iter().map(place));
    }
}

/// The dead-letter topic of each subscription, by the names of its topic and itself.
type Links<'a> = BTreeMap<(&'a str, &'a str), Option<String>>;

/// Returns the links that exist once the file is applied.
fn links<'a>(live: &'a Live, pairs: &[Pair<'a>]) -> Links<'a> {
    let mut links = Links::new();
    for (topic, current) in live {
        for (name, one) in &current.subscriptions {
            links.insert((topic, name), one.dead_letter_topic().map(str::to_owned));
        }
    }
    links.extend(pairs.iter().map(|pair| ((pair.topic, pair.name), pair.target())));
    links
}

/// Returns whether the dead letters of the topic `from` can end up in the topic `to`.
fn leads_to<'a>(from: &'a str, to: &str, links: &'a Links<'a>) -> bool {
    let mut open = vec![from];
    let mut seen = BTreeSet::new();
    while let Some(topic) = open.pop() {
        let own = links.range((topic, "")..).take_while(|((of, _), _)| *of == topic);
        let targets = own.filter_map(|(_, target)| target.as_deref());
        open.extend(targets.filter(|target| seen.insert(*target)));
    }
    seen.contains(to)
}

/// Resolves the change from the `current` settings to the `wanted` ones. Returns `None` if there is nothing to do.
fn resolve_difference<S: Settings>(
    current: Option<&S>,
    wanted: &S,
) -> Result<Option<Resolved<S>>, SettingsError> {
    if current == Some(wanted) {
        return Ok(None);
    }
    let change = Change::between(current.unwrap_or(&S::default()), wanted);
    resolve(current, &change).map(Some)
}

impl Pair<'_> {
    fn config(&self) -> &SubscriptionConfig {
        &self.wanted.settings.config
    }

    /// Returns the declared settings. If the file or the broker shows only the origin of the push URL, and the origins
    /// agree, the URL counts as unchanged.
    fn wanted_settings(&self) -> SubscriptionSettings {
        let mut wanted = self.wanted.settings.clone();
        let current = self.current.and_then(|one| one.settings.push_url());
        if let Some((current, declared)) = current.zip(wanted.push_url())
            && (push::hidden(current) == declared || push::hidden(declared) == current)
        {
            wanted.rules.push_url = Some(current.to_owned());
        }
        wanted
    }

    /// Returns the broker's subscription if the file leaves its dead-letter topic as it is.
    fn with_same_target(&self) -> Option<&LiveSubscription> {
        self.current
            .filter(|current| current.settings.config.dead_letter == self.config().dead_letter)
    }

    /// Returns the topic that will get the dead letters, unless the subscription's own topic is a dead-letter topic.
    fn target(&self) -> Option<String> {
        match self.with_same_target() {
            Some(current) => current.dead_letter_topic().map(str::to_owned),
            None if self.config().mode == SubscriptionMode::Stream => None,
            None => {
                let named = self.config().dead_letter.clone();
                Some(named.unwrap_or_else(|| default_dead_letter(self.topic, self.name)))
            }
        }
    }

    fn refuse_start(&self, live: &Live) -> Option<String> {
        let (None, StartAt::Offset(offset)) = (self.current, self.wanted.from) else {
            return None;
        };
        let next = live.get(self.topic).map_or(0, |topic| topic.view.next.0);
        (offset.0 > next).then(|| format!("offset {offset} is past the end of the topic, whose next offset is {next}; use \"latest\" for the end"))
    }

    fn refuse_target(&self, links: &Links<'_>, is_dead: &impl Fn(&str) -> bool) -> Option<String> {
        let target = self.target().filter(|_| self.with_same_target().is_none())?;
        if target == self.topic {
            return Some(
                "the dead-letter topic must differ from the subscription's own topic".to_owned(),
            );
        }
        if is_dead(self.topic) && self.current.is_none() && self.config().dead_letter.is_none() {
            return None;
        }
        if let Err(error) = check_topic(&target) {
            return Some(format!(
                "its default dead-letter topic is invalid, so set `dead_letter`: {error}"
            ));
        }
        if leads_to(&target, self.topic, links) {
            return Some(format!(
                "the dead letters of {target} would lead back to {}; choose another topic",
                self.topic
            ));
        }
        let view = &self.current?.view;
        (view.dead > 0 && !view.dead_letter.is_empty() && view.dead_letter != target).then(|| {
            let letters = counted(view.dead, "dead letter");
            format!("it has {letters} in {}; redrive or purge them before changing the dead-letter topic", view.dead_letter)
        })
    }

    fn warnings(&self, resolved: &Resolved<SubscriptionSettings>, file: &TopicFile) -> Vec<String> {
        let topic = &file.topics[self.topic].settings.config;
        let change = &resolved.change;
        // The reader has already warned of the values themselves.
        let of_values = change.warnings(Spelling::Keys).len();
        let mut warnings = resolved.warnings(topic, Spelling::Keys).split_off(of_values);
        warnings.extend(self.current.and_then(|it| attempts_warning(&it.declared, change)));
        warnings
    }
}
