//! A library's worker. It registers, takes jobs for its free slots, renews their leases, and repeats each settlement until
//! that gets a response. Now and then it dies with its jobs, and a worker of either version takes its place.
//!
//! In a world with groups, its jobs also save values, and start or join groups with their acks. In a world with lasting
//! jobs, some poll, some run for long, and it takes none during the night.

use std::collections::{BTreeMap, BTreeSet};

use millpond_broker::internal::direct::WorkerRequest;
use millpond_broker::shard::io::{Done, NotSettled, Output, ShardResponse, TakeOptions};
use millpond_protocol::SubscriptionId;
use millpond_protocol::ack_and_publish::AckAndPublishResult;
use millpond_protocol::call::SavedValue;
use millpond_protocol::control::{LeaseName, RejectKind};
use millpond_queue::{LeaseKind, Registration, Settlement};

use super::event::job_of;
use super::plan::target;
use super::policy::{OUTAGE_CODE, statement};
use super::trees::Trees;
use super::{TaskCall, TaskClient, Tasks};
use crate::client::ClientContext;
use crate::network::{ConnId, ToBroker};

const SLOTS: u32 = 3;
/// The longest delay between ticks, in microseconds.
const TICK_US: u64 = 40_000;

#[derive(Default)]
pub struct Worker {
    /// Empty before the first tick.
    name: String,
    version: usize,
    started_at: u64,
    has_registered: bool,
    /// No request has failed since it registered, so the broker probably knows it.
    is_known: bool,
    registering: Option<ConnId>,
    taking: Option<ConnId>,
    runs: BTreeMap<LeaseName, Run>,
    seen: BTreeSet<LeaseName>,
    /// The value of each save that has no response yet. No two saves have the same one, and none is repeated.
    saving: BTreeMap<ConnId, String>,
}

struct Run {
    ends_at: u64,
    renews_at: u64,
    settlement: Settlement,
    result: Option<u64>,
    /// The messages that go with its ack.
    outputs: Option<Trees>,
    saves_at: Vec<u64>,
    /// The request that carries the settlement.
    sent_on: Option<ConnId>,
}

impl TaskClient for Worker {
    fn tick(&mut self, tasks: &mut Tasks, cx: &mut ClientContext<'_>) {
        if self.name.is_empty() || cx.roll_fault(3) {
            *self = Self {
                version: usize::from(!self.name.is_empty() && cx.rng.percent(70)),
                name: format!("worker-{}", cx.new_id()),
                started_at: cx.now,
                ..Self::default()
            };
        }
        if let Some((_, id)) = tasks.witness.ids().filter(|_| cx.is_up) {
            // After a restart, a take may arrive before the new registration.
            if !self.is_known && self.registering.is_none() && cx.rng.percent(50) {
                self.register(tasks, cx);
            }
            self.start_unanswered(tasks, cx);
            self.save(id, tasks.plan.config.lease_ms, cx);
            self.ack_with_outputs(id, cx);
            let is_night = tasks.plan.night_us.contains(&cx.now) && !cx.is_draining;
            self.exchange(id, tasks.plan.config.lease_ms, is_night, cx);
        }
        let wait = cx.rng.between(1, TICK_US);
        cx.tick_after(wait);
    }

    fn receive(
        &mut self,
        conn: ConnId,
        output: &Output,
        tasks: &mut Tasks,
        cx: &mut ClientContext<'_>,
    ) {
        if let Output::Done(result) = output {
            self.check_result(conn, result.as_ref().as_ref().ok(), tasks);
        }
        match output {
            Output::Response { answer, .. } if self.registering == Some(conn) => {
                self.is_known = matches!(&**answer, ShardResponse::Ready(result) if result.is_ok());
                self.has_registered |= self.is_known;
                self.registering = None;
            }
            Output::Done(result) if result.is_ok() => {
                self.runs.retain(|_, run| run.sent_on != Some(conn));
                if self.taking.take_if(|taking| *taking == conn).is_some()
                    && let Ok(Done::Taken(Some(leased))) = &**result
                {
                    leased.messages.iter().for_each(|(job, _)| self.start(job.lease, tasks, cx));
                }
            }
            _ => self.lost(conn),
        }
    }

    fn lost(&mut self, conn: ConnId) {
        self.is_known = false;
        self.saving.remove(&conn);
        let settling = self.runs.values_mut().map(|run| &mut run.sent_on);
        for request in settling.chain([&mut self.registering, &mut self.taking]) {
            request.take_if(|request| *request == conn);
        }
    }
}

impl Worker {
    fn register(&mut self, tasks: &Tasks, cx: &mut ClientContext<'_>) {
        let registration = Registration {
            id: self.name.clone(),
            name: self.name.clone(),
            uptime_ms: (cx.now - self.started_at) / 1_000,
            slots: Some(SLOTS),
            ..Registration::default()
        };
        let call = TaskCall::Register(
            Box::new(registration),
            statement(&tasks.plan.versions[self.version]),
        );
        self.registering = Some(cx.open(ToBroker::Tasks(call)));
    }

    /// Starts the jobs of takes whose responses were lost, as if those had arrived. Every restart prolongs such leases, so
    /// they would otherwise fill the limits for the rest of the fault phase.
    fn start_unanswered(&mut self, tasks: &mut Tasks, cx: &mut ClientContext<'_>) {
        let own = tasks
            .checker
            .runs
            .iter()
            .filter(|(_, run)| self.taking.is_none() && run.worker == self.name);
        for lease in Vec::from_iter(own.map(|(lease, _)| *lease)) {
            self.start(lease, tasks, cx);
        }
    }

    fn start(&mut self, lease: LeaseName, tasks: &mut Tasks, cx: &mut ClientContext<'_>) {
        if !tasks.leases.contains(&lease) {
            return tasks
                .not_durable(format!("a take returned {lease:?}, which is not in the log"));
        }
        if !self.seen.insert(lease) {
            return;
        }
        let lease_us = tasks.plan.config.lease_ms * 1_000;
        let (run_us, renew_us) = if cx.roll_fault(50) {
            // Half of the slow jobs hang, and so settle after their leases have ended.
            (cx.rng.below(2 * lease_us), *cx.rng.pick(&[lease_us / 3, 2 * lease_us]))
        } else {
            (cx.rng.below(2 * tasks.plan.run_us), lease_us / 3)
        };
        let mut run = Run {
            ends_at: cx.now + if cx.is_draining { 0 } else { run_us },
            renews_at: cx.now + renew_us,
            settlement: draw_settlement(lease, tasks, cx),
            outputs: None,
            result: None,
            saves_at: Vec::new(),
            sent_on: None,
        };
        if tasks.plan.has_lasting_jobs && !cx.is_draining {
            run.prolong(lease, tasks, cx);
        }
        if tasks.plan.has_groups && !cx.is_draining {
            // A save at the end races with the settlement.
            let times = [cx.now, cx.now + run_us / 2, run.ends_at].into_iter();
            run.saves_at.extend(times.filter(|_| cx.rng.percent(25)));
            if run.settlement == Settlement::Ack {
                run.outputs = match tasks.checker.groups.is_part(job_of(lease)) {
                    true if cx.rng.percent(30) => Trees::join(tasks, cx.rng),
                    _ if cx.rng.percent(3) => Trees::start(tasks, cx.rng),
                    _ => None,
                };
                run.result = cx.rng.percent(70).then(|| cx.rng.next());
            }
        }
        self.runs.insert(lease, run);
    }

    fn save(&mut self, id: SubscriptionId, lease_ms: u64, cx: &mut ClientContext<'_>) {
        for (lease, run) in &mut self.runs {
            let now = cx.now;
            for _ in run.saves_at.extract_if(.., |at| *at <= now) {
                let name = *cx.rng.pick(&["page", "step 1", "step 2"]);
                let mut value = SavedValue::new(name, cx.new_id().to_string());
                value.is_step = name != "page";
                let json = value.json.clone();
                let call = TaskCall::Save(id, *lease, lease_ms, value);
                self.saving.insert(cx.open(ToBroker::Tasks(call)), json);
            }
        }
    }

    /// Sends the acks that have outputs or a result.
    fn ack_with_outputs(&mut self, id: SubscriptionId, cx: &mut ClientContext<'_>) {
        for (lease, run) in &mut self.runs {
            let call = match (&run.outputs, run.result) {
                _ if run.sent_on.is_some() || run.ends_at > cx.now => continue,
                (Some(trees), _) => {
                    TaskCall::AckWithGroups(id, *lease, Box::new(trees.encoded.clone()))
                }
                (None, Some(result)) => TaskCall::AckWithResult(id, *lease, result),
                (None, None) => continue,
            };
            run.sent_on = Some(cx.open(ToBroker::Tasks(call)));
        }
    }

    /// Checks that the log agrees with the result of a save or of an ack with outputs. `None` stands for an error.
    fn check_result(&mut self, conn: ConnId, result: Option<&Done>, tasks: &mut Tasks) {
        if let (Some(json), Some(Done::Settled(results))) = (self.saving.remove(&conn), result)
            && matches!(results[0], Ok(()) | Err(NotSettled::LeaseLost(_)))
            && results[0].is_ok() != tasks.saves.contains(&json)
        {
            tasks.not_durable(format!("the log contradicts {results:?} for save {json}"));
        }
        // After an error, the job is acknowledged without its outputs.
        let run = self.runs.values_mut().find(|run| run.sent_on == Some(conn));
        if let Some(trees) = run.and_then(|run| run.outputs.take())
            && let Some(Done::Step(result)) = result
            && let AckAndPublishResult::Done { .. } = result
            && !tasks.checker.groups.has_stored(trees.first)
        {
            tasks.not_durable(format!("an ack returned {result:?}, which is not in the log"));
        }
    }

    /// Sends the settlements and renewals that are due, with a take if there are free slots.
    fn exchange(
        &mut self,
        id: SubscriptionId,
        lease_ms: u64,
        is_night: bool,
        cx: &mut ClientContext<'_>,
    ) {
        let mut settlements = Vec::new();
        let mut running = 0;
        for (lease, run) in self.runs.iter_mut().filter(|(_, run)| run.sent_on.is_none()) {
            running += u32::from(run.ends_at > cx.now);
            if run.ends_at <= cx.now {
                settlements.push((id, *lease, run.settlement.clone()));
            } else if run.renews_at <= cx.now {
                run.renews_at = cx.now + lease_ms * 1_000 / 3;
                settlements.push((id, *lease, Settlement::Extend { lease_ms: Some(lease_ms) }));
            }
        }
        let may_take = self.has_registered && self.taking.is_none() && !is_night;
        let conn = if may_take && running < SLOTS {
            let options = TakeOptions {
                count: SLOTS - running,
                bytes: 1 << 20,
                wait_ms: if cx.is_draining { 2_000 } else { *cx.rng.pick(&[0, 200, 1_000]) },
                lease_ms: None,
                kind: LeaseKind::Native,
            };
            let request = WorkerRequest {
                worker: self.name.clone(),
                target: target(),
                settlements,
                options,
                running,
            };
            *self.taking.insert(cx.open(ToBroker::Tasks(TaskCall::Take(Box::new(request)))))
        } else if !settlements.is_empty() {
            cx.open(ToBroker::Tasks(TaskCall::Settle(settlements)))
        } else {
            return;
        };
        for run in self.runs.values_mut().filter(|run| run.ends_at <= cx.now) {
            run.sent_on.get_or_insert(conn);
        }
    }
}

impl Run {
    /// Turns the run of every third job into a poll, and that of every seventh into a long one that saves as it goes.
    fn prolong(&mut self, lease: LeaseName, tasks: &Tasks, cx: &mut ClientContext<'_>) {
        let send = tasks.witness.jobs[job_of(lease)].send;
        if send.is_multiple_of(3) && self.settlement == Settlement::Ack && cx.rng.percent(90) {
            let delay_ms = Some(cx.rng.between(100, 800));
            self.settlement = Settlement::Release { delay_ms };
        } else if send.is_multiple_of(7) {
            self.ends_at = cx.now + cx.rng.between(300_000, 1_500_000);
            self.saves_at.extend((cx.now..self.ends_at).step_by(400_000).skip(1));
        }
    }
}

fn draw_settlement(lease: LeaseName, tasks: &Tasks, cx: &mut ClientContext<'_>) -> Settlement {
    let send = tasks.witness.jobs[job_of(lease)].send;
    let is_down = tasks.plan.outages.iter().any(|outage| {
        outage.task == tasks.witness.sends[send].task
            && outage.during_us.contains(&cx.now)
            && (send as u64).is_multiple_of(outage.one_in)
    });
    let delay_ms = cx.rng.percent(15).then(|| cx.rng.below(1_500));
    let reason = delay_ms.map_or("simulated".to_owned(), |ms| ms.to_string());
    match () {
        () if is_down && cx.rng.percent(90) => {
            Settlement::Nack { delay_ms, code: OUTAGE_CODE, reason }
        }
        () if cx.roll_fault(10 * tasks.plan.error_percent) => {
            Settlement::Nack { delay_ms, code: 1, reason }
        }
        () if cx.roll_fault(50) => {
            Settlement::Reject { kind: RejectKind::Rejected, code: 1, reason }
        }
        () if cx.roll_fault(50) => Settlement::Release { delay_ms: None },
        () => Settlement::Ack,
    }
}
