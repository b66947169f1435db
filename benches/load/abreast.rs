//! One producer in turns with its two floors, raw quinn and the bare program.
//!
//! Measured one after the other, the same code had 0.61 to 0.91 of raw quinn.

use std::time::Instant;

use anyhow::{Context, Result};

use crate::args::{Plan, Role};
use crate::floors::Floor;
use crate::publish::Pump;
use crate::raw_pump::RawPump;
use crate::sample::{Meter, Sample};
use crate::scenarios::with_fresh_broker;
use crate::turns::{self, Load};

/// The samples of both floors, and of a producer that sends what the bare program is sent.
pub async fn measure(plan: &Plan, floors: [Floor; 2]) -> Result<([Sample; 2], Sample)> {
    let [quinn, bare] = floors;
    let (message_bytes, window) = bare.size_and_window()?;
    with_fresh_broker(plan, Role::Broker, plan.mtu, async |bench| {
        let (quinn_sink, bare_sink) = (quinn.sink(plan).await?, bare.sink(plan).await?);
        let raw = async |floor: Floor, sink| {
            let sending = floor.sending().context("nothing is sent in it")?;
            anyhow::Ok(Either::Raw(RawPump::open(sink, sending).await?))
        };
        let client = bench.connect("bench-publisher").await?;
        let pump = Pump::open(&client, 1, message_bytes, window).await?;
        let loads = [
            (raw(quinn, &quinn_sink).await?, Some(quinn_sink.child.pid)),
            (raw(bare, &bare_sink).await?, Some(bare_sink.child.pid)),
            (Either::Broker(pump), bench.server()),
        ];
        let [quinn, bare, broker] = turns::measure(plan.pace, message_bytes, loads).await?;
        client.close().await;
        quinn_sink.stop().await?;
        bare_sink.stop().await?;
        Ok(([quinn, bare], broker))
    })
    .await
}

enum Either {
    Raw(RawPump),
    Broker(Pump),
}

impl Load for Either {
    async fn work(
        &mut self,
        end: Instant,
        messages_max: u64,
        meter: Option<&mut Meter>,
    ) -> Result<()> {
        match self {
            Self::Raw(pump) => pump.work(end, messages_max, meter).await,
            Self::Broker(pump) => pump.work(end, messages_max, meter).await,
        }
    }

    async fn rest(&mut self) -> Result<()> {
        match self {
            Self::Raw(pump) => pump.rest().await,
            Self::Broker(pump) => pump.rest().await,
        }
    }

    async fn close(self) -> Result<()> {
        match self {
            Self::Raw(pump) => pump.close().await,
            Self::Broker(pump) => pump.close().await,
        }
    }
}
