//! Checks the demand against real takes, by `docs/operate/scaling.md`: a job is runnable if it could be delivered now, given
//! enough workers.
//!
//! The takes go to a copy of the witness, so they do not change the world.

use millpond_protocol::SubscriptionId;
use millpond_protocol::rules::TaskRules;
use millpond_queue::{
    LeaseKind, Queue, Registration, Statement, TAKE_MESSAGES_MAX, Taker, TaskView,
};

use super::check::{Fault, Promise};
use super::plan::{PLAIN_TASK, TASKS, TasksPlan};
use super::trial::Trial;

/// The demand is checked after one log entry in this many.
pub const ENTRIES_PER_CHECK: u64 = 16;

/// Checks a queue that has applied this many entries. Returns whether it had runnable jobs.
pub fn check(
    plan: &TasksPlan,
    queue: &Queue,
    id: SubscriptionId,
    entries: u64,
) -> Result<bool, Fault> {
    let after = |ms| {
        Trial::at_rest(queue, entries, queue.last_timestamp().plus_ms(ms)).check_demand(plan, id)
    };
    // The records of a trial take microseconds, in which a job may come due. That does not happen at both times.
    let result = after(0).or_else(|_| after(1));
    result.map_err(|description| Fault { promise: Promise::Demand, description })
}

impl Trial {
    fn check_demand(mut self, plan: &TasksPlan, id: SubscriptionId) -> Result<bool, String> {
        // Excuse: sorting.
        if self.queue.sort_step().is_some() {
            return Ok(false);
        }
        self.register_worker_of_one_task(id);
        let now = self.now;
        let view = self.queue.subscription_view(id, now).expect("it exists");
        let runnable = self.queue.runnable(&view, now);
        let tasks = self.queue.task_statuses(id, &TaskView::default(), now);
        let rules = self.queue.subscription_rules(id).expect("it exists");

        // Excuse: probes in the demand.
        let probes = tasks.iter().filter(|it| it.outage.is_some()).count() as u64;
        let may_wait_for_probe = probes > 0 || rules.is_fair() && !plan.outages.is_empty();
        // Excuse: two limits at once.
        let has_choices = rules.max_in_flight_per_key.is_some()
            && tasks.iter().any(|it| (1..it.ready).contains(&it.runnable));

        let taken = self.take_all(id);
        let is_too_low = runnable + probes < taken;
        let most = if has_choices { 2 * taken } else { taken };
        let is_too_high = runnable > most && !may_wait_for_probe;
        if is_too_low || is_too_high {
            Err(format!("{runnable} jobs count as runnable, but takes get {taken}: {tasks:?}"))
        } else {
            Ok(taken > 0)
        }
    }

    /// The jobs of the other tasks must count too, although their workers are absent.
    fn register_worker_of_one_task(&mut self, id: SubscriptionId) {
        let registration = Registration { id: "partial".to_owned(), ..Registration::default() };
        let policy = (TASKS[PLAIN_TASK].to_owned(), TaskRules::default());
        let statement =
            Statement { default_attempts: None, policies: [policy].into_iter().collect() };
        let registered = self.queue.register_worker(id, registration, statement, self.now);
        registered.expect("the registration is valid");
    }

    /// Adds consumers of all tasks until one more has no effect. Returns the number of jobs that they get.
    fn take_all(&mut self, id: SubscriptionId) -> u64 {
        let mut taken = 0;
        loop {
            let before = self.entries;
            let taker = Taker {
                id: before,
                count: TAKE_MESSAGES_MAX,
                bytes: 1 << 20,
                kind: LeaseKind::Native,
                lease_ms: 60_000,
                until: self.now.plus_ms(60_000),
            };
            let added = self.queue.add_taker(id, taker, self.now);
            added.expect("the take is valid");
            taken += self.dispatch();
            if self.entries == before {
                return taken;
            }
        }
    }
}
