//! The service layer's view of the cluster: whether this broker may serve, and the calls that administer it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use millpond_protocol::call::{ClusterView, HealthReport, Invitation, MemberView, Members};
use millpond_protocol::{ErrorCode, WireError};
use serde::Serialize;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

use super::consuming::handover::TakeGate;
use crate::health::Health;
use crate::status::cluster_state::{Routing, Serving};

/// How long a new client waits while no other member is known to lead. This member may be about to.
const ELECTION_WAIT: Duration = Duration::from_millis(200);

/// A byte stream between two members, both of which have shown their certificates.
pub type Tunnel = Box<dyn Duplex>;

pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}

/// Encodes a message for another member: its length (u32, little-endian), and then postcard.
pub fn frame(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut framed = vec![0; 4];
    postcard::to_extend(message, &mut framed).map_err(io::Error::other)?;
    let length = u32::try_from(framed.len() - 4).map_err(io::Error::other)?;
    framed[..4].copy_from_slice(&length.to_le_bytes());
    Ok(framed)
}

/// The member that serves.
pub enum Leader {
    This,
    /// Another member, by its address for clients.
    Other(String),
}

/// The operations of a cluster member.
pub trait ClusterAdmin: Send + Sync {
    fn show_cluster(&self) -> ClusterView;
    fn invite_member(&self) -> Invitation;
    /// Schedules a handover once the next leader has caught up, and returns that member.
    fn transfer_leader(
        self: Arc<Self>,
        to: Option<&str>,
    ) -> BoxFuture<'_, Result<MemberView, WireError>>;
    /// Keeps a requested handover from closing the clients' connections, for a limited time, until the result is dropped.
    fn delay_handover(&self) -> watch::Receiver<()>;
    fn take_gate(&self) -> &TakeGate;
    /// Removes a member. A preview stops after the checks, here and in an upgrade.
    fn remove_member(
        self: Arc<Self>,
        member: &str,
        is_preview: bool,
    ) -> BoxFuture<'_, Result<MemberView, WireError>>;
    fn upgrade_cluster(&self, is_preview: bool) -> BoxFuture<'_, Result<ClusterView, WireError>>;
    /// Waits until a majority has confirmed that this member leads, and it has applied all committed entries.
    fn confirm_leadership(&self) -> BoxFuture<'_, ()>;
    /// Has the other members measure their disks and report anew.
    fn refresh_reports(&self) -> BoxFuture<'_, ()>;
    /// Returns whether the other voters can spare this member, and one of them may have an intact log.
    fn can_be_repaired(&self) -> bool;
    fn is_corrupt(&self) -> bool;
    /// Has this member hand over, and replace its log as soon as the leader allows that.
    fn mark_corrupt(&self) -> BoxFuture<'_, ()>;
    /// Opens a tunnel to the member that clients know as `address`.
    fn open_tunnel<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Tunnel>>;
    /// Waits for a tunnel from another member.
    fn accept_tunnel(&self) -> BoxFuture<'_, Option<Tunnel>>;
}

/// The cluster that a broker belongs to. A single broker is always serving, and has no other members.
#[derive(Clone)]
pub struct Cluster {
    routing: watch::Receiver<Routing>,
    admin: Option<Arc<dyn ClusterAdmin>>,
}

impl Cluster {
    pub fn single(serving: Serving) -> Self {
        let (_, routing) = watch::channel(Routing { serving: Some(serving), ..Routing::default() });
        Self { routing, admin: None }
    }

    pub fn member(routing: watch::Receiver<Routing>, admin: Arc<dyn ClusterAdmin>) -> Self {
        let admin = Some(admin);
        Self { routing, admin }
    }

    /// Returns the period of serving that a new client belongs to, or `None` if it must go to another member.
    pub async fn admit(&self) -> Option<Serving> {
        let mut routing = self.routing.clone();
        let is_decided = |now: &Routing| now.serving.is_some() || now.members.leader.is_some();
        let _ = tokio::time::timeout(ELECTION_WAIT, routing.wait_for(is_decided)).await;
        self.routing.borrow().serving
    }

    /// Returns the current period of serving, if this broker serves clients.
    pub fn serving_now(&self) -> Option<Serving> {
        self.routing.borrow().serving
    }

    /// Returns a view of the routing state, for the layers below this one.
    pub fn routing(&self) -> watch::Receiver<Routing> {
        self.routing.clone()
    }

    /// Returns whether this broker serves clients at the moment.
    pub fn is_serving_here(&self) -> bool {
        self.routing.borrow().serving.is_some()
    }

    /// Waits until this broker serves clients.
    pub async fn serving(&self) {
        if !self.is_serving_here() {
            self.wait_for(|now| now.serving.is_some()).await;
        }
    }

    /// Waits until a member is known to lead.
    pub async fn leader(&self) -> Leader {
        loop {
            let named = self.routing.borrow().members.leader.clone();
            if self.is_serving_here() {
                return Leader::This;
            }
            if let Some(address) = named {
                return Leader::Other(address);
            }
            self.wait_for(|now| now.serving.is_some() || now.members.leader.is_some()).await;
        }
    }

    /// Waits until no member is known to lead. Never completes on a single broker.
    pub(crate) async fn leader_lost(&self) {
        self.wait_for(|now| now.serving.is_none() && now.members.leader.is_none()).await;
    }

    /// Waits until a member other than the one at `address` is known to lead.
    pub async fn leader_replaced(&self, address: &str) {
        let is_other = |leader: &String| leader != address;
        self.wait_for(|now| now.members.leader.as_ref().is_some_and(is_other)).await;
    }

    /// Opens a tunnel to the member that clients know as `address`.
    pub async fn open_tunnel(&self, address: &str) -> io::Result<Tunnel> {
        let member = self.admin.as_ref().ok_or(io::ErrorKind::NotFound)?;
        member.open_tunnel(address).await
    }

    /// Waits for a tunnel from another member. Returns `None` on a single broker.
    pub async fn accept_tunnel(&self) -> Option<Tunnel> {
        self.admin.as_ref()?.accept_tunnel().await
    }

    /// Returns the members' addresses, or `None` on a single broker.
    pub fn members(&self) -> Option<Members> {
        self.admin.as_ref().map(|_| self.routing.borrow().members.clone())
    }

    /// Waits until this broker no longer serves as `serving`, and returns the error for its clients. Never completes
    /// on a single broker.
    pub async fn ended(&self, serving: Serving) -> WireError {
        self.wait_for(|now| now.serving != Some(serving)).await;
        let text = "this broker no longer leads the cluster; reconnect to the new leader";
        WireError::new(ErrorCode::Recovering, text)
    }

    /// Waits until a majority has confirmed that this member still leads, if it serves. That does not wait for a commit
    /// in flight.
    pub async fn confirm_leadership(&self) -> Result<(), WireError> {
        let Some((admin, serving)) = self.admin.as_ref().zip(self.serving_now()) else {
            return Ok(());
        };
        tokio::select! {
            biased;
            error = self.ended(serving) => Err(error),
            () = admin.confirm_leadership() => Ok(()),
        }
    }

    /// Waits until a client that knows these members should be sent them again, and returns them. They have then
    /// changed, or a slow commit has advanced. Never completes on a single broker.
    pub async fn members_to_send(&self, known: &Members) -> Members {
        let steps = self.routing.borrow().slow_commit_steps;
        self.wait_for(|now| now.members != *known || now.slow_commit_steps != steps).await;
        self.routing.borrow().members.clone()
    }

    /// Returns the error for a client that reached a member which does not lead. Only an authenticated client may be
    /// told the leader's address.
    pub fn not_leader(leader: Option<&str>) -> WireError {
        let text = match leader {
            Some(leader) => format!("this broker is not the cluster's leader; connect to {leader}"),
            None => "this broker is not the cluster's leader and cannot name one: an election is under way, it cannot \
                     reach a majority of the members, or it does not know the token"
                .to_owned(),
        };
        WireError::new(ErrorCode::Recovering, text)
    }

    /// Returns whether this is a member whose log another one may be able to replace.
    pub(super) fn can_be_repaired(&self) -> bool {
        self.admin.as_ref().is_some_and(|member| member.can_be_repaired())
    }

    /// Returns whether this is a member that waits for a repair.
    pub(super) fn is_corrupt(&self) -> bool {
        self.admin.as_ref().is_some_and(|member| member.is_corrupt())
    }

    pub(super) async fn mark_corrupt(&self) {
        OptionFuture::from(self.admin.as_ref().map(|member| member.mark_corrupt())).await;
    }

    /// Returns `None` on a single broker, which never hands over.
    pub(super) fn take_gate(&self) -> Option<&TakeGate> {
        self.admin.as_deref().map(|admin| admin.take_gate())
    }

    /// Returns the operations of this member. Fails on a single broker.
    pub(super) fn admin(&self) -> Result<&Arc<dyn ClusterAdmin>, WireError> {
        self.admin.as_ref().ok_or_else(|| {
            let text = "this broker is not a member of a cluster; stop it and run `millpond cluster init` to found one";
            WireError::new(ErrorCode::WrongMode, text)
        })
    }

    /// Measures the disks of all members, and returns the findings of `health` after that.
    pub(super) async fn check_health(&self, health: &Health) -> HealthReport {
        let others = self.admin.as_ref().map(|admin| admin.refresh_reports());
        tokio::join!(health.probe_disk(), OptionFuture::from(others));
        health.health_report().await
    }

    async fn wait_for(&self, condition: impl FnMut(&Routing) -> bool) {
        // Boxed, because every idle connection of a single broker would otherwise hold space for the waiter.
        let mut routing = self.routing.clone();
        if self.admin.is_none() || Box::pin(routing.wait_for(condition)).await.is_err() {
            std::future::pending().await
        }
    }
}
