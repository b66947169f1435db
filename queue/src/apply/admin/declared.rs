//! Stores what applications have declared. Invariant: every object that has an entry exists.

use millpond_protocol::{ErrorCode, WireError};

use crate::effect::Applied;
use crate::queue::Queue;
use crate::record::{Declared, DeclaredObject, DeclaredRecord};
use crate::state::dirty;

/// The limit on the encoded size of all declarations, which are one chunk of the snapshot.
const DECLARED_BYTES_MAX: usize = 8 << 20;

impl Queue {
    /// Returns what has been declared for an object.
    #[must_use]
    pub fn declared(&self, object: &DeclaredObject) -> Option<&Declared> {
        self.declarations.get(object)
    }

    /// Returns the names of the declared schedules, with their declarations.
    pub fn declared_schedules(&self) -> impl Iterator<Item = (&str, &Declared)> {
        self.declarations.schedules()
    }

    /// Checks that a record may be logged. The check sees only the records that have been applied,
    /// so the records of one commit group may together exceed the size limit.
    pub fn check_declared(&self, record: &DeclaredRecord) -> Result<(), WireError> {
        if self.declarations.bytes_with(&record.object, &record.declared) > DECLARED_BYTES_MAX {
            let text = format!(
                "the declarations of all applications have reached their limit of {} MiB; delete unused topics or schedules",
                DECLARED_BYTES_MAX >> 20
            );
            return Err(WireError::new(ErrorCode::LimitReached, text));
        }
        Ok(())
    }

    pub(in crate::apply) fn apply_declared(&mut self, record: &DeclaredRecord) -> Applied {
        let exists = match &record.object {
            DeclaredObject::Topic(id) => self.topics.contains_key(id),
            DeclaredObject::Subscription(id) => self.subscriptions.contains_key(id),
            DeclaredObject::Schedule(name) => self.schedule_names.contains_key(name.as_str()),
        };
        // An earlier record of the same commit group may have deleted the object.
        if exists {
            self.declarations.insert(record.object.clone(), record.declared.clone());
            self.dirty.mark(dirty::DECLARED);
        }
        Applied::Done
    }

    pub(crate) fn forget_declared(&mut self, object: &DeclaredObject) {
        if self.declarations.remove(object) {
            self.dirty.mark(dirty::DECLARED);
        }
    }
}
