//! An unbounded queue that carries the shard's outputs to the task serving one stream.
//!
//! It needs no bound because every kind of output is limited elsewhere: publish acks by
//! `quic/producer/response_budget.rs`, deliveries by the consumer's credit, settlement results by `quic/settlement.rs`,
//! and responses by `service/admin/session.rs`.
//!
//! Tokio's channel allocates space for 32 values up front. Most streams are idle, and an idle mailbox has no buffer.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use tokio::task::coop::cooperative;

/// Creates a mailbox and its sender.
pub fn mailbox<T>() -> (Sender<T>, Mailbox<T>) {
    let inner =
        Arc::new(Mutex::new(MailboxState { values: VecDeque::new(), waker: None, is_open: true }));
    (Sender(Arc::clone(&inner)), Mailbox(inner))
}

/// The sending side. Clones send to the same mailbox.
pub struct Sender<T>(SharedMailbox<T>);

/// The receiving side. Values arrive in the order in which they were sent.
pub struct Mailbox<T>(SharedMailbox<T>);

type SharedMailbox<T> = Arc<Mutex<MailboxState<T>>>;

struct MailboxState<T> {
    values: VecDeque<T>,
    /// The waker of the receiver, if it is waiting.
    waker: Option<Waker>,
    /// False once the receiver has been dropped.
    is_open: bool,
}

impl<T> Sender<T> {
    /// Queues a value, or drops it if the receiver is gone.
    pub fn send(&self, value: T) {
        self.send_all([value]);
    }

    /// Like `send` for each value, but the receiver gets them together and is woken once.
    pub fn send_all(&self, values: impl IntoIterator<Item = T>) {
        let mut inner = self.0.lock();
        if !inner.is_open {
            return;
        }
        inner.values.extend(values);
        let waker = inner.waker.take();
        drop(inner);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<T> Mailbox<T> {
    /// Waits for the next value. Cancel-safe. Consumes Tokio's cooperative scheduling budget, so a busy receiver yields
    /// to other tasks.
    pub fn recv(&mut self) -> impl Future<Output = T> {
        cooperative(poll_fn(|context| self.poll(context)))
    }

    /// Waits until a queued value matches `predicate`, without removing any.
    pub fn wait_for(&self, predicate: impl Fn(&T) -> bool) -> impl Future<Output = ()> {
        poll_fn(move |context| {
            let mut inner = self.0.lock();
            if inner.values.iter().any(&predicate) {
                return Poll::Ready(());
            }
            inner.waker = Some(context.waker().clone());
            Poll::Pending
        })
    }

    /// Returns the next value, if one is queued.
    pub fn try_recv(&mut self) -> Option<T> {
        self.0.lock().values.pop_front()
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<T> {
        let mut inner = self.0.lock();
        if let Some(value) = inner.values.pop_front() {
            return Poll::Ready(value);
        }
        // Free the buffer before going idle.
        inner.values = VecDeque::new();
        match &mut inner.waker {
            Some(waker) => waker.clone_from(context.waker()),
            none => *none = Some(context.waker().clone()),
        }
        Poll::Pending
    }
}

impl<T> Drop for Mailbox<T> {
    fn drop(&mut self) {
        let mut inner = self.0.lock();
        inner.is_open = false;
        let unread = std::mem::take(&mut inner.values);
        drop(inner);
        drop(unread);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn values_arrive_in_order() {
        let (sender, mut mailbox) = mailbox();
        (0..5).for_each(|nth| sender.send(nth));
        assert_eq!(mailbox.recv().await, 0);
        assert_eq!(mailbox.try_recv(), Some(1));
        for nth in 2..5 {
            assert_eq!(mailbox.recv().await, nth);
        }
        assert_eq!(mailbox.try_recv(), None);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_waiting_receiver_is_woken_by_another_thread() {
        const VALUES: u32 = 100_000;
        let (sender, mut mailbox) = mailbox();
        let sending = std::thread::spawn(move || (0..VALUES).for_each(|nth| sender.send(nth)));
        let receiving = tokio::spawn(async move {
            for nth in 0..VALUES {
                assert_eq!(mailbox.recv().await, nth);
            }
        });
        receiving.await.unwrap();
        sending.join().unwrap();
    }

    #[tokio::test]
    async fn a_waiting_receiver_frees_its_buffer_and_gets_later_values() {
        let (sender, mut mailbox) = mailbox();
        (0..100).for_each(|nth| sender.send(nth));
        while mailbox.try_recv().is_some() {}
        tokio::select! {
            biased;
            _ = mailbox.recv() => panic!("the mailbox should be empty"),
            () = std::future::ready(()) => {}
        }
        assert_eq!(mailbox.0.lock().values.capacity(), 0);
        sender.send(7);
        assert_eq!(mailbox.recv().await, 7);
    }

    #[tokio::test]
    async fn values_are_dropped_once_the_receiver_is_gone() {
        let (sender, mailbox) = mailbox();
        let kept = Arc::new(());
        sender.send(Arc::clone(&kept));
        drop(mailbox);
        sender.send(Arc::clone(&kept));
        assert_eq!(Arc::strong_count(&kept), 1);
    }

    #[tokio::test]
    async fn a_busy_receiver_yields_to_other_tasks() {
        let (sender, mut mailbox) = mailbox();
        (0..10_000).for_each(|nth| sender.send(nth));
        let busy = tokio::spawn(async move { while mailbox.recv().await < 9_999 {} });
        tokio::task::yield_now().await;
        assert!(!busy.is_finished());
        busy.await.unwrap();
    }
}
