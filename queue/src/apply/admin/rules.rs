//! Applies a create or update record together with its rules: either both take effect or neither does.

use millpond_protocol::rules::{SubscriptionRules, TopicRules};
use millpond_protocol::{ErrorCode, SubscriptionMode, TopicId, WireError};

use super::lanes::rule_conflict;
use crate::apply::consume::flow::needs_queue_mode;
use crate::apply::unknown_topic;
use crate::effect::{Applied, Effect};
use crate::queue::{Queue, RecordMeta};
use crate::record::{Record, Rules, WithRules};
use crate::state::dirty;

impl Queue {
    pub(crate) fn apply_with_rules(
        &mut self,
        at: RecordMeta,
        with: &WithRules<'_>,
        out: &mut Vec<Effect>,
    ) -> Applied {
        let (record, rules) = with.parts();
        if let Err(refused) = self.check_rules(record, rules) {
            return refused;
        }
        // An update may replace a retention with a history. Turn the history on first, or the
        // update would delete the messages that the retention has been keeping.
        if let (Rules::Topic(rules), Record::TopicUpdate { topic, .. }) = (rules, record)
            && rules.history_ms.is_some_and(|ms| ms > 0)
            && self.check_update(record).is_ok()
        {
            self.change_topic_rules(*topic, rules);
        }
        // On success the inner record has marked the snapshot chunk that also holds the rules.
        let outcome = self.apply_record(at, record, out);
        match (rules, record, &outcome) {
            (Rules::Topic(rules), _, Applied::TopicCreated(id))
            | (Rules::Topic(rules), Record::TopicUpdate { topic: id, .. }, Applied::Done) => {
                self.change_topic_rules(*id, rules);
            }
            (Rules::Subscription(rules), _, Applied::SubscriptionCreated(id))
            | (
                Rules::Subscription(rules),
                Record::SubscriptionUpdate { subscription: id, .. },
                Applied::Done,
            ) => {
                self.change_rules(*id, rules, at.timestamp);
            }
            _ => {}
        }
        outcome
    }

    /// Returns the error with which `apply` would refuse an update of a topic or a subscription. Other records pass.
    pub(crate) fn check_update(&self, record: &Record<'_>) -> Result<(), WireError> {
        let checked = || {
            if let Record::WithRules(with) = record {
                let (record, rules) = with.parts();
                self.check_rules(record, rules)?;
            }
            match record.without_rules() {
                Record::TopicUpdate { topic, patch } => {
                    let topic = self.topics.get(topic).ok_or_else(unknown_topic)?;
                    topic.config.patched(patch).check().map_err(invalid)
                }
                Record::SubscriptionUpdate { subscription, patch } => {
                    self.check_subscription_update(*subscription, patch)
                }
                _ => Ok(()),
            }
        };
        match checked() {
            Err(Applied::Error(error)) => Err(error),
            _ => Ok(()),
        }
    }

    fn check_rules(&self, record: &Record<'_>, rules: &Rules) -> Result<(), Applied> {
        let rules = match rules {
            Rules::Topic(rules) => return rules.check().map_err(invalid),
            Rules::Subscription(rules) => rules,
        };
        rules.check().map_err(invalid)?;
        self.legacy_check_rules(rules).map_err(Applied::Error)?;
        if needs_queue_mode(rules) && self.configures_stream(record) {
            let text = "push delivery, order by key, fair sharing, priorities, filters, an order of tasks, rate limits, circuit breakers, \
                        limits on retries and dropping expired messages need a queue subscription, but this is a stream subscription";
            return Err(Applied::error(ErrorCode::WrongMode, text));
        }
        self.conflict_in(record, rules).map_or(Ok(()), |text| Err(invalid(text)))
    }

    /// Updates a topic's rules without checking them.
    pub(crate) fn change_topic_rules(&mut self, id: TopicId, changes: &TopicRules) {
        if let Some(topic) = self.topics.get_mut(&id) {
            topic.rules = topic.rules.updated(changes);
            self.dirty.mark(dirty::topic(id, 0));
        }
        self.drop_unwanted_history(id);
        self.rescan_spent(id);
    }

    fn conflict_in(
        &self,
        record: &Record<'_>,
        changes: &SubscriptionRules,
    ) -> Option<&'static str> {
        match record {
            Record::SubscriptionCreate { topic, .. }
                if changes.block_key_on_dead == Some(true)
                    && self.topics.get(topic)?.is_dead_letter =>
            {
                Some(
                    "a subscription of a dead-letter topic has no dead letters that could block a key; let keys continue",
                )
            }
            Record::SubscriptionUpdate { subscription, .. } => {
                rule_conflict(Some(&self.subscriptions.get(subscription)?.rules), changes)
            }
            _ => rule_conflict(None, changes),
        }
    }

    fn configures_stream(&self, record: &Record<'_>) -> bool {
        let config = match record {
            Record::SubscriptionCreate { config, .. } => Some(config),
            Record::SubscriptionUpdate { subscription, .. } => {
                self.subscription_config(*subscription)
            }
            _ => None,
        };
        config.is_some_and(|config| config.mode == SubscriptionMode::Stream)
    }
}

fn invalid(problem: impl ToString) -> Applied {
    Applied::error(ErrorCode::InvalidPolicy, problem.to_string())
}
