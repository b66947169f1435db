//! The reason why a job waits: the state that follows from it, and a misfit's hour.

use millpond_protocol::call::{PendingState, Selection};

use super::*;
use crate::{Change, Collection, Search};

const MINUTE_MS: u64 = 60_000;
const RELEASE: Action = Action::Release { delay_ms: Some(MINUTE_MS) };

impl Shop {
    /// Returns the state of the only job, which is not due, once its handle, its listing and its counts agree on it.
    fn agreed_state(&self) -> PendingState {
        let queue = &self.rig.queue;
        let now = self.rig.now;
        let is_retrying = queue.explain(self.sub, Offset(0), now).unwrap().is_retrying();
        let state = [PendingState::Delayed, PendingState::Retrying][usize::from(is_retrying)];
        let search = Search {
            collection: Collection::Subscription(self.sub),
            selection: Selection::all().state(state),
            change: None,
            offsets: 0..1,
        };
        assert_eq!(queue.select(&search, 1, now).candidates.len(), 1);
        let expected = [u64::from(!is_retrying), u64::from(is_retrying)];
        let counts = queue.state_counts(self.topic, Some(self.sub), now);
        assert_eq!([counts.delayed, counts.retrying], expected);
        assert_eq!(self.counts("a")[2..4], expected);
        state
    }

    /// Takes the only job once it is due, and returns the delay for a worker that cannot run it.
    fn retake(&mut self) -> Option<u32> {
        let explained = self.rig.queue.explain(self.sub, Offset(0), self.rig.now);
        self.rig.now = self.rig.now.max(explained.unwrap().due.unwrap_or_default());
        self.heartbeat("w");
        assert_eq!(self.take(1), [0]);
        self.rig.queue.attempt_flags(self.sub, Offset(0)).misfit_wait_ms
    }

    fn misfit(&mut self, delay_ms: u64) {
        let delay_ms = Some(delay_ms);
        self.settle(0, Action::Misfit { delay_ms });
    }
}

fn one_job() -> Shop {
    let mut shop = Shop::on(Rig::new(), rules());
    shop.register("w", 16, &[("a", TaskRules::new())]);
    shop.send("a");
    shop
}

#[test]
fn a_job_is_retrying_after_a_failure_and_delayed_after_a_release() {
    use PendingState::{Delayed, Retrying};
    let mut shop = one_job();
    shop.retake();
    shop.settle(0, RELEASE);
    assert_eq!(shop.agreed_state(), Delayed);
    shop.retake();
    shop.fail(0, 0);
    assert_eq!(shop.agreed_state(), Retrying);

    let own = Collection::Subscription(shop.sub);
    let now = shop.rig.now;
    let later = Change::Reschedule(now.plus_ms(MINUTE_MS));
    let edit = shop.rig.queue.edit_record(own, later, &[Offset(0)], now);
    shop.rig.apply(&edit.unwrap());
    assert_eq!(shop.agreed_state(), Retrying);
    shop.retake();
    shop.settle(0, RELEASE);
    shop.rig.restart_from_snapshot();
    assert_eq!(shop.agreed_state(), Delayed);
}

#[test]
fn a_released_message_of_a_plain_topic_counts_as_delayed() {
    let mut shop = Shop::new(rules());
    shop.rig.publish(shop.topic, 2);
    shop.rig.consumer(shop.sub, 1, 10);
    assert_eq!(shop.rig.offsets(), [0, 1]);
    let delay_ms = Some(MINUTE_MS);
    (shop.rig).settle(shop.sub, 1, 0, 1, Settlement::Release { delay_ms });
    shop.rig.nack(shop.sub, 1, 1, 1);
    let counts = (shop.rig.queue).state_counts(shop.topic, Some(shop.sub), shop.rig.now);
    assert_eq!((counts.delayed, counts.retrying), (1, 1));
}

#[test]
fn only_its_waits_as_a_misfit_in_a_row_use_up_a_jobs_hour() {
    let mut shop = one_job();
    assert_eq!(shop.retake(), None);
    shop.settle(0, Action::Release { delay_ms: Some(120 * MINUTE_MS) });
    shop.rig.wait(120 * MINUTE_MS);
    shop.register("w", 16, &[("a", TaskRules::new())]);
    assert_eq!(shop.retake(), Some(1_000));
    shop.misfit(1_000);
    assert_eq!(shop.agreed_state(), PendingState::Delayed);

    // Neither a night without workers, a restart nor a lease that is given back changes it.
    shop.rig.wait(600 * MINUTE_MS);
    shop.rig.restart_from_snapshot();
    shop.register("w", 16, &[("a", TaskRules::new())]);
    assert_eq!(shop.retake(), Some(2_000));
    shop.settle(0, Action::GiveBack);
    assert_eq!(shop.retake(), Some(2_000));
    shop.misfit(60 * MINUTE_MS);
    shop.rig.wait(60 * MINUTE_MS);
    shop.register("w", 16, &[("a", TaskRules::new())]);
    assert_eq!(shop.retake(), Some(0));

    shop.settle(0, Action::Release { delay_ms: None });
    assert_eq!(shop.retake(), Some(1_000), "a worker has run it");
}
