//! The three-way merge of one object: its current settings, what code declared before, and what it declares now.
//!
//! Two rules decide each setting. The first chooses between this declaration and the remembered one. The second keeps
//! the current value if an operator has changed it.

use std::collections::{BTreeMap, BTreeSet};

use millpond_protocol::Timestamp;
use millpond_queue::{Declared, DeclaredSetting};
use xxhash_rust::xxh3::xxh3_64;

use super::{Contests, Wish};
use crate::shard::admin::declared::related::QUALIFIERS;
use crate::shard::admin::declared::values::{PAUSED, RUNNING, Values};
use crate::shard::admin::declared::{Name, Observed};

/// The number of different declarations that an object remembers. An older one counts as new.
const FINGERPRINTS_MAX: usize = 32;
/// The number of subscriptions that are stored with a setting to identify the application that declared it.
const OWNERS_MAX: usize = 4;
/// For this long after its removal from the code, a setting is protected from older senders that still state it.
const REMOVAL_PROTECTED_MS: u64 = 24 * 3_600_000;

/// An entry among a schedule's declared settings. It names the schedule's task once a worker of that task has declared it.
pub const OWN_TASK: &str = "own_task";

/// The program behind a declaration.
pub struct Declarer {
    /// The subscriptions of its application, as `TOPIC/NAME`. Empty if the program only sends.
    pub subscriptions: BTreeSet<String>,
    pub tasks: WorkerTasks,
    pub is_repeat: bool,
}

/// The tasks that a program runs, by their topic.
#[derive(Clone, Default)]
pub struct WorkerTasks(BTreeMap<String, BTreeSet<String>>);

impl WorkerTasks {
    pub fn add(&mut self, topic: &str, tasks: impl Iterator<Item = String>) {
        self.0.entry(topic.to_owned()).or_default().extend(tasks);
    }

    pub fn has(&self, topic: &str, task: &str) -> bool {
        self.0.get(topic).is_some_and(|tasks| tasks.contains(task))
    }
}

pub struct Merge {
    /// What to remember if none of the changes is made.
    pub declared: Declared,
    pub changes: Values,
    /// The settings for which another program's declaration counts.
    pub waiting: Vec<String>,
    pub overridden: Vec<String>,
    /// The settings that do not change because they belong with an overridden one, each with the name of that.
    pub dependent: Values,
}

impl Declarer {
    pub fn is_worker(&self) -> bool {
        !self.subscriptions.is_empty()
    }

    /// Returns the subscriptions that identify this application to an object. Those of the object's topic come first.
    fn owners_of(&self, name: &Name) -> Vec<String> {
        let prefix = format!("{}/", name.topic());
        let (mut near, far): (Vec<_>, Vec<_>) =
            self.subscriptions.iter().partition(|it| it.starts_with(&prefix));
        match name {
            Name::Subscription { name, .. } => return vec![prefix + name],
            Name::Topic(_) if !near.is_empty() => {}
            // A schedule is often removed together with its queue.
            _ => near.extend(far),
        }
        near.into_iter().take(OWNERS_MAX).cloned().collect()
    }
}

/// The application that sends a declaration.
pub struct Sender<'a> {
    pub declarer: &'a Declarer,
    /// Whether the declaration of another object has shown the code to be new.
    pub is_deployment: bool,
}

/// Merges a declaration with an object's settings. `current` needs only those that are declared, now or before.
///
/// `contests` is `None` if the caller's token may change nothing. Such a caller must not delay or speed up a rollback.
pub fn merge(
    name: &Name,
    wish: &Wish,
    Sender { declarer, is_deployment }: Sender<'_>,
    seen: &Observed,
    current: &Values,
    contests: Option<&Contests>,
    now: Timestamp,
) -> Merge {
    let mut merge = Merge {
        declared: seen.declared.clone(),
        changes: Values::new(),
        waiting: Vec::new(),
        overridden: Vec::new(),
        dependent: Values::new(),
    };
    let is_new_code = is_deployment || is_new_code(seen, wish, declarer);
    remember(&mut merge.declared.fingerprints, fingerprint(&wish.stated, declarer));
    let mut awaits_owner = false;
    let owners = declarer.owners_of(name);
    for (setting, current) in current {
        let stated = wish.stated.get(setting);
        let wanted = &wish.value(setting);
        let before = seen.declared.settings.get(setting);
        let is_owner = before
            .is_some_and(|it| it.owners.iter().any(|one| declarer.subscriptions.contains(one)));
        // Another application, or a program that only sends, need not know every setting.
        if stated.is_none() && !is_owner {
            continue;
        }

        let is_pause = setting == PAUSED;
        let follows = match before {
            Some(before) if is_pause => *current == before.expected,
            Some(before) => *current == before.expected || Some(current) == before.stated.as_ref(),
            None => wish.is_default(setting, current),
        };
        // An operator's pause needs no warning.
        let is_paused_by_operator = is_pause && !follows && current != RUNNING;
        if !follows && !is_paused_by_operator && current != wanted && stated.is_some() {
            merge.overridden.push(setting.clone());
        }

        // Code that the broker has never seen is a new deployment. Code that it has seen is either an old worker during
        // a deployment or a rollback, and only waiting can tell them apart.
        let is_different = before.is_none_or(|before| before.stated.as_ref() != stated);
        if let Some(before) = before.filter(|_| is_different) {
            let is_deployment = is_new_code && (declarer.is_worker() || before.owners.is_empty());
            let is_unclaimed = before.stated.is_none()
                && !is_owner
                && (declarer.is_worker() || now > before.since.plus_ms(REMOVAL_PROTECTED_MS));
            let is_held_up = |it: &Contests| !it.contest(name, setting, declarer, now);
            if !is_deployment && !is_unclaimed && contests.is_some_and(is_held_up) {
                merge.waiting.extend((follows && current != wanted).then(|| setting.clone()));
                continue;
            }
        }
        if let Some(contests) = contests {
            contests.end(name, setting);
        }

        let mut after = match before.filter(|_| !is_different) {
            Some(before) => before.clone(),
            None => DeclaredSetting {
                stated: stated.cloned(),
                expected: String::new(),
                owners: Vec::new(),
                since: now,
            },
        };
        if seen.ownerless.contains(setting) && declarer.is_worker() {
            after.owners.clear();
        }
        // The list only grows, so that workers with different handlers do not keep rewriting it.
        if is_owner || after.owners.is_empty() {
            let new =
                Vec::from_iter(owners.iter().filter(|it| !after.owners.contains(it)).cloned());
            after.owners.extend(new);
            after.owners.truncate(OWNERS_MAX);
        }
        if is_paused_by_operator {
            // The pause stays even if the code switches the schedule off and on again.
            RUNNING.clone_into(&mut after.expected);
        } else if current == wanted || !follows {
            wanted.clone_into(&mut after.expected);
        } else {
            after.expected.clone_from(current);
            merge.changes.insert(setting.clone(), wanted.to_owned());
            // Its application has declared this value, and has been refused. Only that knows what else belongs with it.
            awaits_owner |= matches!(name, Name::Topic(_))
                && !is_different
                && !is_owner
                && !seen.ownerless.contains(setting);
        }
        merge.declared.settings.insert(setting.clone(), after);
    }
    if awaits_owner {
        merge.changes.clear();
    }
    merge.hold_dependent_changes();
    note_own_task(&mut merge, name, wish, declarer, now);
    merge
}

/// Keeps the entry [`OWN_TASK`]. A worker that serves only other queues declares the schedule too, and leaves it alone.
/// Whoever resumes the schedule decides anew, because the schedule may have moved to a program that seldom runs.
fn note_own_task(merge: &mut Merge, name: &Name, wish: &Wish, by: &Declarer, now: Timestamp) {
    let task = wish.scheduled_task();
    let is_resumed = merge.changes.get(PAUSED).is_some_and(|value| value == RUNNING);
    let declared = &mut merge.declared;
    if !is_resumed && declared.settings.get(OWN_TASK).and_then(|it| it.stated.as_deref()) == task {
        return;
    }
    declared.settings.remove(OWN_TASK);
    if let Some(task) = task.filter(|task| by.tasks.has(name.topic(), task)) {
        let entry = DeclaredSetting {
            stated: Some(task.to_owned()),
            expected: task.to_owned(),
            owners: Vec::new(),
            since: now,
        };
        declared.settings.insert(OWN_TASK.to_owned(), entry);
    }
}

impl Merge {
    /// Takes back the changes that would be wrong without a setting that waits or is overridden.
    fn hold_dependent_changes(&mut self) {
        if !self.waiting.is_empty() {
            self.waiting.extend(std::mem::take(&mut self.changes).into_keys());
        }
        for (qualifier, qualified) in QUALIFIERS {
            let overridden = self.overridden.iter().find(|it| qualified.contains(&it.as_str()));
            let Some(overridden) = overridden.filter(|_| self.changes.contains_key(*qualifier))
            else {
                continue;
            };
            for setting in qualified.iter().chain([qualifier]) {
                if let Some((setting, _)) = self.changes.remove_entry(*setting) {
                    self.dependent.insert(setting, overridden.clone());
                }
            }
        }
    }
}

/// Returns whether an object has not had this declaration lately.
pub fn is_new_code(seen: &Observed, wish: &Wish, declarer: &Declarer) -> bool {
    let is_known =
        |stated: &Values| seen.declared.fingerprints.contains(&fingerprint(stated, declarer));
    // The same code states a queue's default history or leaves it out, depending on the settings that its worker finds.
    !is_known(&wish.stated) && !is_known(&wish.stated_with_history())
}

fn fingerprint(stated: &Values, declarer: &Declarer) -> u64 {
    let mut text = String::from_iter(stated.values().map(String::as_str));
    // Senders have their own fingerprints. Otherwise deploying a web process first would make its workers' code look old.
    text.extend((!declarer.is_worker()).then_some("sender"));
    xxh3_64(text.as_bytes())
}

/// Adds the fingerprint of a declaration, unless it is known.
fn remember(fingerprints: &mut Vec<u64>, fingerprint: u64) {
    if !fingerprints.contains(&fingerprint) {
        fingerprints.drain(..fingerprints.len().saturating_sub(FINGERPRINTS_MAX - 1));
        fingerprints.push(fingerprint);
    }
}
