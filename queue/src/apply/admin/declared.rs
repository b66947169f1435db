//! Stores what applications have declared. Invariant: every object that has an entry exists.

use millpond_protocol::{ErrorCode, WireError};

use crate::effect::Outcome;
use crate::level::Level;
use crate::queue::Queue;
use crate::record::{Declared, DeclaredObject, DeclaredRecord};
use crate::state::dirty;

/// The limit on the encoded size of all declarations, which are one chunk of the snapshot.
const DECLARED_BYTES_MAX: usize = 8 << 20;

impl Queue {
    /// Returns what has been declared for an object.
    #[must_use]
    pub fn declared(&self, object: &DeclaredObject) -> Option<&Declared> {
        self.declared.get(object)
    }

    /// Returns the names of the declared schedules, with their declarations.
    pub fn declared_schedules(&self) -> impl Iterator<Item = (&str, &Declared)> {
        let all = self.declared.range(DeclaredObject::Schedule(String::new())..);
        all.filter_map(|(object, declared)| match object {
            DeclaredObject::Schedule(name) => Some((name.as_str(), declared)),
            _ => None,
        })
    }

    /// Checks that a record may be logged. The check sees only the records that have been applied,
    /// so the records of one commit group may together exceed the size limit.
    pub fn check_declared(&self, record: &DeclaredRecord) -> Result<(), WireError> {
        if !self.has_level(Level::Causes) {
            let text = "settings follow the code only from feature level 3; upgrade every member, and run `millpond cluster upgrade`";
            return Err(WireError::new(ErrorCode::InvalidPolicy, text));
        }
        let replaced = self.declared(&record.object).map_or(0, encoded_bytes);
        if self.declared_bytes + encoded_bytes(&record.declared) > DECLARED_BYTES_MAX + replaced {
            let text = format!(
                "the declarations of all applications have reached their limit of {} MiB; delete unused topics or schedules",
                DECLARED_BYTES_MAX >> 20
            );
            return Err(WireError::new(ErrorCode::LimitReached, text));
        }
        Ok(())
    }

    pub(in crate::apply) fn apply_declared(&mut self, record: &DeclaredRecord) -> Outcome {
        let exists = match &record.object {
            DeclaredObject::Topic(id) => self.topics.contains_key(id),
            DeclaredObject::Subscription(id) => self.subscriptions.contains_key(id),
            DeclaredObject::Schedule(name) => self.schedule_names.contains_key(name.as_str()),
        };
        // An earlier record of the same commit group may have deleted the object.
        if exists {
            self.forget_declared(&record.object);
            self.insert_declared(record.object.clone(), record.declared.clone());
            self.dirty.mark(dirty::DECLARED);
        }
        Outcome::Done
    }

    pub(crate) fn insert_declared(&mut self, object: DeclaredObject, declared: Declared) {
        self.declared_bytes += encoded_bytes(&declared);
        self.declared.insert(object, declared);
    }

    pub(crate) fn forget_declared(&mut self, object: &DeclaredObject) {
        if let Some(declared) = self.declared.remove(object) {
            self.declared_bytes -= encoded_bytes(&declared);
            self.dirty.mark(dirty::DECLARED);
        }
    }
}

fn encoded_bytes(declared: &Declared) -> usize {
    let counter = postcard::ser_flavors::Size::default();
    postcard::serialize_with_flavor(declared, counter).expect("counting bytes cannot fail")
}
