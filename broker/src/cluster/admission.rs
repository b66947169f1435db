//! Limits the connections that have not shown a member's certificate, so that they cannot keep members out.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

/// A limited number of slots, of which each source address can take only a share.
pub struct Slots {
    /// Each [`Slot`] holds one reference beside the one in this map.
    taken: HashMap<IpAddr, Arc<()>>,
    total_max: usize,
    per_address_max: usize,
}

/// Frees its slot when it is dropped.
pub struct Slot {
    _reference: Arc<()>,
}

impl Slots {
    /// Returns the slots for handshakes in progress. A member opens at most three connections to another.
    pub fn for_handshakes() -> Self {
        Self::new(1024, 32)
    }

    /// Returns the slots for the connections of brokers that want to join.
    pub fn for_guests() -> Self {
        Self::new(32, 8)
    }

    fn new(total_max: usize, per_address_max: usize) -> Self {
        Self { taken: HashMap::new(), total_max, per_address_max }
    }

    pub fn is_any_taken(&self) -> bool {
        self.taken.values().any(|slots| count(slots) > 0)
    }

    pub fn take(&mut self, address: IpAddr) -> Option<Slot> {
        self.taken.retain(|_, slots| count(slots) > 0);
        let total: usize = self.taken.values().map(count).sum();
        let own = self.taken.entry(address).or_default();
        (total < self.total_max && count(own) < self.per_address_max)
            .then(|| Slot { _reference: own.clone() })
    }
}

fn count(slots: &Arc<()>) -> usize {
    Arc::strong_count(slots) - 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_cannot_take_every_slot() {
        let [a, b, c] = [1, 2, 3].map(|last| IpAddr::from([127, 0, 0, last]));
        let mut slots = Slots::new(3, 2);
        let taken = [a, a, a, b, c].map(|address| slots.take(address));
        let granted = taken.each_ref().map(Option::is_some);
        assert_eq!(granted, [true, true, false, true, false]);
        drop(taken);
        assert!(!slots.is_any_taken() && slots.take(c).is_some());
    }
}
