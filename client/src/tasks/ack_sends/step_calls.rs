//! The calls of an attempt's steps, and which of them a send or a save is made for.

use std::ops::Index;
use std::thread::ThreadId;

/// Identifies one call of a step's work. A step that has failed may have another.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(in crate::tasks) struct CallId(usize);

pub(in crate::tasks) struct StepCall {
    pub name: String,
    pub outer: Option<CallId>,
    /// A reading of the clock of the attempt's sends.
    pub began_at: u64,
    pub state: CallState,
    caller: Caller,
}

#[derive(Copy, Clone, PartialEq, Eq)]
pub(in crate::tasks) enum CallState {
    Running,
    Finished,
    Failed,
}

/// The steps that a send or a save is made for.
#[derive(Clone, Default)]
pub(in crate::tasks) struct Scope {
    pub inside: Option<CallId>,
    /// The steps that a spawned task may be working for, if that is unclear. Each stores its jobs, and none drops them.
    beside: Vec<CallId>,
    /// A spawned task may only be running at the same time as `inside`, and then repeats its calls elsewhere in a retry.
    pub is_guess: bool,
}

#[derive(Default)]
pub(in crate::tasks) struct StepCalls {
    calls: Vec<StepCall>,
    handler: Option<Caller>,
}

#[derive(Copy, Clone, PartialEq, Eq)]
enum Caller {
    Task(tokio::task::Id),
    Thread(ThreadId),
}

impl Caller {
    fn current() -> Self {
        tokio::task::try_id().map_or_else(|| Self::Thread(std::thread::current().id()), Self::Task)
    }
}

impl Scope {
    pub fn inside(call: Option<CallId>) -> Self {
        Self { inside: call, ..Self::default() }
    }
}

impl StepCalls {
    /// Records that the current task runs the handler.
    pub fn note_handler(&mut self) {
        self.handler = Some(Caller::current());
    }

    pub fn begin(&mut self, name: &str, outer: Option<CallId>, began_at: u64) -> CallId {
        self.calls.push(StepCall {
            name: name.to_owned(),
            outer,
            began_at,
            state: CallState::Running,
            caller: Caller::current(),
        });
        CallId(self.calls.len() - 1)
    }

    /// Only the first end counts. So a step whose save has begun stays finished, because the save cannot be withdrawn.
    pub fn end(&mut self, call: CallId, state: CallState) {
        let call = &mut self.calls[call.0];
        if call.state == CallState::Running {
            call.state = state;
        }
    }

    /// Returns the scope of a caller that no step encloses. A spawned task or a thread works for the running steps.
    pub fn guess_scope(&self) -> Scope {
        let caller = Caller::current();
        if Some(caller) == self.handler {
            return Scope::default();
        }
        let is_candidate =
            |id: &CallId| self[*id].state == CallState::Running && self[*id].caller != caller;
        let running = Vec::from_iter((0..self.calls.len()).map(CallId).filter(is_candidate));
        // A step that another task has started may belong to a sibling of the caller.
        let latest = running.last().filter(|id| Some(self[**id].caller) == self.handler);
        let latest = Scope { is_guess: true, ..Scope::inside(latest.copied()) };
        match running.iter().all(|id| self.is_in(&latest, *id)) {
            true => latest,
            false => Scope { beside: running, ..Scope::default() },
        }
    }

    /// Returns true if the scope is in this call, at any depth, or beside it.
    pub fn is_in(&self, scope: &Scope, call: CallId) -> bool {
        let mut enclosing = std::iter::successors(scope.inside, |id| self[*id].outer);
        enclosing.any(|id| id == call) || scope.beside.contains(&call)
    }

    /// Returns the call that the scope is inside, unless that has finished.
    pub fn open(&self, scope: &Scope) -> Option<CallId> {
        scope.inside.filter(|id| self[*id].state != CallState::Finished)
    }
}

impl Index<CallId> for StepCalls {
    type Output = StepCall;

    fn index(&self, id: CallId) -> &StepCall {
        &self.calls[id.0]
    }
}
