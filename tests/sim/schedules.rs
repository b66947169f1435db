//! A client that keeps two schedules on a topic of its own, and the check of their slots (I20).
//!
//! Their intervals never change, so each has a fixed series of slots. The topic has no subscription and keeps every
//! message, so the final log shows all that was ever fired.

use std::time::Duration;

use millpond_broker::internal::calendar::CronCalendar;
use millpond_broker::internal::command::CreateTopic;
use millpond_broker::shard::io::{Output, ShardResponse};
use millpond_protocol::call::{
    CreateSchedule, MissedSlots, Overlap, RunSchedule, ScheduleDetails, ScheduleName,
    ScheduleSettings, ShowSchedule, UnknownTags, UpdateSchedule, Value,
};
use millpond_protocol::{ErrorCode, MessageView};
use millpond_queue::PUBLISH_FIXED_BYTES;

use crate::client::ClientContext;
use crate::network::{ConnId, ToBroker, ToClient};
use crate::observe::SimShard;
use crate::oracle::{Invariant, Violation};
use crate::plan::Plan;
use crate::requests::Request;
use crate::rng::Rng;

/// Percentage of worlds that have schedules.
const SCHEDULES_PERCENT: u64 = 8;
/// Typical delay between ticks, in microseconds.
const TICK_US: u64 = 4_000;
/// The time that waiting for one more slot may add to the drain phase, in microseconds.
pub const DRAIN_US: u64 = 20_000_000;
const TOPIC: &str = "ticks";
/// The name and the interval of each schedule, in milliseconds.
const SCHEDULES: [(&str, u64); 2] = [("fast", 1_000), ("slow", 1_300)];

#[derive(Debug, Default)]
pub struct Timekeeper {
    conn: Option<ConnId>,
    /// The schedule that the request in flight concerns.
    waiting: Option<usize>,
    lacks_topic: bool,
    schedules: [Known; 2],
}

#[derive(Debug, Default)]
struct Known {
    /// The latest reply.
    details: Option<ScheduleDetails>,
    /// The first slot that each reply implies, without repeats. There must be only one.
    origins: Vec<u64>,
    /// The next slot of the first reply in the drain phase. The schedule is paused once it has moved past it.
    awaited: Option<u64>,
}

impl Known {
    fn is_done(&self) -> bool {
        self.awaited.is_some() && self.details.as_ref().is_some_and(|found| found.paused)
    }
}

impl Timekeeper {
    /// Adds schedules to a few plans. It draws from a generator of its own, so that it does not affect the other worlds.
    pub fn add_to(plan: &mut Plan, rng: &Rng) {
        plan.has_schedules = Rng::new(rng.clone().next() ^ 0xc707).percent(SCHEDULES_PERCENT);
    }

    pub fn tick(&mut self, cx: &mut ClientContext<'_>) {
        if self.is_done() {
            return;
        }
        let number = cx.rng.below(2) as usize;
        if cx.is_up && self.waiting.is_none() && !self.schedules[number].is_done() {
            let id = cx.new_id();
            let request = self.choose_request(number, cx);
            self.waiting = Some(number);
            match self.conn {
                Some(conn) => cx.send(conn, 0, ToBroker::Request { id, request }),
                None => self.conn = Some(cx.open(ToBroker::Request { id, request })),
            }
        }
        let wait = cx.rng.wait(if cx.is_draining { 10 * TICK_US } else { TICK_US });
        cx.tick_after(wait.max(1));
    }

    fn choose_request(&mut self, number: usize, cx: &mut ClientContext<'_>) -> Box<Request> {
        if std::mem::take(&mut self.lacks_topic) {
            let name = TOPIC.to_owned();
            let change = Default::default();
            return Request::new(CreateTopic { name, change });
        }
        let known = &self.schedules[number];
        let (name, every_ms) = SCHEDULES[number];
        let schedule = target(name);
        let settings = ScheduleSettings::new();
        let update =
            |settings| Request::with_reply(UpdateSchedule { schedule: target(name), settings });
        match &known.details {
            None => Request::with_reply(CreateSchedule {
                name: name.to_owned(),
                topic: TOPIC.to_owned(),
                settings: settings.every(Duration::from_millis(every_ms)),
            }),
            Some(found) if cx.is_draining => match (found.next_at, known.awaited) {
                (None, _) => update(settings.paused(false)),
                (Some(next), Some(awaited)) if next.0 > awaited => update(settings.paused(true)),
                // A change would arm a schedule that a restart has forgotten.
                _ => Request::with_reply(ShowSchedule { schedule }),
            },
            Some(_) => match cx.rng.below(20) {
                0 => Request::with_reply(RunSchedule { schedule }),
                1..4 => update(settings.paused(cx.rng.percent(20))),
                4 => {
                    update(settings.missed(*cx.rng.pick(&[MissedSlots::Latest, MissedSlots::Skip])))
                }
                5 => update(settings.overlap(*cx.rng.pick(&[
                    Overlap::Allow,
                    Overlap::Allow,
                    Overlap::Skip,
                ]))),
                _ => update(settings.payload(vec![b'x'; cx.rng.below(100) as usize])),
            },
        }
    }

    pub fn receive(&mut self, conn: ConnId, down: &ToClient, cx: &ClientContext<'_>) {
        let ToClient::Output(Output::Response { answer, .. }) = down else {
            return;
        };
        let Some(number) = self.waiting.take_if(|_| self.conn == Some(conn)) else {
            return;
        };
        let known = &mut self.schedules[number];
        match &**answer {
            ShardResponse::Reply(Ok(fields)) => {
                let found = ScheduleDetails::decode(fields, UnknownTags::Refuse)
                    .expect("every call returns a schedule");
                if let Some(next) = found.next_at {
                    known.origins.push(next.0 - settled(&found) * SCHEDULES[number].1 * 1_000);
                    known.origins.dedup();
                    known.awaited = known.awaited.or(cx.is_draining.then_some(next.0));
                }
                known.details = Some(found);
            }
            ShardResponse::Reply(Err(error)) => match error.code {
                ErrorCode::UnknownTopic => self.lacks_topic = true,
                // The reply to an earlier attempt was lost.
                ErrorCode::AlreadyExists => known.details = Some(ScheduleDetails::default()),
                _ => {}
            },
            _ => {}
        }
    }

    pub fn lost(&mut self, conn: ConnId) {
        if self.conn == Some(conn) {
            self.conn = None;
            self.waiting = None;
        }
    }

    pub fn is_done(&self) -> bool {
        self.schedules.iter().all(Known::is_done)
    }

    /// Compares the final log and counts with the slots that have passed. Returns the number that were fired.
    pub fn check(&self, shard: &mut SimShard) -> Result<u64, Violation> {
        let check = |(known, (name, every_ms)): (&Known, (&str, u64))| {
            check_schedule(shard, known, name, every_ms * 1_000).map_err(|problem| Violation {
                invariant: Invariant::I20,
                description: format!("schedule {name}: {problem}; {known:?}"),
            })
        };
        self.schedules.iter().zip(SCHEDULES).map(check).sum()
    }
}

fn check_schedule(
    shard: &mut SimShard,
    known: &Known,
    name: &str,
    every_us: u64,
) -> Result<u64, String> {
    let now = shard.now();
    let found = shard.queue().schedule::<CronCalendar>(&target(name), now);
    let found = found.map_err(|error| error.message)?;
    let [origin] = known.origins[..] else {
        return Err("a slot was counted twice or not at all".to_owned());
    };
    let slots = fired_slots(shard, name)?;
    let is_slot = |slot: &u64| *slot >= origin && (slot - origin).is_multiple_of(every_us);
    let problem = match () {
        () if !known.is_done() => "it stopped firing",
        () if origin > found.created_at.0 + every_us => "its first slots were not counted",
        () if !slots.iter().all(is_slot) => "it fired outside its slots",
        () if !slots.is_sorted_by(|one, next| one < next) => "a slot fired twice",
        () if slots.len() as u64 != found.fired => "the log does not have the fired slots",
        () if settled(&found) != (now.0 - origin) / every_us + 1 => {
            "the counts do not cover the slots"
        }
        () => return Ok(found.fired),
    };
    Err(format!("{problem}: {slots:?}, {found:?}"))
}

/// Reads the slots of a schedule's messages from the log. Fails if one was published early, or cannot be read.
fn fired_slots(shard: &SimShard, name: &str) -> Result<Vec<u64>, String> {
    let queue = shard.queue();
    let reader = shard.log().reader();
    let topic = queue.topic_id(TOPIC).ok_or("its topic is lost")?;
    let mut slots = Vec::new();
    for offset in 0..queue.topic_view(topic).map_or(0, |view| view.next.0) {
        let row = reader.find(topic.0, offset).ok().flatten();
        let read = row.and_then(|row| Some((row.stamp, reader.record(row.place).ok()?)));
        let (stamp, record) = read.ok_or(format!("offset {offset} cannot be read"))?;
        let (view, _) = MessageView::split(&record.body[PUBLISH_FIXED_BYTES..])
            .expect("it has passed its checksum");
        let header = |wanted| {
            view.headers()
                .flatten()
                .find(|(name, _)| *name == wanted)
                .map(|(_, value)| String::from_utf8_lossy(value))
        };
        let slot = header("mp-scheduled-for").and_then(|text| text.parse::<jiff::Timestamp>().ok());
        let slot = slot.ok_or(format!("offset {offset} has no slot"))?.as_microsecond() as u64;
        if stamp < slot {
            return Err(format!("the slot {slot} fired at {stamp}"));
        }
        if header("mp-schedule").as_deref() == Some(name) && header("mp-run-now").is_none() {
            slots.push(slot);
        }
    }
    Ok(slots)
}

fn settled(found: &ScheduleDetails) -> u64 {
    found.fired + found.dropped_missed + found.dropped_overlap + found.dropped_paused
}

fn target(name: &str) -> ScheduleName {
    ScheduleName { name: name.to_owned(), topic: None }
}
