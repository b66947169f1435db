//! One producer or reader in turns with its two floors, raw quinn and the bare program.
//!
//! Measured one after the other, the same code had 0.61 to 0.91 of raw quinn.

use std::time::Instant;

use anyhow::{Context, Result};

use crate::args::{Plan, Role};
use crate::floors::Floor;
use crate::publish::Pump;
use crate::raw_pump::RawPump;
use crate::replay::{self, Replay};
use crate::sample::{Meter, Sample};
use crate::scenarios::{Bench, Scenario, with_fresh_broker};
use crate::turns::{self, Load};

/// The samples of both floors, and of the broker.
type Samples = ([Sample; 2], Sample);

/// A replay, or a producer that sends what the bare program is sent.
pub async fn measure(plan: &Plan, scenario: Scenario, floors: [Floor; 2]) -> Result<Samples> {
    with_fresh_broker(plan, Role::Broker, scenario.mtu(plan), async |bench| {
        if matches!(scenario, Scenario::BulkOut | Scenario::BulkOut6400) {
            let replay = Replay::prepare(bench).await?;
            return in_turns(bench, floors, replay::MESSAGE_BYTES, replay).await;
        }
        let [_, bare] = floors;
        let (message_bytes, window) = bare.size_and_window()?;
        let client = bench.connect("bench-publisher").await?;
        let pump = Pump::open(&client, 1, message_bytes, window).await?;
        let samples = in_turns(bench, floors, message_bytes, pump).await;
        client.close().await;
        samples
    })
    .await
}

async fn in_turns<L: Load>(
    bench: &Bench<'_>,
    [quinn, bare]: [Floor; 2],
    message_bytes: usize,
    load: L,
) -> Result<Samples> {
    let plan = bench.plan;
    let (quinn_sink, bare_sink) = (quinn.sink(plan).await?, bare.sink(plan).await?);
    let raw = async |floor: Floor, sink| {
        let sending = floor.sending().context("nothing is sent in it")?;
        let pump = RawPump::open(sink, sending).await?;
        anyhow::Ok(Either::Raw(Box::new(pump)))
    };
    let loads = [
        (raw(quinn, &quinn_sink).await?, Some(quinn_sink.child.pid)),
        (raw(bare, &bare_sink).await?, Some(bare_sink.child.pid)),
        (Either::Broker(load), bench.server()),
    ];
    let [quinn, bare, broker] = turns::measure(plan.pace, message_bytes, loads).await?;
    quinn_sink.stop().await?;
    bare_sink.stop().await?;
    Ok(([quinn, bare], broker))
}

enum Either<L> {
    Raw(Box<RawPump>),
    Broker(L),
}

impl<L: Load> Load for Either<L> {
    async fn work(
        &mut self,
        end: Instant,
        messages_max: u64,
        meter: Option<&mut Meter>,
    ) -> Result<()> {
        match self {
            Self::Raw(pump) => pump.work(end, messages_max, meter).await,
            Self::Broker(load) => load.work(end, messages_max, meter).await,
        }
    }

    async fn rest(&mut self) -> Result<()> {
        match self {
            Self::Raw(pump) => pump.rest().await,
            Self::Broker(load) => load.rest().await,
        }
    }

    async fn close(self) -> Result<()> {
        match self {
            Self::Raw(pump) => pump.close().await,
            Self::Broker(load) => load.close().await,
        }
    }

    fn is_spent(&self) -> bool {
        matches!(self, Self::Broker(load) if load.is_spent())
    }
}
