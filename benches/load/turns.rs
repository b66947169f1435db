//! Loads that are compared take turns of a fraction of a second: the machine drifts more from one second to the
//! next than they are apart.
//!
//! What a resting broker still does by itself, such as deleting files, falls into the other's turn.
//!
//! Loads run as a task of the runtime, as a service's do.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::args::Pace;
use crate::sample::{Meter, Sample};
use crate::scenarios::as_task;

/// Work that can be taken up again.
pub trait Load: Send + 'static {
    /// Before each turn; a turn ends with [`Load::rest`].
    fn begin_turn(&mut self) -> impl Future<Output = Result<()>> + Send {
        async { Ok(()) }
    }

    /// Works until a time, or until so many messages are done.
    fn work(
        &mut self,
        end: Instant,
        messages_max: u64,
        meter: Option<&mut Meter>,
    ) -> impl Future<Output = Result<()>> + Send;

    /// Waits until nothing of it is on its way.
    fn rest(&mut self) -> impl Future<Output = Result<()>> + Send;

    /// After its last turn.
    fn close(self) -> impl Future<Output = Result<()>> + Send;

    /// Whether it has nothing left to do. Then all end: the others would be measured at other times.
    fn is_spent(&self) -> bool {
        false
    }
}

/// How long a load works each time.
#[derive(Copy, Clone)]
pub struct Turn {
    /// To get up to speed; not counted, nor is coming to rest.
    pub lead_in: Duration,
    /// On the average.
    pub measured: Duration,
    /// By so much a turn is longer or shorter, at most: what comes at regular times must not keep in step with the turns.
    pub varies: Duration,
}

impl Turn {
    /// Multiples of the golden ratio spread evenly, however few they are.
    fn length(self, nth: u32) -> Duration {
        let part = (f64::from(nth) * 0.618_034).fract();
        self.measured.saturating_sub(self.varies) + self.varies.mul_f64(2.0 * part)
    }
}

/// A sample of one load that has no other to take turns with, once it is warm.
pub async fn measure_alone(
    pace: Pace,
    message_bytes: usize,
    mut load: impl Load,
    server: Option<u32>,
) -> Result<Sample> {
    let messages_max = pace.bytes_max / message_bytes as u64;
    as_task(async move {
        load.work(Instant::now() + pace.warm_up, messages_max, None)
            .await?;
        let mut meter = Meter::start(server)?;
        let end = Instant::now() + pace.measured;
        load.work(end, messages_max, Some(&mut meter)).await?;
        let sample = meter.stop(message_bytes as u64);
        load.close().await?;
        sample
    })
    .await
}

/// A sample of each load, which stands beside the process that serves it, in turns of the same length.
pub async fn measure<L: Load, const N: usize>(
    pace: Pace,
    message_bytes: usize,
    loads: [(L, Option<u32>); N],
) -> Result<[Sample; N]> {
    let turn = Turn {
        lead_in: LEAD_IN,
        measured: pace.measured / TURNS,
        varies: Duration::ZERO,
    };
    measure_in(TURNS, [turn; N], pace, message_bytes, loads).await
}

/// The same in so many turns, each load with a length of its own.
pub async fn measure_in<L: Load, const N: usize>(
    turns: u32,
    lengths: [Turn; N],
    pace: Pace,
    message_bytes: usize,
    loads: [(L, Option<u32>); N],
) -> Result<[Sample; N]> {
    as_task(take_turns(turns, lengths, pace, message_bytes, loads)).await
}

async fn take_turns<L: Load, const N: usize>(
    turns: u32,
    lengths: [Turn; N],
    pace: Pace,
    message_bytes: usize,
    loads: [(L, Option<u32>); N],
) -> Result<[Sample; N]> {
    let messages_max = pace.bytes_max / message_bytes as u64 / u64::from(turns);
    let mut sides = Vec::new();
    for (mut load, server) in loads {
        let warm = Instant::now() + pace.warm_up;
        load.work(warm, messages_max, None).await?;
        load.rest().await?;
        let mut meter = Meter::start(server)?;
        meter.pause()?;
        sides.push((load, meter));
    }
    for nth in 0..turns {
        if sides.iter().any(|(load, _)| load.is_spent()) {
            break;
        }
        for ((load, meter), turn) in sides.iter_mut().zip(lengths) {
            load.begin_turn().await?;
            load.work(Instant::now() + turn.lead_in, messages_max, None)
                .await?;
            meter.go_on()?;
            let end = Instant::now() + turn.length(nth);
            load.work(end, messages_max, Some(meter)).await?;
            meter.pause()?;
            load.rest().await?;
        }
    }
    let mut samples = Vec::new();
    for (load, meter) in sides {
        samples.push(meter.stop(message_bytes as u64)?);
        load.close().await?;
    }
    Ok(samples.try_into().expect("there is one of each load"))
}

/// Turns of each.
const TURNS: u32 = 8;
/// Long enough for several windows to be answered.
const LEAD_IN: Duration = Duration::from_millis(50);
