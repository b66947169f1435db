//! Generates a receiver and its traffic from a seed, and works out how soon it could take the healthy messages.

use std::ops::Range;

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The requests that a sender makes at once, and the seconds after which it abandons one.
pub const SLOTS: usize = 16;
pub const TIMEOUT_S: f64 = 30.0;
pub const RETRY_AFTER_S: f64 = 60.0;
/// The latency of a response that a proxy gives by itself.
const PROMPT_S: f64 = 0.002;

/// Times are in seconds from the start.
#[derive(Clone, Debug)]
pub struct Receiver {
    pub seed: u64,
    pub messages: u64,
    /// The time between two publishes. With 0, all messages wait from the start.
    pub gap_s: f64,
    pub max_attempts: u32,
    pub keys: Keys,
    pub latency_s: f64,
    pub capacity: Capacity,
    pub bad: Option<(Bad, Fault)>,
    /// The time at which the bad messages stop failing, as when one tenant comes back. They then count as healthy.
    pub heals_at_s: Option<f64>,
    pub dead: Option<(Servers, Fault)>,
    pub outages: Vec<(Range<f64>, Fault)>,
}

#[derive(Copy, Clone, Debug, PartialEq)]
pub enum Keys {
    None,
    /// Order by key, with a key for each message.
    Ordered,
    /// Order by key, with this many keys.
    FewOrdered(u64),
    /// Fair sharing among this many keys.
    Fair(u64),
}

#[derive(Copy, Clone, Debug, PartialEq)]
pub enum Capacity {
    Unlimited,
    /// A leaky bucket, which refuses the excess with this status.
    Rate {
        per_s: f64,
        burst: f64,
        status: u16,
    },
    /// It refuses a request while this many are running.
    Concurrency {
        max: usize,
        status: u16,
    },
    /// Requests queue for this many workers.
    Workers(usize),
    /// All running requests share one processor, and so slow each other down.
    Shared,
}

/// The messages that always fail: `length` adjacent ones in every `period`, from the offset `first` on.
#[derive(Copy, Clone, Debug)]
pub struct Bad {
    pub first: u64,
    pub length: u64,
    pub period: u64,
}

/// The servers behind a load balancer, which chooses them in turn or at random.
#[derive(Copy, Clone, Debug)]
pub struct Servers {
    pub all: u64,
    pub dead: u64,
    pub take_turns: bool,
}

#[derive(Copy, Clone, Debug, PartialEq)]
pub enum Fault {
    /// This status, at once.
    Prompt(u16),
    /// This status, after the latency of a success.
    Late(u16),
    /// This status, at once, with a `Retry-After` of `RETRY_AFTER_S`.
    RetryAfter(u16),
    Unreachable,
    Hang,
}

/// The state of a receiver during a run.
pub struct Running<'a> {
    receiver: &'a Receiver,
    requests: u64,
    /// When the bucket is empty, or when each of the running requests ends.
    busy_until: Vec<f64>,
}

struct Dice {
    seed: u64,
    rolls: u64,
}

impl Receiver {
    /// Returns one without any fault or limit.
    pub fn healthy(messages: u64, latency_s: f64) -> Self {
        Self {
            seed: 0,
            messages,
            gap_s: 0.0,
            max_attempts: 16,
            keys: Keys::None,
            latency_s,
            capacity: Capacity::Unlimited,
            bad: None,
            heals_at_s: None,
            dead: None,
            outages: Vec::new(),
        }
    }

    pub fn generate(seed: u64) -> Self {
        use Fault::{Hang, Late, Prompt, Unreachable};
        let mut dice = Dice { seed, rolls: 0 };
        let messages = 1_000;
        let latency_s = dice.pick(&[0.02, 0.2, 0.2, 1.0, 4.0]);
        let mut it = Self {
            seed,
            gap_s: dice.pick(&[0.0, 0.0, 0.0, 0.1, 2.0]),
            max_attempts: dice.pick(&[1, 3, 16]),
            keys: dice.pick(&[Keys::None, Keys::None, Keys::Ordered, Keys::Fair(5)]),
            ..Self::healthy(messages, latency_s)
        };
        if dice.below(3) == 0 {
            let per_s = SLOTS as f64 / latency_s * dice.pick(&[0.1, 0.5]);
            let burst = dice.pick(&[1.0, 20.0]);
            let status = dice.pick(&[429, 503]);
            let max = dice.pick(&[2, 8]);
            it.capacity = dice.pick(&[
                Capacity::Rate { per_s, burst, status },
                Capacity::Concurrency { max, status },
                Capacity::Workers(max),
            ]);
        }
        if dice.below(3) > 0 {
            let length = dice.pick(&[1, 1, 20, 60, 200, 600]);
            let bad = Bad {
                first: dice.pick(&[0, 50, 333]),
                length,
                period: length * dice.pick(&[2, 5, 20, 100]),
            };
            let faults = [Prompt(502), Late(502), Prompt(503), Late(504), Late(500), Hang];
            it.bad = Some((bad, dice.pick(&faults)));
        }
        let faults = [Prompt(502), Prompt(503), Prompt(522), Late(502), Unreachable, Hang];
        if dice.below(3) == 0 {
            let (dead, all) = dice.pick(&[(1, 2), (1, 2), (1, 3), (1, 10), (1, 50), (2, 3)]);
            let take_turns = dice.below(2) == 0;
            let servers = Servers { all, dead, take_turns };
            it.dead = Some((servers, dice.pick(&faults)));
        }
        let mut at = 0.0;
        let span_s = it.deadline_s(1.0, 0.0, 1.0);
        for _ in 0..dice.pick(&[0, 0, 1, 4]) {
            let start = at + span_s * dice.pick(&[0.0, 0.01, 0.2]);
            at = start + dice.pick(&[2.0, 8.0, 40.0, 600.0]);
            it.outages.push((start..at, dice.pick(&faults)));
        }
        it
    }

    /// Like [`Self::generate`], but half of the faults that hit only some messages heal. Only a task survives those.
    pub fn generate_for_task(seed: u64) -> Self {
        let it = Self::generate(seed);
        let may_heal = it.bad.is_some_and(|(_, fault)| fault != Fault::Late(500));
        let heals_at_s = Dice { seed, rolls: 1 << 15 }.pick(&[None, None, Some(25.0), Some(600.0)]);
        Self { heals_at_s: heals_at_s.filter(|_| may_heal), ..it }
    }

    pub fn start(&self) -> Running<'_> {
        Running { receiver: self, requests: 0, busy_until: Vec::new() }
    }

    pub fn is_bad(&self, offset: u64) -> bool {
        self.heals_at_s.is_none() && self.is_hit(offset)
    }

    fn is_hit(&self, offset: u64) -> bool {
        self.bad.is_some_and(|(bad, _)| {
            let place = offset.checked_sub(bad.first);
            place.is_some_and(|place| place % bad.period < bad.length)
        })
    }

    pub fn healthy_messages(&self) -> usize {
        (0..self.messages).filter(|at| !self.is_bad(*at)).count()
    }

    /// Returns when an ideal sender would be done if it ran at `speed`, and took `resume_s` to notice the end of an
    /// outage. It makes at least `bad_runs` requests for a bad message, and none that a limit refuses.
    pub fn deadline_s(&self, speed: f64, resume_s: f64, bad_runs: f64) -> f64 {
        let wasted_s = self.dead.map_or(0.0, |(servers, fault)| {
            self.duration_s(fault) * servers.dead as f64 / (servers.all - servers.dead) as f64
        });
        let limited_s = match self.capacity {
            Capacity::Unlimited => 0.0,
            Capacity::Shared => self.latency_s,
            Capacity::Rate { per_s, .. } => 1.0 / per_s,
            Capacity::Concurrency { max, .. } | Capacity::Workers(max) => {
                self.latency_s / max as f64
            }
        };
        let healthy_s = limited_s.max((self.latency_s + wasted_s) / SLOTS as f64);
        let bad_s = self.bad.map_or(0.0, |(_, fault)| self.duration_s(fault));
        let bad_runs = bad_runs.max(self.rounds());
        let bad_s = limited_s.max((bad_s * bad_runs + wasted_s) / SLOTS as f64);
        (0..self.messages).fold(0.0, |at: f64, offset| {
            let start = at.max(offset as f64 * self.gap_s);
            let start = self.outages.iter().fold(start, |at, (time, fault)| {
                // An outage by hanging holds the requests that began just before its end.
                let lag_s = resume_s + (time.end - time.start) / 10.0 + self.duration_s(*fault);
                let time = time.start..time.end + lag_s;
                if time.contains(&at) { time.end } else { at }
            });
            start + [healthy_s, bad_s][usize::from(self.is_bad(offset))] / speed
        })
    }

    /// Returns the longest time that one request takes.
    pub fn slowest_s(&self) -> f64 {
        let faults = [self.bad.map(|it| it.1), self.dead.map(|it| it.1)];
        let durations = faults.into_iter().flatten().map(|it| self.duration_s(it));
        durations.fold(self.latency_s, f64::max)
    }

    /// Returns how often any sender must try a bad message, because it looks like a healthy one that has been unlucky.
    fn rounds(&self) -> f64 {
        let hides_limit = matches!(
            self.capacity,
            Capacity::Rate { status: 503, .. } | Capacity::Concurrency { status: 503, .. }
        );
        if self.dead.is_some() || hides_limit {
            4.0
        } else {
            1.0 + f64::from(!self.outages.is_empty())
        }
    }

    fn duration_s(&self, fault: Fault) -> f64 {
        match fault {
            Fault::Prompt(_) | Fault::RetryAfter(_) | Fault::Unreachable => PROMPT_S,
            Fault::Late(_) => self.latency_s,
            Fault::Hang => TIMEOUT_S,
        }
    }
}

impl Running<'_> {
    /// Returns how long a request takes that begins at `at`, and its fault unless it succeeds. `concurrency` counts
    /// the requests that are in flight or begin at the same time.
    pub fn call(&mut self, offset: u64, at: f64, concurrency: usize) -> (f64, Option<Fault>) {
        let receiver = self.receiver;
        self.requests += 1;
        let mut dice = Dice { seed: receiver.seed, rolls: self.requests << 16 };
        let outage = receiver.outages.iter().find(|(time, _)| time.contains(&at));
        let dead = receiver.dead.filter(|(servers, _)| {
            let server = if servers.take_turns {
                self.requests % servers.all
            } else {
                dice.below(servers.all)
            };
            server < servers.dead
        });
        let has_healed = receiver.heals_at_s.is_some_and(|end| at >= end);
        let bad = receiver.bad.filter(|_| receiver.is_hit(offset) && !has_healed);
        let faults = [outage.map(|it| it.1), dead.map(|it| it.1), bad.map(|it| it.1)];
        let latency_s = receiver.latency_s * (0.8 + dice.below(400) as f64 / 1_000.0);
        let fault = faults.into_iter().flatten().next();
        match fault.map_or_else(|| self.admit(at, latency_s, concurrency), Err) {
            Ok(took_s) => (took_s, None),
            Err(fault @ Fault::Late(_)) => (latency_s, Some(fault)),
            Err(fault) => (receiver.duration_s(fault), Some(fault)),
        }
    }

    /// Returns the time that a healthy request takes, unless the capacity rules it out.
    fn admit(&mut self, at: f64, latency_s: f64, concurrency: usize) -> Result<f64, Fault> {
        let busy = &mut self.busy_until;
        busy.retain(|end| *end > at);
        busy.sort_by(|one, other| other.total_cmp(one));
        match self.receiver.capacity {
            Capacity::Unlimited => {}
            Capacity::Shared => {
                let took_s = latency_s * concurrency as f64;
                return (took_s < TIMEOUT_S).then_some(took_s).ok_or(Fault::Hang);
            }
            Capacity::Rate { per_s, burst, status } => {
                let empty_at = busy.first().copied().unwrap_or(at);
                if empty_at - at > burst / per_s {
                    return Err(Fault::Prompt(status));
                }
                *busy = vec![empty_at + 1.0 / per_s];
            }
            Capacity::Concurrency { max, status } if busy.len() >= max => {
                return Err(Fault::Prompt(status));
            }
            Capacity::Workers(max) if busy.len() >= max => {
                // A worker also processes a request that has timed out.
                busy[max - 1] += latency_s;
                let took_s = busy[max - 1] - at;
                return (took_s < TIMEOUT_S).then_some(took_s).ok_or(Fault::Hang);
            }
            Capacity::Concurrency { .. } | Capacity::Workers(_) => busy.push(at + latency_s),
        }
        Ok(latency_s)
    }
}

impl Dice {
    fn below(&mut self, end: u64) -> u64 {
        self.rolls += 1;
        xxh3_64_with_seed(&self.rolls.to_le_bytes(), self.seed) % end
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize]
    }
}
