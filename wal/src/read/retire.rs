//! Deferred reclamation: takes a segment out of use while readers may still be reading it.
//!
//! A reader pins a value while it reads. The owner retires the value, after which it cannot be pinned again. When the
//! last pin is dropped, [`Retirement::pop_freed`] returns the value exactly once, and only then is its file unlinked. A
//! reader therefore never finds its file gone, space that is counted as free really is free, and neither side waits for
//! the other.
//!
//! Invariants: once `RETIRED` is set, the pin count only decreases. Exactly one thread, the owner or the last reader,
//! reaches the state "retired with no pins", and that thread puts the value on the free list.
//!
//! This module does no I/O. The owner unlinks files in a separate job.

use std::ops::Deref;

use crate::read::loom_shim::{Arc, AtomicUsize, Mutex, Ordering};

/// The owner's list of values that are retired and no longer pinned. It is bounded by what the owner has retired.
#[derive(Debug)]
pub struct Retirement<T> {
    free: FreeList<T>,
}

/// The list is `None` once the owner has been dropped, so that nothing more is added to it.
type FreeList<T> = Arc<Mutex<Option<Vec<Arc<Slot<T>>>>>>;

impl<T> Retirement<T> {
    pub fn new() -> Retirement<T> {
        Retirement { free: Arc::new(Mutex::new(Some(Vec::new()))) }
    }

    /// Wraps `value` so that it can be pinned and retired.
    pub fn track(&self, value: T) -> Shared<T> {
        Shared(Arc::new(Slot { state: AtomicUsize::new(0), value, free: self.free.clone() }))
    }

    /// Takes a value that is retired and no longer pinned.
    pub fn pop_freed(&self) -> Option<Freed<T>> {
        self.free.lock().as_mut()?.pop().map(Freed)
    }

    /// Returns the total size of the values on the free list.
    pub fn waiting(&self, size: impl Fn(&T) -> u64) -> u64 {
        let free = self.free.lock();
        free.iter().flatten().map(|slot| size(&slot.value)).sum()
    }
}

impl<T> Drop for Retirement<T> {
    fn drop(&mut self) {
        // Break the reference cycle between the list and its slots.
        let left = self.free.lock().take();
        drop(left);
    }
}

impl<T> Default for Retirement<T> {
    fn default() -> Retirement<T> {
        Retirement::new()
    }
}

/// A shared handle to a value. Cloning it does not pin the value, and dropping it does not retire the value.
#[derive(Debug)]
pub struct Shared<T>(Arc<Slot<T>>);

impl<T> Shared<T> {
    /// Keeps the value in use while the pin lives. Returns `None` if it has been retired.
    pub fn pin(&self) -> Option<Pin<T>> {
        let mut state = self.0.state.load(Ordering::Relaxed);
        loop {
            if state & RETIRED != 0 {
                return None;
            }
            let pinned = self.0.state.compare_exchange_weak(
                state,
                state + PIN,
                Ordering::Acquire,
                Ordering::Relaxed,
            );
            match pinned {
                Ok(_) => return Some(Pin(self.0.clone())),
                Err(now) => state = now,
            }
        }
    }

    /// Forbids new pins. The value goes on the free list now, or when its last pin is dropped.
    pub fn retire(&self) {
        // Acquire pairs with the releases of earlier pins, in case this call is the last user.
        let before = self.0.state.fetch_or(RETIRED, Ordering::AcqRel);
        if before == 0 {
            Slot::set_free(&self.0);
        }
    }
}

impl<T> Clone for Shared<T> {
    fn clone(&self) -> Shared<T> {
        Shared(self.0.clone())
    }
}

impl<T> Deref for Shared<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.value
    }
}

/// A guard that keeps a value off the free list, even if it is retired meanwhile.
#[derive(Debug)]
pub struct Pin<T>(Arc<Slot<T>>);

impl<T> Deref for Pin<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.value
    }
}

impl<T> Drop for Pin<T> {
    fn drop(&mut self) {
        // Release the accesses made under this pin, and acquire those made under the others.
        let before = self.0.state.fetch_sub(PIN, Ordering::AcqRel);
        if before == PIN | RETIRED {
            Slot::set_free(&self.0);
        }
    }
}

/// A value that is retired and no longer pinned.
#[derive(Debug)]
pub struct Freed<T>(Arc<Slot<T>>);

impl<T> Freed<T> {
    /// Returns the value, unless a [`Shared`] handle to it still exists.
    pub fn into_inner(self) -> Option<T> {
        let slot = Arc::try_unwrap(self.0).ok()?;
        Some(slot.value)
    }
}

impl<T> Deref for Freed<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.value
    }
}

#[derive(Debug)]
struct Slot<T> {
    /// The pin count times [`PIN`], plus the [`RETIRED`] bit.
    state: AtomicUsize,
    value: T,
    free: FreeList<T>,
}

impl<T> Slot<T> {
    fn set_free(slot: &Arc<Slot<T>>) {
        if let Some(free) = &mut *slot.free.lock() {
            free.push(slot.clone());
        }
    }
}

const RETIRED: usize = 1;
const PIN: usize = 2;

#[cfg(test)]
fn all_free<T>(retirement: &Retirement<T>) -> impl Iterator<Item = Freed<T>> {
    std::iter::from_fn(|| retirement.pop_freed())
}

#[cfg(all(test, not(loom)))]
mod tests {
    use super::*;

    fn freed(retirement: &Retirement<u32>) -> Vec<u32> {
        all_free(retirement).map(|freed| *freed).collect()
    }

    #[test]
    fn an_unpinned_value_is_freed_when_it_is_retired() {
        let retirement = Retirement::new();
        let shared = retirement.track(7);
        assert_eq!(*shared, 7);
        drop(shared.pin().expect("in use"));
        assert!(freed(&retirement).is_empty());
        shared.retire();
        assert_eq!(freed(&retirement), [7]);
        assert!(shared.pin().is_none());
    }

    #[test]
    fn the_last_pin_frees() {
        let retirement = Retirement::new();
        let shared = retirement.track(7);
        let first = shared.pin().expect("in use");
        let second = shared.pin().expect("in use");
        shared.retire();
        drop(shared);
        drop(second);
        assert!(freed(&retirement).is_empty());
        assert_eq!(*first, 7);
        drop(first);
        assert_eq!(freed(&retirement), [7]);
        assert!(freed(&retirement).is_empty());
    }

    #[test]
    fn nothing_leaks_after_the_owner_is_dropped() {
        let retirement = Retirement::new();
        let alive = std::sync::Arc::new(());
        let early = retirement.track(alive.clone());
        let late = retirement.track(alive.clone());
        let pin = late.pin();
        early.retire();
        late.retire();
        drop((retirement, early, late));
        drop(pin);
        assert_eq!(std::sync::Arc::strong_count(&alive), 1);
    }

    #[test]
    fn into_inner_needs_the_last_handle() {
        let retirement = Retirement::new();
        let shared = retirement.track(7);
        let other = retirement.track(8);
        shared.retire();
        other.retire();
        drop(shared);
        assert_eq!(retirement.waiting(|_| 1), 2);
        let taken: Vec<_> = all_free(&retirement).map(Freed::into_inner).collect();
        assert_eq!(taken, [None, Some(7)]);
        assert_eq!(retirement.waiting(|_| 1), 0);
        assert_eq!(*other, 8);
    }

    #[test]
    fn retiring_twice_frees_once() {
        let retirement = Retirement::new();
        let shared = retirement.track(7);
        shared.retire();
        shared.clone().retire();
        assert_eq!(freed(&retirement), [7]);
    }
}

#[cfg(all(test, loom))]
mod loom_tests {
    use loom::cell::UnsafeCell;
    use loom::thread;

    use super::*;

    /// A model of a file. Reads must not overlap or follow its removal. Loom's cell panics on any overlap that the
    /// memory orderings allow.
    struct File {
        there: UnsafeCell<bool>,
    }

    fn file() -> File {
        File { there: UnsafeCell::new(true) }
    }

    fn read(pin: &Pin<File>) {
        pin.there.with(|there| assert!(!there.is_null()));
    }

    #[test]
    fn a_file_is_removed_once_and_never_under_a_reader() {
        loom::model(|| {
            let retirement = Retirement::new();
            let shared = retirement.track(file());
            let readers: Vec<_> = (0..2)
                .map(|_| {
                    let shared = shared.clone();
                    thread::spawn(move || {
                        if let Some(pin) = shared.pin() {
                            read(&pin);
                        }
                    })
                })
                .collect();
            shared.retire();
            let mut removed = remove_freed(&retirement);
            for reader in readers {
                reader.join().unwrap();
            }
            removed += remove_freed(&retirement);
            assert_eq!(removed, 1);
            assert!(shared.pin().is_none());
        });
    }

    #[test]
    fn two_pins_of_one_reader_and_a_retirement_free_once() {
        loom::model(|| {
            let retirement = Retirement::new();
            let shared = retirement.track(file());
            let pin = shared.pin().expect("in use");
            let reader = {
                let shared = shared.clone();
                thread::spawn(move || {
                    let second = shared.pin();
                    read(&pin);
                    drop(pin);
                    second.iter().for_each(read);
                })
            };
            shared.retire();
            let mut removed = remove_freed(&retirement);
            reader.join().unwrap();
            removed += remove_freed(&retirement);
            assert_eq!(removed, 1);
        });
    }

    #[test]
    fn dropping_the_owner_during_a_read_leaks_nothing() {
        loom::model(|| {
            let retirement = Retirement::new();
            let shared = retirement.track(file());
            let reader = {
                let shared = shared.clone();
                thread::spawn(move || {
                    if let Some(pin) = shared.pin() {
                        read(&pin);
                    }
                })
            };
            shared.retire();
            // Loom also detects a leaked reference cycle between the slot and the list.
            drop(retirement);
            reader.join().unwrap();
            assert!(shared.pin().is_none());
        });
    }

    fn remove_freed(retirement: &Retirement<File>) -> usize {
        let remove = |file: Freed<File>| {
            // An exclusive access, as far as loom is concerned.
            file.there.with_mut(|there| assert!(!there.is_null()));
        };
        all_free(retirement).map(remove).count()
    }
}
