//! [`Declarations`], the settings that applications have declared for topics, subscriptions and schedules.
//!
//! Invariant: `bytes` is the encoded size of the values in `all`.

use std::collections::BTreeMap;

use crate::record::{Declared, DeclaredObject};

#[derive(Debug, Default)]
pub struct Declarations {
    all: BTreeMap<DeclaredObject, Declared>,
    bytes: usize,
}

impl Declarations {
    /// Stores a declaration in place of the object's earlier one.
    pub fn insert(&mut self, object: DeclaredObject, declared: Declared) {
        self.bytes = self.bytes_with(&object, &declared);
        self.all.insert(object, declared);
    }

    /// Removes an object's declaration, and returns whether it had one.
    pub fn remove(&mut self, object: &DeclaredObject) -> bool {
        let removed = self.all.remove(object);
        self.bytes -= removed.as_ref().map_or(0, encoded_bytes);
        removed.is_some()
    }

    pub fn get(&self, object: &DeclaredObject) -> Option<&Declared> {
        self.all.get(object)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&DeclaredObject, &Declared)> {
        self.all.iter()
    }

    /// Returns the names of the declared schedules, with their declarations.
    pub fn schedules(&self) -> impl Iterator<Item = (&str, &Declared)> {
        let all = self.all.range(DeclaredObject::Schedule(String::new())..);
        all.filter_map(|(object, declared)| match object {
            DeclaredObject::Schedule(name) => Some((name.as_str(), declared)),
            _ => None,
        })
    }

    /// Returns the encoded size that all declarations would have after inserting this one.
    pub fn bytes_with(&self, object: &DeclaredObject, declared: &Declared) -> usize {
        self.bytes - self.get(object).map_or(0, encoded_bytes) + encoded_bytes(declared)
    }

    #[cfg(test)]
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

fn encoded_bytes(declared: &Declared) -> usize {
    postcard::serialized_size(declared).expect("counting bytes cannot fail")
}
