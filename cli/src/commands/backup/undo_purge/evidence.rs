//! Decides which of the unfinished jobs in the backups were purged.
//!
//! If the backups reach the purge, all were. Otherwise some may have finished in between, and the broker must tell. Its
//! history names the latest purged jobs, and its ledger counts all. A job that it does not name is settled by that count.

use futures_util::{StreamExt, TryStreamExt, stream};
use millpond_broker::internal::PurgedTopic;
use millpond_client::{
    Client, MessageOutcome, MessageState, Offset, SubscriptionMode, TopicDetails,
};

use super::{Meter, step};
use crate::failure::Failure;
use crate::output::Format;
use crate::values::timestamp;

/// The most questions to the broker at a time.
const QUESTIONS_MAX: usize = 32;

#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Fate {
    Purged,
    /// It is finished, dead, or still in the queue.
    NotPurged,
    Unknown,
}

pub struct Evidence {
    /// The number of unfinished jobs in the backups.
    pub jobs: u64,
    /// False if the topic was deleted and created again.
    pub is_same_topic: bool,
    /// The most jobs that were sent after the backups end, and were purged.
    pub beyond_backups: u64,
    pub has_later_purge: bool,
    /// What the broker says of each job, by rising offset. It is empty if the broker was not asked.
    fates: Vec<Fate>,
    /// The fate of the jobs that the broker does not name.
    unnamed: Fate,
}

/// The jobs of which the broker says that they were purged, and those of which it knows nothing.
#[derive(Copy, Clone, Default)]
struct Tally {
    purged: u64,
    unknown: u64,
}

impl Evidence {
    /// Fails if the broker shows no purge after the state in the backups.
    pub async fn gather(
        client: &Client,
        old: &PurgedTopic,
        format: Format,
    ) -> Result<Self, Failure> {
        let name = &old.view.name;
        let TopicDetails { view, ledger, .. } = client.topic_details(name).await?;
        let mut jobs = 0;
        for offset in offsets(old) {
            offset?;
            jobs += 1;
        }
        let mut evidence = Self {
            jobs,
            is_same_topic: view.id == old.view.id,
            beyond_backups: 0,
            has_later_purge: false,
            fates: Vec::new(),
            unnamed: if old.has_purge { Fate::Purged } else { Fate::Unknown },
        };
        if !evidence.is_same_topic {
            return Ok(evidence);
        }
        let purged = ledger.map_or(0, |ledger| ledger.purged.saturating_sub(old.purged));
        // The topic's ledger has a job under its first outcome, so it may miss a purge in one of several subscriptions.
        let is_counted = old.view.subscriptions <= 1 && view.subscriptions <= 1;
        if view.first < old.view.next || (!old.has_purge && is_counted && purged == 0) {
            let time = timestamp::rfc3339(old.time);
            return Err(Failure::Refused(format!(
                "no purge of topic {name} has removed jobs since {time}, or it is still running; choose a time before the purge"
            )));
        }
        if old.has_purge {
            evidence.has_later_purge = purged > jobs + old.unclaimed();
            return Ok(evidence);
        }
        let later = old.view.next.0..view.first.0;
        if !is_counted {
            evidence.beyond_backups = later.end - later.start;
            return Ok(evidence);
        }

        let mut own = Tally { purged: 0, unknown: jobs };
        let mut others = Tally { purged: 0, unknown: later.end - later.start };
        let subscriptions = client.subscriptions(name).await?;
        let mut queues = subscriptions.iter();
        let queue = queues.find(|it| it.config.mode == SubscriptionMode::Queue);
        if let Some(queue) = queue.filter(|_| settle(purged, own, others).0 == Fate::Unknown) {
            let keep = |fate| evidence.fates.push(fate);
            own = ask(client, name, &queue.name, offsets(old), jobs, format, keep).await?;
            if own.purged < purged {
                let later = later.map(|offset| Ok(Offset(offset)));
                others =
                    ask(client, name, &queue.name, later, others.unknown, format, drop).await?;
            }
        }
        (evidence.unnamed, evidence.beyond_backups) = settle(purged, own, others);
        Ok(evidence)
    }

    /// Returns whether the unfinished job at this index is to be returned.
    pub fn may_be_purged(&self, index: u64) -> bool {
        self.fate(index) != Fate::NotPurged
    }

    /// Returns whether the evidence leaves it unknown if the purge removed the job at this index.
    /// Returning such a job may make it run twice.
    pub fn is_doubtful(&self, index: u64) -> bool {
        self.fate(index) == Fate::Unknown
    }

    fn fate(&self, index: u64) -> Fate {
        let named = usize::try_from(index).ok().and_then(|at| self.fates.get(at));
        match named {
            None | Some(Fate::Unknown) => self.unnamed,
            Some(fate) => *fate,
        }
    }
}

/// Returns the fate of the unnamed jobs in the backups, and the most later jobs that can have been purged. `purged` is
/// the ledger's count of both.
fn settle(purged: u64, own: Tally, later: Tally) -> (Fate, u64) {
    let unnamed = purged.saturating_sub(own.purged + later.purged);
    let fate = match unnamed {
        0 => Fate::NotPurged,
        _ if unnamed >= own.unknown + later.unknown => Fate::Purged,
        _ => Fate::Unknown,
    };
    (fate, later.purged + later.unknown.min(unnamed))
}

fn offsets(old: &PurgedTopic) -> impl Iterator<Item = Result<Offset, Failure>> {
    let after = |from: Offset| old.next(from).map_err(Failure::from).transpose();
    std::iter::successors(after(Offset(0)), move |last| after(last.as_ref().ok()?.next()))
}

/// Asks the broker about each of `total` offsets, and passes the answers to `keep` in order.
async fn ask(
    client: &Client,
    topic: &str,
    subscription: &str,
    offsets: impl Iterator<Item = Result<Offset, Failure>>,
    total: u64,
    format: Format,
    mut keep: impl FnMut(Fate),
) -> Result<Tally, Failure> {
    let meter = Meter::new(format, "asking the broker", |count| count.to_string());
    let question = |offset: Result<Offset, Failure>| async move {
        let explanation = client.explain(topic, subscription, offset?).await?;
        Ok::<_, Failure>(match (explanation.outcome, explanation.state) {
            (Some(MessageOutcome::Purged), _) => Fate::Purged,
            (None, None | Some(MessageState::Acked | MessageState::Gone)) => Fate::Unknown,
            _ => Fate::NotPurged,
        })
    };
    let mut answers = Box::pin(stream::iter(offsets).map(question).buffered(QUESTIONS_MAX));
    let mut tally = Tally::default();
    let mut done = 0;
    while let Some(fate) = answers.try_next().await? {
        tally.purged += u64::from(fate == Fate::Purged);
        tally.unknown += u64::from(fate == Fate::Unknown);
        keep(fate);
        done += 1;
        step(&meter, done, total).await;
    }
    Ok(tally)
}
