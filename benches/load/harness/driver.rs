//! Runs loads and measures them, either singly or interleaved.
//!
//! Loads that are compared run in alternating turns of a fraction of a second, because the machine's speed drifts more
//! from one second to the next than the loads differ. A broker's background work, such as deleting files, can fall into
//! another load's turn.
//!
//! Loads run as tasks on the runtime, as they would in a service.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tokio::task::JoinSet;

use crate::harness::sample::{Meter, Sample};
use crate::harness::settings::Timing;

/// A source of work that can be paused and resumed.
pub trait Load: Send + 'static {
    /// Prepares for a turn, which lasts until [`Load::end_turn`].
    fn begin_turn(&mut self) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Runs until `end`, or until `messages_max` are complete. `meter` is `None` while warming up.
    fn work(
        &mut self,
        end: Instant,
        messages_max: u64,
        meter: Option<&mut Meter>,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Waits until nothing is in flight.
    fn end_turn(&mut self) -> impl Future<Output = Result<()>> + Send;

    /// Releases the load's resources after its last turn.
    fn close(self) -> impl Future<Output = Result<()>> + Send;

    /// Returns `true` if no work is left. That ends the whole comparison, so that all loads cover the same period.
    fn is_exhausted(&self) -> bool {
        false
    }
}

/// The timing of one turn of an interleaved load.
#[derive(Copy, Clone)]
pub struct Turn {
    /// Unmeasured time to reach full speed. Draining at the end of the turn is not measured either.
    pub lead_in: Duration,
    /// Average measured time.
    pub measured: Duration,
    /// Maximum deviation from `measured`. It keeps periodic events from falling into step with the turns.
    pub jitter: Duration,
}

impl Turn {
    /// Returns a turn that divides the measured time into [`TURNS`] equal parts.
    pub fn even(timing: Timing) -> Self {
        Self { lead_in: LEAD_IN, measured: timing.measured / TURNS, jitter: Duration::ZERO }
    }

    /// Returns the measured time of turn `nth`. Multiples of the golden ratio spread the jitter evenly, even over few
    /// turns.
    fn length(self, nth: u32) -> Duration {
        let fraction = (f64::from(nth) * 0.618_034).fract();
        self.measured.saturating_sub(self.jitter) + self.jitter.mul_f64(2.0 * fraction)
    }
}

/// Warms up a single load and measures it. `server` is the ID of the process that serves it.
pub async fn measure(
    timing: Timing,
    message_bytes: usize,
    mut load: impl Load,
    server: Option<u32>,
) -> Result<Sample> {
    let messages_max = timing.bytes_max / message_bytes as u64;
    as_task(async move {
        load.work(Instant::now() + timing.warm_up, messages_max, None).await?;
        let mut meter = Meter::start(server)?;
        let end = Instant::now() + timing.measured;
        load.work(end, messages_max, Some(&mut meter)).await?;
        let sample = meter.stop(message_bytes as u64);
        load.close().await?;
        sample
    })
    .await
}

/// Measures loads in alternating turns of equal length. Each load is paired with its server's process ID.
pub async fn measure_interleaved<L: Load, const N: usize>(
    timing: Timing,
    message_bytes: usize,
    loads: [(L, Option<u32>); N],
) -> Result<[Sample; N]> {
    measure_with_turns(TURNS, [Turn::even(timing); N], timing, message_bytes, loads).await
}

/// Measures loads like [`measure_interleaved`], with a given number of turns and a separate timing for each load.
pub async fn measure_with_turns<L: Load, const N: usize>(
    turn_count: u32,
    turns: [Turn; N],
    timing: Timing,
    message_bytes: usize,
    loads: [(L, Option<u32>); N],
) -> Result<[Sample; N]> {
    let participants = loads.into_iter().zip(turns);
    let participants = participants.map(|((load, server), turn)| Participant {
        load,
        server,
        operation_bytes: message_bytes,
        turn,
    });
    let samples = as_task(interleave(turn_count, timing, participants.collect())).await?;
    Ok(samples.try_into().expect("each load yields one sample"))
}

/// Measures any number of interleaved loads, and returns their samples in the same order.
pub async fn measure_participants<L: Load>(
    timing: Timing,
    participants: Vec<Participant<L>>,
) -> Result<Vec<Sample>> {
    as_task(interleave(TURNS, timing, participants)).await
}

/// One load of an interleaved comparison.
pub struct Participant<L> {
    pub load: L,
    /// The ID of the process that serves the load.
    pub server: Option<u32>,
    pub operation_bytes: usize,
    pub turn: Turn,
}

async fn interleave<L: Load>(
    turn_count: u32,
    timing: Timing,
    mut participants: Vec<Participant<L>>,
) -> Result<Vec<Sample>> {
    let messages_max = |bytes: usize| timing.bytes_max / bytes as u64 / u64::from(turn_count);
    // Warm up every load first, and give each a paused meter.
    let mut meters = Vec::new();
    for participant in &mut participants {
        let warm_up_end = Instant::now() + timing.warm_up;
        let max = messages_max(participant.operation_bytes);
        participant.load.work(warm_up_end, max, None).await?;
        participant.load.end_turn().await?;
        let mut meter = Meter::start(participant.server)?;
        meter.pause()?;
        meters.push(meter);
    }
    // A meter runs only between the lead-in and the drain of its own load's turns.
    for nth in 0..turn_count {
        if participants.iter().any(|participant| participant.load.is_exhausted()) {
            break;
        }
        for (participant, meter) in participants.iter_mut().zip(&mut meters) {
            let load = &mut participant.load;
            let max = messages_max(participant.operation_bytes);
            load.begin_turn().await?;
            load.work(Instant::now() + participant.turn.lead_in, max, None).await?;
            meter.resume()?;
            let end = Instant::now() + participant.turn.length(nth);
            load.work(end, max, Some(meter)).await?;
            meter.pause()?;
            load.end_turn().await?;
        }
    }
    let mut samples = Vec::new();
    for (participant, meter) in participants.into_iter().zip(meters) {
        samples.push(meter.stop(participant.operation_bytes as u64)?);
        participant.load.close().await?;
    }
    Ok(samples)
}

/// Runs `work` as a task on the runtime. Dropping the returned future aborts the task, so that a failed workload cannot
/// disturb the next measurement.
pub async fn as_task<T: Send + 'static>(
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let mut tasks = JoinSet::new();
    tasks.spawn(work);
    tasks.join_next().await.context("one task was spawned")??
}

/// Number of turns for each load.
const TURNS: u32 = 8;
/// Long enough for several full windows to be acked.
const LEAD_IN: Duration = Duration::from_millis(50);
