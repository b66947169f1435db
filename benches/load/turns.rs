//! Loads that are compared take turns of a fraction of a second: the machine drifts more from one second to the
//! next than they are apart.
//!
//! What a resting broker still does by itself, such as deleting files, falls into the other's turn.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::args::Pace;
use crate::sample::{Meter, Sample};

/// Work that can be taken up again.
pub trait Load {
    /// Works until a time, or until so many messages are done.
    async fn work(
        &mut self,
        end: Instant,
        messages_max: u64,
        meter: Option<&mut Meter>,
    ) -> Result<()>;

    /// Waits until nothing of it is on its way.
    async fn rest(&mut self) -> Result<()>;

    /// Whether it has nothing left to do. Then all end: the others would be measured at other times.
    fn is_spent(&self) -> bool {
        false
    }
}

/// A sample of each load, which stands beside the process that serves it. Getting up to speed before a turn and
/// coming to rest after it are not counted.
pub async fn measure<L: Load, const N: usize>(
    pace: Pace,
    message_bytes: usize,
    loads: [(&mut L, Option<u32>); N],
) -> Result<[Sample; N]> {
    let messages_max = pace.bytes_max / message_bytes as u64 / u64::from(TURNS);
    let mut sides = Vec::new();
    for (load, server) in loads {
        let warm = Instant::now() + pace.warm_up;
        load.work(warm, messages_max, None).await?;
        load.rest().await?;
        let mut meter = Meter::start(server)?;
        meter.pause()?;
        sides.push((load, meter));
    }
    for _ in 0..TURNS {
        if sides.iter().any(|(load, _)| load.is_spent()) {
            break;
        }
        for (load, meter) in &mut sides {
            load.work(Instant::now() + LEAD_IN, messages_max, None)
                .await?;
            meter.go_on()?;
            let end = Instant::now() + pace.measured / TURNS;
            load.work(end, messages_max, Some(meter)).await?;
            meter.pause()?;
            load.rest().await?;
        }
    }
    let stop = |(_, meter): (_, Meter)| meter.stop(message_bytes as u64);
    let samples = sides.into_iter().map(stop).collect::<Result<Vec<_>>>()?;
    Ok(samples.try_into().expect("there is one of each load"))
}

/// Turns of each.
const TURNS: u32 = 8;
/// Long enough for several windows to be answered.
const LEAD_IN: Duration = Duration::from_millis(50);
