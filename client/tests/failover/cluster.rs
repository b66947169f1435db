//! Three scripted members. A member responds to a connection only while the test runs one of its methods.

use std::net::SocketAddr;

use millpond_client::{Client, ClientBuilder, ErrorCode, Welcome, WireError};
use millpond_drill::network::{Faults, Relays};
use millpond_protocol::call::{Members, Value};
use millpond_protocol::frame::FrameType;
use rcgen::SanType;

use crate::fake::{FakeBroker, FakeConnection, with_timeout};

pub const STORE: [u8; 16] = [7; 16];

pub struct Cluster {
    pub members: [Member; 3],
}

impl Cluster {
    pub async fn start() -> Self {
        let members = [Member::start().await, Member::start().await, Member::start().await];
        Self { members }
    }

    /// Returns a builder that trusts all three members.
    pub fn client(&self) -> ClientBuilder {
        let pems = self.members.iter().map(|member| &*member.broker.ca_pem);
        Client::builder().ca_pem(pems.collect::<String>())
    }

    /// Connects to the first member, which leads in `epoch` and is the only seed.
    pub async fn connected(&self, builder: ClientBuilder, epoch: u32) -> (Client, FakeConnection) {
        let url = self.members[0].address();
        let named = self.led_by(0);
        let (client, connection) =
            tokio::join!(builder.connect(&url), self.members[0].lead(epoch, &named));
        (client.unwrap(), connection)
    }

    pub fn led_by(&self, leader: usize) -> Members {
        Members { leader: Some(self.members[leader].address()), ..self.leaderless() }
    }

    pub fn leaderless(&self) -> Members {
        Members { leader: None, addresses: self.members.iter().map(Member::address).collect() }
    }
}

pub struct Member {
    broker: FakeBroker,
    /// Has one relay, at `address`.
    pub relays: Relays,
    address: SocketAddr,
}

impl Member {
    pub async fn start() -> Self {
        Self::at("127.0.0.1", "127.0.0.1").await
    }

    /// Starts a member on the loopback address `ip`, with a certificate for the address `certified` alone.
    pub async fn at(ip: &str, certified: &str) -> Self {
        let name = SanType::IpAddress(certified.parse().unwrap());
        let broker = FakeBroker::with_certificate(|shown| shown.subject_alt_names = vec![name]);
        let relays = Relays::new(0);
        let address = relays.add_at(SocketAddr::new(ip.parse().unwrap(), 0), broker.address);
        let address = address.unwrap();
        Self { broker, relays, address }
    }

    /// Drops all its packets, so that it seems to be killed.
    pub fn mute(&self) {
        self.relays.set_faults(Faults { cut_up: true, cut_down: true, ..Faults::default() });
    }

    pub fn unmute(&self) {
        self.relays.set_faults(Faults::default());
    }

    pub fn address(&self) -> String {
        self.address.to_string()
    }

    /// Welcomes the next connection as the leader.
    pub async fn lead(&self, epoch: u32, members: &Members) -> FakeConnection {
        self.welcome(STORE, epoch, members).await
    }

    pub async fn welcome(
        &self,
        store_id: [u8; 16],
        recovery_epoch: u32,
        members: &Members,
    ) -> FakeConnection {
        let (connection, _, mut control) = self.broker.hello().await;
        let welcome =
            Welcome { version: 2, store_id, recovery_epoch, broker_version: "fake".to_owned() };
        control.write(FrameType::Members, &members.encode()).await;
        control.write(FrameType::Welcome, &welcome).await;
        FakeConnection { connection, control }
    }

    /// Names the members to the next connection, and refuses it with `code`.
    pub async fn refuse(&self, members: &Members, code: ErrorCode) {
        let (connection, _, mut control) = self.broker.hello().await;
        control.offer(FrameType::Members, &members.encode()).await;
        control.offer(FrameType::Error, &WireError::new(code, "refused")).await;
        with_timeout(connection.closed()).await;
    }

    /// Refuses every connection as a follower until `work` is done.
    pub async fn while_following<T>(&self, members: &Members, work: impl Future<Output = T>) -> T {
        let following = async {
            loop {
                self.refuse(members, ErrorCode::Recovering).await;
            }
        };
        tokio::select! {
            done = Box::pin(work) => done,
            never = following => never,
        }
    }
}

/// Closes a connection as a leader does when it stops serving.
pub fn depose(connection: &FakeConnection) {
    let code = u16::from(ErrorCode::Recovering);
    connection.connection.close(code.into(), b"no longer the leader");
}
