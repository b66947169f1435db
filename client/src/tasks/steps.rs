//! The steps and the saved values of one attempt.
//!
//! A value is always returned as decoded from its stored form, so an attempt that skips a step gets what the first one got.
//! The attempt's copy of the values changes only after the broker has made a save durable.
//! A value that was not saved is noted here. That decides the attempt, whatever the handler does with the error.
//! Saves reach the broker one request at a time. A task of its own makes each, because the handler may stop polling a save.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;

use futures_util::FutureExt;
use millpond_protocol::call::SavedValue;
use millpond_protocol::limits::{
    SAVED_BYTES_MAX, SAVED_NAME_BYTES_MAX, SAVED_VALUE_BYTES_MAX, SAVED_VALUES_MAX,
};
use millpond_protocol::{ErrorClass, ErrorCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::ack_sends::step_calls::{CallId, CallState, Scope};
use super::ack_sends::stored_sends::is_reserved;
use super::ack_sends::{AckSends, SendsToStore};
use super::job::{Effects, EffectsState, JobRecorder, TaskJob};
use super::{Task, codec, saves};
use crate::consumer::job::Job;
use crate::consumer::outcome::{HandlerError, in_step};
use crate::consumer::worker::panic_text;
use crate::error::Error;

/// The most values in one request. Even the largest leave room in it for the overflow record of the job's sends.
const BATCH_MAX: usize = SAVED_BYTES_MAX / SAVED_VALUE_BYTES_MAX - 1;

tokio::task_local! {
    static ENCLOSING: Enclosing;
}

/// The step whose work is being polled, or that has started the running blocking work.
#[derive(Clone)]
struct Enclosing {
    /// The address of its attempt's `Effects`.
    effects: usize,
    /// `None` in blocking work that was started outside all steps.
    step: Option<(CallId, String)>,
}

/// An attempt's copy of its job's saved values, and the state of its steps.
#[derive(Default)]
pub(super) struct Steps {
    /// The JSON text of each of the application's values.
    values: BTreeMap<String, String>,
    /// The names that earlier attempts have given to `save`.
    earlier_saves: BTreeSet<String>,
    /// The names that this attempt has used.
    names: BTreeMap<String, Use>,
    /// The steps that have started and not ended, oldest first.
    running: Vec<String>,
    /// The number of saves that wait for the broker.
    saving: usize,
    /// Those of them that are in no request yet, oldest first.
    queued: Vec<QueuedSave>,
    /// The first refusal of a value or a send. No further step or save starts after it.
    refusal: Option<Refusal>,
}

struct QueuedSave {
    value: SavedValue,
    sends: SendsToStore,
    done: oneshot::Sender<Result<(), Error>>,
}

/// The reason why a value was not saved. Unlike its error, it can be returned many times.
struct Refusal {
    reason: String,
    is_permanent: bool,
    /// The step whose work has tried to save it.
    step: Option<String>,
}

impl Refusal {
    fn new(effects: &Effects, reason: String, is_permanent: bool) -> Self {
        let step = enclosing(effects).and_then(|it| it.step).map(|(_, name)| name);
        Self { reason, is_permanent, step }
    }

    fn to_error(&self) -> HandlerError {
        let error = if self.is_permanent {
            HandlerError::permanent(self.reason.as_str())
        } else {
            HandlerError::transient(self.reason.as_str())
        };
        match &self.step {
            Some(step) => error.in_step(step),
            None => error,
        }
    }
}

#[derive(Copy, Clone, PartialEq, Eq)]
enum Use {
    Step,
    Save,
}

impl<T> TaskJob<T> {
    /// Runs `work` and saves its value, unless an earlier attempt has done that. Returns the value as it is read back from
    /// JSON, so it is the same whether the step ran or was skipped.
    ///
    /// ```
    /// # use millpond_client::{HandlerError, Task, TaskJob};
    /// # #[derive(serde::Serialize, serde::Deserialize)]
    /// # struct Import { file: String }
    /// # impl Task for Import { const NAME: &str = "import"; type Output = (); }
    /// # async fn ocr(_: &str) -> std::io::Result<String> { Ok(String::new()) }
    /// # async fn index(_: &str) -> std::io::Result<()> { Ok(()) }
    /// async fn import(job: TaskJob<Import>, _: ()) -> Result<(), HandlerError> {
    ///     let text = job.step("ocr", async || Ok(ocr(&job.args.file).await?)).await?;
    ///     Ok(index(&text).await?)
    /// }
    /// ```
    ///
    /// A step runs at least once: it runs again if its worker stops before the save. Otherwise it behaves like
    /// [`save`](Self::save), with which it shares its names and limits. A step whose work has failed or was dropped may be
    /// called again. Only a step that succeeds keeps the jobs that its work has passed to [`send_on_ack`](Self::send_on_ack).
    ///
    /// # Errors
    /// The error of `work`, which keeps its retry decision and gains the step's name. Otherwise as [`save`](Self::save) and
    /// [`saved`](Self::saved). It is a permanent error to repeat a name in one attempt, because a loop would skip work.
    pub async fn step<V, F>(
        &self,
        name: impl AsRef<str>,
        work: impl FnOnce() -> F,
    ) -> Result<V, HandlerError>
    where
        V: Serialize + DeserializeOwned,
        F: Future<Output = Result<V, HandlerError>>,
    {
        let name = name.as_ref();
        let effects = &*self.effects;
        let mut step = RunningStep::start(effects, name)?;
        if let Some(json) = step.skip() {
            let value = decode(name, &json)?;
            step.is_finished = true;
            return Ok(value);
        }
        let call = step.begin_work();
        let enclosing =
            Enclosing { effects: address(effects), step: Some((call, name.to_owned())) };
        let work = ENCLOSING.scope(enclosing, async { work().await });
        let json = match AssertUnwindSafe(work).catch_unwind().await {
            Ok(Ok(value)) => encode(effects, name, &value)?,
            Ok(Err(error)) => return Err(error.in_step(name)),
            Err(panic) => resume_unwind(Box::new(in_step(panic_text(&*panic), name))),
        };
        let value = codec::decode_saved(&json).map_err(|problem| {
            let problem = format!("its type cannot read it back: {problem}");
            refuse(effects, name, &problem)
        })?;
        store(&self.effects, SavedValue::new(name, json).step(), Some(call)).await?;
        step.is_finished = true;
        Ok(value)
    }

    /// Saves a value durably, such as a cursor, so that [`saved`](Self::saved) returns it in this and in later attempts.
    /// A name has 1 to 200 bytes, and a value 64 KiB of JSON. A job may have 1,000 names and 1 MiB. It also keeps the
    /// jobs passed to [`send_on_ack`](Self::send_on_ack) since this attempt first read the name.
    ///
    /// A save restarts the processing timeout, which does not run while the save waits for the broker. The handler is
    /// dropped here if its job has passed to another worker.
    ///
    /// # Errors
    /// A permanent error if the value exceeds a limit or contains NaN, if a step of this attempt has the name, or if the
    /// broker cannot save values. An ordinary one if the broker refuses the save for another reason. If the value cannot be saved or is
    /// refused, the attempt ends with that error whatever the handler returns, and no further step or save starts.
    pub async fn save(
        &self,
        name: impl AsRef<str>,
        value: &(impl Serialize + ?Sized),
    ) -> Result<(), HandlerError> {
        let name = name.as_ref();
        let json = encode(&self.effects, name, value)?;
        (self.effects.state.lock().steps).claim(&self.effects, name, Use::Save)?;
        self.effects.state.lock().sends.note_save(name, &json);
        store(&self.effects, SavedValue::new(name, json), None).await
    }

    /// Returns the value that this or an earlier attempt has last saved under `name`. It does no I/O.
    ///
    /// # Errors
    /// An ordinary error if the value does not fit `V`, as after a deployment that has changed the type.
    pub fn saved<V: DeserializeOwned>(
        &self,
        name: impl AsRef<str>,
    ) -> Result<Option<V>, HandlerError> {
        let name = name.as_ref();
        let json = {
            let state = &mut *self.effects.state.lock();
            let scope = scope(&self.effects, &state.sends);
            state.sends.note_read(name, &scope);
            read(state, name)
        };
        json.map(|json| decode(name, &json)).transpose()
    }
}

/// For tests that call a handler without a broker.
impl<T: Task> TaskJob<T> {
    /// Gives an [example](Self::example) the value of an earlier attempt. A step with this name is then skipped.
    ///
    /// # Panics
    /// Panics if [`save`](Self::save) would refuse the value.
    #[must_use]
    #[track_caller]
    pub fn with_saved(self, name: impl AsRef<str>, value: &(impl Serialize + ?Sized)) -> Self {
        let name = name.as_ref();
        let saved = encode(&self.effects, name, value).and_then(|json| {
            let steps = &mut self.effects.state.lock().steps;
            steps.check_room(&self.effects, name, json.len())?;
            Ok(steps.values.insert(name.to_owned(), json))
        });
        if let Err(error) = saved {
            panic!("{}", error.reason());
        }
        self
    }
}

impl JobRecorder {
    /// Returns the value of a finished step, or the one that the handler last passed to [`TaskJob::save`] with this name.
    #[must_use]
    pub fn saved(&self, name: &str) -> Option<serde_json::Value> {
        codec::decode_saved(self.0.state.lock().steps.values.get(name)?).ok()
    }
}

impl Steps {
    /// Makes the attempt fail, because its ack could not send all its jobs.
    pub fn refuse_sends(&mut self, error: &Error) {
        self.refusal.get_or_insert(Refusal {
            reason: format!("cannot publish the outputs: {error}"),
            is_permanent: false,
            step: None,
        });
    }

    /// Returns the step that has started last, of those that have not ended.
    pub fn running(&self) -> Option<&str> {
        self.running.last().map(String::as_str)
    }

    pub fn is_saving(&self) -> bool {
        self.saving > 0
    }

    /// Returns the error of the first value or send that was refused.
    pub fn refusal(&self) -> Option<HandlerError> {
        self.refusal.as_ref().map(Refusal::to_error)
    }

    fn note(&mut self, refusal: Refusal) -> HandlerError {
        self.refusal.get_or_insert(refusal).to_error()
    }

    /// Records the use of a name. Only `save` may repeat one.
    fn claim(&mut self, effects: &Effects, name: &str, usage: Use) -> Result<(), HandlerError> {
        if let Some(error) = self.refusal() {
            return Err(error);
        }
        self.check_room(effects, name, 0)?;
        match (self.names.get(name), usage) {
            (None, _) => drop(self.names.insert(name.to_owned(), usage)),
            (Some(Use::Save), Use::Save) => {}
            (Some(_), _) => {
                return Err(HandlerError::permanent(format!(
                    "this attempt has already used the name {name:?}, so a retry would skip work; give each step its own name"
                )));
            }
        }
        Ok(())
    }

    /// Checks the limits that the broker would apply to a value of this size.
    fn check_room(
        &mut self,
        effects: &Effects,
        name: &str,
        bytes: usize,
    ) -> Result<(), HandlerError> {
        if !(1..=SAVED_NAME_BYTES_MAX).contains(&name.len()) {
            return Err(HandlerError::permanent(format!(
                "the name of a step or a saved value has {} bytes, but must have 1 to {SAVED_NAME_BYTES_MAX}",
                name.len()
            )));
        }
        if is_reserved(name) {
            return Err(HandlerError::permanent(format!(
                "the name {name:?} is reserved for the job's sends; choose another"
            )));
        }
        let replaced = self.values.get(name).map(String::len);
        if replaced.is_none() && self.values.len() >= SAVED_VALUES_MAX {
            let problem = format!(
                "a job may have {SAVED_VALUES_MAX} names; in a long loop, save a cursor instead"
            );
            return Err(self.note(unsaveable(effects, name, &problem)));
        }
        let others = self.values.values().map(String::len).sum::<usize>() - replaced.unwrap_or(0);
        match others + bytes {
            total if total > SAVED_BYTES_MAX => {
                let problem = format!(
                    "the job's values would have {total} bytes, but the limit is {SAVED_BYTES_MAX}"
                );
                Err(self.note(unsaveable(effects, name, &problem)))
            }
            _ => Ok(()),
        }
    }

    /// Returns the room that the values will leave once these are saved.
    fn bytes_free_with(&self, added: &[SavedValue]) -> usize {
        let old = self.values.iter().map(|(name, json)| (name, json.len()));
        let mut sizes = BTreeMap::from_iter(old);
        sizes.extend(added.iter().map(|it| (&it.name, it.json.len())));
        SAVED_BYTES_MAX.saturating_sub(sizes.values().sum())
    }
}

/// Takes over the values and the sends of the earlier attempts.
pub(super) fn restore(effects: &Effects, values: Vec<SavedValue>) -> Result<(), String> {
    let state = &mut *effects.state.lock();
    let saves = values.iter().filter(|it| !it.is_step);
    state.steps.earlier_saves = saves.map(|it| it.name.clone()).collect();
    let mut values = values.into_iter().map(|it| (it.name, it.json)).collect();
    state.sends = AckSends::restore(&mut values)?;
    state.steps.values = values;
    Ok(())
}

/// Returns the steps that the caller works for.
pub(super) fn scope(effects: &Effects, sends: &AckSends) -> Scope {
    match enclosing(effects) {
        Some(enclosing) => Scope::inside(enclosing.step.map(|(call, _)| call)),
        None => sends.calls.scope_of_caller(),
    }
}

/// Returns `work` in a form that stays in the caller's step on another thread.
pub(super) fn in_same_step<R, F: FnOnce() -> R>(
    effects: &Effects,
    work: F,
) -> impl FnOnce() -> R + use<R, F> {
    let step = enclosing(effects).and_then(|it| it.step);
    let enclosing = Enclosing { effects: address(effects), step };
    move || ENCLOSING.sync_scope(enclosing, work)
}

/// Returns the JSON of a value, which then counts toward the position of the attempt's sends.
fn read(state: &mut EffectsState, name: &str) -> Option<String> {
    let json = state.steps.values.get(name)?.clone();
    if state.steps.earlier_saves.contains(name) {
        state.sends.note_earlier_value(name, &json);
    }
    Some(json)
}

fn decode<V: DeserializeOwned>(name: &str, json: &str) -> Result<V, HandlerError> {
    codec::decode_saved(json).map_err(|problem| {
        HandlerError::transient(format!(
            "the saved value of {name:?} does not have its type: {problem}; accept the old form too, or use a new name"
        ))
    })
}

fn enclosing(effects: &Effects) -> Option<Enclosing> {
    ENCLOSING.try_with(Enclosing::clone).ok().filter(|it| it.effects == address(effects))
}

fn address(effects: &Effects) -> usize {
    std::ptr::from_ref(effects).addr()
}

/// Holds a step's name. Unless the step finishes, the name is free again.
struct RunningStep<'a> {
    effects: &'a Effects,
    name: &'a str,
    call: Option<CallId>,
    is_finished: bool,
}

impl<'a> RunningStep<'a> {
    fn start(effects: &'a Effects, name: &'a str) -> Result<Self, HandlerError> {
        let mut state = effects.state.lock();
        if state.has_ended {
            return Err(Error::Closed.into());
        }
        state.steps.claim(effects, name, Use::Step)?;
        state.steps.running.push(name.to_owned());
        Ok(Self { effects, name, call: None, is_finished: false })
    }

    /// Returns the JSON of the step's value if it has one, and then takes over its sends.
    fn skip(&self) -> Option<String> {
        let state = &mut *self.effects.state.lock();
        let json = read(state, self.name)?;
        let scope = scope(self.effects, &state.sends);
        state.sends.reach(self.name, &scope);
        Some(json)
    }

    fn begin_work(&mut self) -> CallId {
        let sends = &mut self.effects.state.lock().sends;
        let outer = scope(self.effects, sends);
        *self.call.insert(sends.begin_step(self.name, outer))
    }
}

impl Drop for RunningStep<'_> {
    fn drop(&mut self) {
        let state = &mut *self.effects.state.lock();
        state.steps.running.retain(|name| name != self.name);
        if !self.is_finished {
            state.steps.names.remove(self.name);
        }
        if let Some(call) = self.call {
            state.sends.calls.end(call, CallState::Failed);
        }
    }
}

/// Holds the processing timeout while a save waits for the broker, and then restarts it.
struct PendingSave<'a>(&'a Effects);

impl<'a> PendingSave<'a> {
    fn start(effects: &'a Effects, value: &SavedValue) -> Result<Self, HandlerError> {
        let mut state = effects.state.lock();
        if state.has_ended {
            return Err(Error::Closed.into());
        }
        (state.steps).check_room(effects, &value.name, value.json.len())?;
        state.steps.saving += 1;
        Ok(Self(effects))
    }
}

impl Drop for PendingSave<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.steps.saving -= 1;
        state.extended_at = Some(Instant::now());
    }
}

/// Makes a value durable, or ends the attempt if the worker has lost the job.
async fn store(
    effects: &Arc<Effects>,
    value: SavedValue,
    step: Option<CallId>,
) -> Result<(), HandlerError> {
    let _pending = PendingSave::start(effects, &value)?;
    let name = value.name.clone();
    let (done, saved) = oneshot::channel();
    let job = {
        let state = &mut *effects.state.lock();
        let sends = match step {
            Some(call) => state.sends.finish_step(call),
            None => state.sends.prepare_save(&name, &scope(effects, &state.sends)),
        };
        let Some(job) = effects.job.clone() else {
            state.sends.store(sends);
            state.steps.values.insert(value.name, value.json);
            return Ok(());
        };
        state.steps.queued.push(QueuedSave { value, sends, done });
        job
    };
    tokio::spawn(save_queued(Arc::clone(effects), job));
    match saved.await.unwrap_or(Err(Error::Closed)) {
        Ok(()) => Ok(()),
        Err(error) if error.class() == ErrorClass::LeaseLost => {
            effects.state.lock().is_lease_lost = true;
            effects.lease_lost.notify_one();
            // The worker drops the handler at this point. Only a task that the handler has spawned gets the error.
            tokio::task::yield_now().await;
            Err("this attempt has ended, and the job is left to another worker".into())
        }
        Err(error) => Err((effects.state.lock().steps).note(refusal(effects, &name, &error))),
    }
}

/// Saves the queued values in one request, together with the sends that they store.
async fn save_queued(effects: Arc<Effects>, job: Job) {
    let _turn = effects.save_turn.lock().await;
    let mut values = Vec::new();
    let mut callers = Vec::new();
    let reserved = {
        let state = &mut *effects.state.lock();
        let queued = &mut state.steps.queued;
        for save in queued.drain(..queued.len().min(BATCH_MAX)) {
            state.sends.store(save.sends);
            values.push(save.value);
            callers.push(save.done);
        }
        // An earlier request has taken this task's value along.
        if values.is_empty() {
            return;
        }
        state.sends.next_save(state.steps.bytes_free_with(&values))
    };
    let saved = saves::save(&job, [values.clone(), reserved].concat()).await;
    if saved.is_ok() {
        let state = &mut *effects.state.lock();
        (state.steps.values).extend(values.into_iter().map(|it| (it.name, it.json)));
        state.sends.confirm();
    }
    for caller in callers {
        // The caller may have been dropped.
        let _ = caller.send(saved.clone());
    }
}

fn encode(
    effects: &Effects,
    name: &str,
    value: &(impl Serialize + ?Sized),
) -> Result<String, HandlerError> {
    codec::encode_saved(value).map_err(|problem| refuse(effects, name, &problem))
}

fn refuse(effects: &Effects, name: &str, problem: &str) -> HandlerError {
    let refusal = unsaveable(effects, name, problem);
    effects.state.lock().steps.note(refusal)
}

fn refusal(effects: &Effects, name: &str, error: &Error) -> Refusal {
    match error.code() {
        // A retry would only repeat the effects of the step.
        Some(ErrorCode::TooLarge | ErrorCode::InvalidName | ErrorCode::Version) => {
            unsaveable(effects, name, &error.to_string())
        }
        _ => {
            let reason = format!("the value of {name:?} was not saved: {error}");
            Refusal::new(effects, reason, false)
        }
    }
}

fn unsaveable(effects: &Effects, name: &str, problem: &str) -> Refusal {
    let reason = format!("the value of {name:?} cannot be saved: {problem}");
    Refusal::new(effects, reason, true)
}
