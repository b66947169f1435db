//! The jobs that wait for an attempt's ack, including those whose calls this attempt skips.
//!
//! `send_on_ack` only adds a job to a list. A retry skips finished steps and resumes loops from saved values, so it would lose
//! the jobs of that code. Two rules say which jobs are stored in the broker for it:
//!
//! 1. Code outside steps runs again, so its jobs are not stored.
//! 2. A step stores the jobs made inside it. A save stores those made since the attempt first read the saved name.
//!
//! The step or value that has stored a job is its *owner*. Every later ack has a job with an owner. An attempt *reaches* that
//! job when it skips the step or reads the value, which gives the job its place in the ack.
//! `sdk/python/src/millpond/_pending_sends.py` opens with a worked example, and explains the other terms.
//!
//! The rules and the digests are frozen. `docs/internals/libraries.md` has all of them, and the tables that pin them.

pub(super) mod step_calls;
pub(super) mod stored_sends;

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use bytes::Bytes;
use millpond_protocol::WireError;
use millpond_protocol::ack_and_publish::check_outputs;
use millpond_protocol::call::SavedValue;
use serde_json::{Value, json};

use self::step_calls::{CallId, CallState, Scope, StepCalls};
use self::stored_sends::{Note, StoredSends, ranges_of};
use super::stored_form;
use super::tree::JobTree;

const FINGERPRINT_DIGITS: usize = 8;
/// As many as one ack has jobs.
const FINGERPRINTS_MAX: usize = 1_000;

/// An index into [`AckSends::all`].
type SendId = usize;

/// The jobs of an ack, within its limits.
#[derive(Default)]
pub(super) struct AckSends {
    pub calls: StepCalls,
    all: Vec<AckSend>,
    /// The jobs that this attempt has made or reached.
    order: Vec<SendId>,
    /// The stored jobs that it has neither reached nor made again.
    waiting: Vec<SendId>,
    /// Counts the attempt's sends, first reads and steps.
    clock: u64,
    read_at: HashMap<String, u64>,
    /// A hash of each value that this attempt has read or saved, except those of steps.
    position: BTreeMap<String, u64>,
    /// By identity, the stored jobs that this attempt has not made again.
    stored_copies: HashMap<String, Vec<SendId>>,
    by_part_key: HashMap<Bytes, Vec<SendId>>,
    /// For each name that was saved without a read, the jobs that its read would add.
    if_read: BTreeMap<String, Vec<SendId>>,
    /// Those of the names whose jobs did not fit.
    lost_if_read: BTreeSet<String>,
    /// The fingerprints of the jobs without an owner that earlier attempts have made, and this one has not.
    left_out: Vec<String>,
    /// The overflow record of an earlier attempt, until this one has made all the jobs that it stands for.
    missing: Option<Value>,
    /// At least the size of the ack. It saves counting at each call.
    totals: Totals,
    stored: StoredSends,
}

/// One call of `send_on_ack`. Its times are readings of the attempt's clock.
#[derive(Default)]
struct AckSend {
    job: JobTree,
    scope: Scope,
    /// When this attempt has made or reached it, or else 0.
    made_at: u64,
    /// The step or the value that has stored it.
    owner: Option<Owner>,
    /// When this attempt began or skipped that step, or first read that value. Of two owners, the earlier is the outer.
    owner_reached_at: u64,
    /// The call whose end has stored it.
    stored_by: Option<CallId>,
    json: OnceCell<String>,
    fingerprint: OnceCell<String>,
}

enum Owner {
    Name(String),
    /// The job is stored, but the index does not mention it.
    Unknown,
}

/// The jobs that one step or save stores. They wait for the request that has its value, because an earlier request must
/// not store them.
pub(super) struct SendsToStore {
    name: String,
    /// Each has the time at which the attempt reached the name.
    owned: Vec<(SendId, u64)>,
    if_read: Option<Vec<SendId>>,
}

#[derive(Clone, Default)]
struct Totals {
    /// The number of messages for each queue.
    counts: Vec<(String, u32)>,
    bytes: usize,
}

impl AckSends {
    /// Takes the jobs of the earlier attempts out of their saved values.
    pub fn restore(values: &mut BTreeMap<String, String>) -> Result<Self, String> {
        let (stored, earlier) = StoredSends::restore(values)?;
        let restored = |job| AckSend { job, owner: Some(Owner::Unknown), ..AckSend::default() };
        let all = earlier.jobs.into_iter().map(restored).collect();
        let mut sends = Self { all, missing: earlier.overflow, stored, ..Self::default() };
        for note in earlier.notes {
            sends.restore_note(note);
        }
        for id in 0..sends.all.len() {
            let identity = stored_form::identity(&sends.all[id].job);
            sends.stored_copies.entry(identity).or_default().push(id);
            if sends.all[id].owner.is_some() {
                sends.count(id);
            }
            match sends.all[id].owner {
                Some(Owner::Unknown) => sends.order.push(id),
                _ => sends.waiting.push(id),
            }
        }
        Ok(sends)
    }

    /// Records that the handler has asked for a value, whether or not it exists.
    pub fn note_read(&mut self, name: &str, scope: &Scope) {
        if !self.read_at.contains_key(name) {
            let now = self.tick();
            self.read_at.insert(name.to_owned(), now);
        }
        for id in self.if_read.get(name).cloned().unwrap_or_default() {
            let has_failed =
                self.is_dropped(id) || self.calls.is_beside_failure(&self.all[id].scope);
            // The others were made by code that is running again.
            if self.all[id].owner.is_none() && (self.all[id].made_at == 0 || has_failed) {
                self.all[id].owner = Some(Owner::Name(name.to_owned()));
                note_repeat(&mut self.left_out, &self.all[id]);
            }
        }
        self.reach(name, scope);
    }

    /// Adds a value of an earlier attempt to the position, unless this one has replaced it.
    pub fn note_earlier_value(&mut self, name: &str, json: &str) {
        if !self.position.contains_key(name) {
            self.note_save(name, json);
        }
    }

    /// Makes a value part of the position.
    pub fn note_save(&mut self, name: &str, json: &str) {
        // Parsing sorts the keys, whose order in a `HashMap` differs between attempts.
        let value = serde_json::from_str::<Value>(json).unwrap_or_else(|_| Value::from(json));
        let text = json!([name, value]).to_string();
        self.position.insert(name.to_owned(), hash(text.bytes()));
    }

    /// Puts the stored jobs of a name into the order, because the attempt has read it or has skipped its step.
    pub fn reach(&mut self, name: &str, scope: &Scope) {
        for id in std::mem::take(&mut self.waiting) {
            if self.all[id].owner_name() == Some(name) {
                self.append(id, scope.clone())
            } else {
                self.waiting.push(id)
            }
        }
    }

    pub fn begin_step(&mut self, name: &str, outer: Scope) -> CallId {
        // Until now, work that outlives a failed call could still have saved a position after its jobs.
        self.remove(|sends, id| {
            sends.is_dropped(id)
                && sends.is_call_of(sends.all[id].scope.inside, name)
                && !sends.if_read.values().any(|ids| ids.contains(&id))
        });
        // This call replaces one that was dropped during its save, so it may use the same part keys.
        let mut by_part_key = std::mem::take(&mut self.by_part_key);
        for ids in by_part_key.values_mut() {
            ids.retain(|id| !self.is_call_of(self.all[*id].stored_by, name));
        }
        self.by_part_key = by_part_key;
        let now = self.tick();
        self.calls.begin(name, outer, now)
    }

    /// Adds a job, unless an earlier attempt has added it or the broker would drop it for its part key.
    pub fn add(&mut self, mut job: JobTree, scope: Scope) -> Result<(), WireError> {
        let open = self.calls.open(&scope);
        job.position = self.position_in(open);
        // A finished step may have left work running, which a later attempt does not start.
        let finished = scope.inside.filter(|_| open.is_none());
        let owner = finished.map(|call| Owner::Name(self.calls[call].name.clone()));
        let send = AckSend { job, owner, ..AckSend::default() };
        if let Some(copy) = self.take_stored_copy(&send) {
            if let Some(place) = self.waiting.iter().position(|id| *id == copy) {
                self.waiting.remove(place);
                self.append(copy, scope);
            }
        } else if !self.repeats_part_key(&send.job, &scope) {
            self.check_room(&send.job)?;
            self.all.push(send);
            self.append(self.all.len() - 1, scope);
            self.match_overflow();
        }
        Ok(())
    }

    /// Ends a step whose work has succeeded, and chooses the jobs that it stores.
    pub fn finish_step(&mut self, call: CallId) -> SendsToStore {
        let name = self.calls[call].name.clone();
        // An earlier call may have been dropped during its save.
        self.remove(|sends, id| sends.is_call_of(sends.all[id].stored_by, &name));
        let mut inside = self.storable_in(&Scope::inside(Some(call)));
        inside.retain(|id| self.calls.is_in(&self.all[*id].scope, call));
        for id in &inside {
            let send = &mut self.all[*id];
            if send.owner.is_none() && send.scope.inside == Some(call) {
                send.stored_by = Some(call);
            }
        }
        self.calls.end(call, CallState::Finished);
        let mut owned = self.prepare_save(&name, &self.calls[call].outer).owned;
        owned.extend(inside.iter().map(|id| (*id, self.calls[call].began_at)));
        SendsToStore { name, owned, if_read: None }
    }

    /// Adds jobs to those that [`next_save`](Self::next_save) stores.
    pub fn store(&mut self, SendsToStore { name, owned, if_read }: SendsToStore) {
        for (id, reached_at) in owned {
            let send = &mut self.all[id];
            // Of two owners the outer one stays, because an attempt that skips its work does not reach the inner one.
            let is_outer = send.owner_name().is_some() && reached_at < send.owner_reached_at;
            if send.owner.is_none() || is_outer {
                send.owner = Some(Owner::Name(name.clone()));
                send.owner_reached_at = reached_at;
            }
        }
        if let Some(ids) = if_read {
            self.lost_if_read.remove(&name);
            self.if_read.insert(name, ids);
        }
    }

    /// Returns the values that must be saved together with the application's. Only one request may be in flight.
    pub fn next_save(&mut self, bytes_free: usize) -> Vec<SavedValue> {
        if !self.is_incomplete() {
            self.write(bytes_free);
        }
        self.stored.unconfirmed()
    }

    /// Records that the values from [`next_save`](Self::next_save) are durable.
    pub fn confirm(&mut self) {
        self.stored.confirm();
    }

    /// Chooses the jobs that a save stores.
    pub fn prepare_save(&self, name: &str, scope: &Scope) -> SendsToStore {
        let ids = self.storable_in(scope);
        let Some(&read_at) = self.read_at.get(name) else {
            return SendsToStore { name: name.to_owned(), owned: Vec::new(), if_read: Some(ids) };
        };
        let since_read = ids.into_iter().filter(|id| self.all[*id].made_at > read_at);
        let owned = since_read.map(|id| (id, read_at)).collect();
        SendsToStore { name: name.to_owned(), owned, if_read: None }
    }

    /// Returns the jobs for the ack.
    pub fn jobs(&self) -> Vec<&JobTree> {
        let unreached = self.waiting.iter().filter(|id| self.all[**id].owner.is_some());
        let made = self.order.iter().filter(|id| !self.is_dropped(**id));
        let ids = self.without_repeated_keys(unreached.chain(made).copied());
        ids.into_iter().map(|id| &self.all[id].job).collect()
    }

    /// Returns true if the ack needs jobs that did not fit. Their record stays until this attempt has made them again.
    pub fn is_incomplete(&self) -> bool {
        let is_read = |name: &String| self.read_at.contains_key(name);
        self.missing.is_some() || (self.left_out() > 0 && self.lost_if_read.iter().any(is_read))
    }

    /// Returns how many jobs the ack lacks, of those that earlier attempts have made before their last save.
    pub fn left_out(&self) -> usize {
        self.left_out.len()
    }

    /// Returns how many of the ack's jobs a failed step may have made.
    pub fn beside_failures(&self) -> usize {
        self.order.iter().filter(|id| self.calls.is_beside_failure(&self.all[**id].scope)).count()
    }

    fn restore_note(&mut self, Note { name, sends, if_read, unstored }: Note) {
        let digits = unstored.as_bytes().chunks(FINGERPRINT_DIGITS);
        self.left_out.extend(digits.map(|it| String::from_utf8_lossy(it).into_owned()));
        let Some(ranges) = sends else {
            self.lost_if_read.extend(if_read.then_some(name));
            return;
        };
        let ranges = ranges.into_iter().map(|(start, end)| start..end.min(self.all.len()));
        let ids = Vec::from_iter(ranges.flatten());
        for id in &ids {
            self.all[*id].owner = (!if_read).then(|| Owner::Name(name.clone()));
        }
        if if_read {
            self.if_read.insert(name, ids);
        }
    }

    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    fn append(&mut self, id: SendId, scope: Scope) {
        let now = self.tick();
        let send = &mut self.all[id];
        send.scope = scope;
        send.made_at = now;
        send.owner_reached_at = now;
        self.order.push(id);
        self.count(id);
    }

    fn count(&mut self, id: SendId) {
        let job = &self.all[id].job;
        self.totals.add(job);
        if let Some(key) = &job.part_key {
            self.by_part_key.entry(key.clone()).or_default().push(id);
        }
    }

    /// Takes jobs out of the order, and frees their memory.
    fn remove(&mut self, is_removed: impl Fn(&Self, SendId) -> bool) {
        for id in std::mem::take(&mut self.order) {
            if !is_removed(self, id) {
                self.order.push(id);
                continue;
            }
            let key = std::mem::take(&mut self.all[id]).job.part_key;
            let others = key.and_then(|key| self.by_part_key.get_mut(&key));
            for ids in others.into_iter().chain(self.if_read.values_mut()) {
                ids.retain(|other| *other != id);
            }
        }
    }

    /// Removes and returns the stored job that this call repeats. If an earlier attempt made the job without an owner, an
    /// equal one with an owner came from another call, and stays.
    fn take_stored_copy(&mut self, send: &AckSend) -> Option<SendId> {
        let is_repeat = note_repeat(&mut self.left_out, send);
        if self.stored_copies.is_empty() {
            return None;
        }
        let copies = self.stored_copies.get_mut(&stored_form::identity(&send.job))?;
        let place = copies.iter().position(|id| !is_repeat || self.all[*id].owner_name().is_none());
        Some(copies.remove(place?))
    }

    fn check_room(&mut self, job: &JobTree) -> Result<(), WireError> {
        self.totals.check_with(job).or_else(|_| {
            let mut exact = Totals::default();
            self.jobs().into_iter().for_each(|job| exact.add(job));
            self.totals = exact;
            self.totals.check_with(job)
        })
    }

    fn match_overflow(&mut self) {
        let Some(count) = self.missing.as_ref().and_then(|overflow| overflow["count"].as_u64())
        else {
            return;
        };
        let latest = &self.order[self.order.len().saturating_sub(count as usize)..];
        if latest.len() as u64 == count && self.overflow_of(latest) == self.missing {
            self.missing = None;
            for id in latest {
                self.all[*id].owner = Some(Owner::Unknown);
            }
        }
    }

    /// Stores as much as fits: all jobs, or those that have an owner, or else an overflow record.
    fn write(&mut self, bytes_free: usize) {
        let known = || self.waiting.iter().chain(&self.order).copied();
        let is_owned = |id: &SendId| self.all[*id].owner.is_some();
        let owned = self.without_repeated_keys(known().filter(is_owned));
        let mut if_read = self.if_read.clone();
        if_read.retain(|_, ids| {
            ids.retain(|id| !is_owned(id));
            !ids.is_empty()
        });
        let unsure = BTreeSet::from_iter(if_read.values().flatten().copied());
        let needed = BTreeSet::from_iter(owned.iter().chain(&unsure).copied());
        let kept = Vec::from_iter(known().filter(|id| needed.contains(id)));
        let json = |id: &SendId| self.all[*id].json();

        let notes = self.notes_on(&kept, &if_read, self.lost_if_read.iter(), &unsure);
        if self.stored.replace(&Vec::from_iter(kept.iter().map(json)), &notes, bytes_free) {
            return;
        }
        let lost = self.lost_if_read.iter().chain(if_read.keys());
        let notes = self.notes_on(&owned, &BTreeMap::new(), lost, &unsure);
        if !self.stored.replace(&Vec::from_iter(owned.iter().map(json)), &notes, bytes_free) {
            let overflow = self.overflow_of(&kept);
            self.stored.replace_with_overflow(overflow);
        }
    }

    /// Returns the index for a list of stored jobs.
    fn notes_on<'a>(
        &self,
        stored: &[SendId],
        if_read: &BTreeMap<String, Vec<SendId>>,
        lost: impl Iterator<Item = &'a String>,
        unsure: &BTreeSet<SendId>,
    ) -> Vec<Note> {
        let mut places = HashMap::new();
        let mut owned = BTreeMap::<&str, Vec<usize>>::new();
        for (place, id) in stored.iter().enumerate() {
            places.insert(*id, place);
            if let Some(name) = self.all[*id].owner_name() {
                owned.entry(name).or_default().push(place);
            }
        }
        let note = |name: &str, places: Option<Vec<usize>>, if_read: bool| Note {
            name: name.to_owned(),
            sends: places.map(ranges_of),
            if_read,
            ..Note::default()
        };
        let mut notes =
            Vec::from_iter(owned.into_iter().map(|(name, it)| note(name, Some(it), false)));
        for (name, ids) in if_read {
            let places = ids.iter().filter_map(|id| places.get(id).copied()).collect();
            notes.push(note(name, Some(places), true));
        }
        let lost = BTreeSet::from_iter(lost).into_iter();
        notes.extend(lost.map(|name| note(name, None, true)));
        notes.extend(self.unstored_note(unsure));
        notes
    }

    fn unstored_note(&self, unsure: &BTreeSet<SendId>) -> Option<Note> {
        let mut all = Vec::from_iter(self.left_out.iter().map(String::as_str));
        for id in &self.order {
            let send = &self.all[*id];
            let is_in_step = self.calls.open(&send.scope).is_some();
            if send.owner.is_none() && (!is_in_step || unsure.contains(id)) {
                all.push(send.fingerprint());
            }
        }
        let unstored = all[all.len().saturating_sub(FINGERPRINTS_MAX)..].concat();
        (!unstored.is_empty()).then_some(Note { unstored, ..Note::default() })
    }

    /// The digest is a sum of hashes, so the order of the jobs does not matter.
    fn overflow_of(&self, ids: &[SendId]) -> Option<Value> {
        let hash_of = |id: &SendId| hash(stored_form::identity(&self.all[*id].job).into_bytes());
        let digest = ids.iter().map(hash_of).reduce(u64::wrapping_add)?;
        Some(json!({ "count": ids.len(), "digest": format!("{digest:016x}") }))
    }

    fn position_in(&self, step: Option<CallId>) -> Option<String> {
        let values = self.position.values().copied().flat_map(u64::to_le_bytes);
        let name = step.map_or("", |call| self.calls[call].name.as_str());
        let is_empty = self.position.is_empty() && name.is_empty();
        (!is_empty).then(|| format!("{:016x}", hash(values.chain(name.bytes()))))
    }

    /// The jobs of a step that runs beside a save are that step's to store or drop.
    fn storable_in(&self, scope: &Scope) -> Vec<SendId> {
        let is_storable = |id: &SendId| {
            let send = &self.all[*id];
            let open = self.calls.open(&send.scope);
            send.owner.is_some() || open.is_none_or(|call| self.calls.is_in(scope, call))
        };
        self.order.iter().copied().filter(is_storable).collect()
    }

    /// A job of another step does not count before it is stored, because that step may still fail.
    fn repeats_part_key(&self, job: &JobTree, scope: &Scope) -> bool {
        let others = job.part_key.as_ref().and_then(|key| self.by_part_key.get(key));
        let mut others = others.into_iter().flatten().map(|id| &self.all[*id]);
        others.any(|other| other.owner.is_some() || other.scope == *scope)
    }

    fn without_repeated_keys(&self, ids: impl Iterator<Item = SendId>) -> Vec<SendId> {
        let mut keys = HashSet::new();
        ids.filter(|id| self.all[*id].job.part_key.as_deref().is_none_or(|key| keys.insert(key)))
            .collect()
    }

    /// Returns true if the job's step has failed, and no save inside that has stored it.
    fn is_dropped(&self, id: SendId) -> bool {
        let send = &self.all[id];
        let has_failed = |call: CallId| self.calls[call].state == CallState::Failed;
        send.owner.is_none() && send.scope.inside.is_some_and(has_failed)
    }

    fn is_call_of(&self, call: Option<CallId>, name: &str) -> bool {
        call.is_some_and(|call| self.calls[call].name == name)
    }
}

impl AckSend {
    fn owner_name(&self) -> Option<&str> {
        match &self.owner {
            Some(Owner::Name(name)) => Some(name),
            _ => None,
        }
    }

    fn json(&self) -> &str {
        self.json.get_or_init(|| stored_form::encode(&self.job))
    }

    fn fingerprint(&self) -> &str {
        self.fingerprint.get_or_init(|| {
            let anywhere = JobTree { position: None, ..self.job.clone() };
            let hash = hash(stored_form::identity(&anywhere).into_bytes());
            format!("{:0FINGERPRINT_DIGITS$x}", (hash >> 32) as u32 ^ hash as u32)
        })
    }
}

impl Totals {
    fn add(&mut self, job: &JobTree) {
        for one in job.jobs() {
            self.bytes += one.message.encoded_bytes();
            match self.counts.iter_mut().find(|(queue, _)| *queue == one.queue) {
                Some((_, count)) => *count += 1,
                None => self.counts.push((one.queue.clone(), 1)),
            }
        }
    }

    fn check_with(&self, job: &JobTree) -> Result<(), WireError> {
        let mut totals = self.clone();
        totals.add(job);
        check_outputs(&totals.counts, totals.bytes).map(drop)
    }
}

/// Ticks off the job's fingerprint. Returns false if it is not among these.
fn note_repeat(left_out: &mut Vec<String>, send: &AckSend) -> bool {
    let place = left_out.iter().position(|it| it == send.fingerprint());
    place.map(|place| left_out.remove(place)).is_some()
}

/// FNV-1a with a rotation, which mixes the last bytes too. The standard hasher may change with the compiler.
fn hash(bytes: impl IntoIterator<Item = u8>) -> u64 {
    let mix = |state: u64, byte: u8| {
        let product = (state ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
        product.rotate_left(23)
    };
    bytes.into_iter().fold(0xcbf2_9ce4_8422_2325, mix)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn restored(values: &[(&str, Value)]) -> AckSends {
        let texts =
            values.iter().map(|(name, it)| (format!("millpond:sends:{name}"), it.to_string()));
        AckSends::restore(&mut texts.collect()).unwrap()
    }

    fn queues(sends: &AckSends) -> Vec<&str> {
        sends.jobs().into_iter().map(|job| job.queue.as_str()).collect()
    }

    #[test]
    fn jobs_without_an_index_are_all_sent_once() {
        let mut sends = restored(&[("0", json!([{"topic": "a"}, {"topic": "b"}]))]);
        for queue in ["b", "c"] {
            let job = JobTree { queue: queue.to_owned(), ..JobTree::default() };
            sends.add(job, Scope::default()).unwrap();
        }
        assert_eq!(queues(&sends), ["a", "b", "c"]);
    }

    #[test]
    fn a_step_that_is_called_again_after_its_save_began_keeps_its_part() {
        let mut sends = AckSends::default();
        for queue in ["first", "second"] {
            let call = sends.begin_step("s", Scope::default());
            let part_key = Some(Bytes::from_static(b"key"));
            let job = JobTree { queue: queue.to_owned(), part_key, ..JobTree::default() };
            sends.add(job, Scope::inside(Some(call))).unwrap();
            let chosen = sends.finish_step(call);
            sends.store(chosen);
        }
        assert_eq!(queues(&sends), ["second"]);
    }

    #[test]
    fn the_index_of_another_library_decides_which_jobs_are_sent() {
        let index = json!([
            {"name": "step", "sends": [[0, 1]]},
            {"name": "page", "sends": [[1, 2]], "if_read": true},
            {"name": "large", "if_read": true},
            {"unstored": "0123456789abcdef"},
        ]);
        let mut sends =
            restored(&[("0", json!([{"topic": "a"}, {"topic": "b"}])), ("index:0", index)]);
        assert_eq!((queues(&sends), sends.left_out()), (vec!["a"], 2));
        sends.note_read("page", &Scope::default());
        assert_eq!((queues(&sends), sends.is_incomplete()), (vec!["a", "b"], false));
        sends.note_read("large", &Scope::default());
        assert!(sends.is_incomplete());
    }
}
