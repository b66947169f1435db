//! The calls of an attempt's steps, and which of them a send or a save is made for.

use std::ops::Index;
use std::thread::ThreadId;

/// Identifies one call of a step's work. A step that has failed may have another.
#[derive(Copy, Clone, PartialEq, Eq)]
pub(in crate::tasks) struct CallId(usize);

pub(in crate::tasks) struct StepCall {
    pub name: String,
    pub outer: Scope,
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
#[derive(Clone, Default, PartialEq, Eq)]
pub(in crate::tasks) struct Scope {
    pub inside: Option<CallId>,
    /// The running steps, if the caller's step is unknown. Each stores its jobs, and none drops them.
    beside: Vec<CallId>,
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

    pub fn begin(&mut self, name: &str, outer: Scope, began_at: u64) -> CallId {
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

    /// Returns the scope of a caller that no step encloses. A spawned task or a thread may work for any running step.
    pub fn scope_of_caller(&self) -> Scope {
        let caller = Caller::current();
        if Some(caller) == self.handler {
            return Scope::default();
        }
        let is_candidate =
            |id: &CallId| self[*id].state == CallState::Running && self[*id].caller != caller;
        let beside = (0..self.calls.len()).map(CallId).filter(is_candidate).collect();
        Scope { inside: None, beside }
    }

    /// Returns true if the scope is in this call, at any depth, or beside it.
    pub fn is_in(&self, scope: &Scope, call: CallId) -> bool {
        let Some(id) = scope.inside else {
            return scope.beside.contains(&call);
        };
        let StepCall { outer, state, .. } = &self[id];
        // Until a step has finished, it alone decides on its jobs, so the steps beside it do not count.
        let has_outer = *state == CallState::Finished || outer.beside.is_empty();
        id == call || (has_outer && self.is_in(outer, call))
    }

    pub fn is_beside_failure(&self, scope: &Scope) -> bool {
        scope.beside.iter().any(|id| self[*id].state == CallState::Failed)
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
