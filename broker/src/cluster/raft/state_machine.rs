//! Raft's state machine, which is the shard's queue.
//!
//! The shard takes its own snapshots. "Building" one for Raft only reports the newest.

use std::io;
use std::pin::pin;
use std::sync::Arc;

use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::{RaftSnapshotBuilder, Snapshot, SnapshotMeta, StoredMembership};

use super::context::read_id;
use super::{Context, LogCopy, LogStore, Types, convert};
use crate::bodies::retries::with_retries;
use crate::runner::replica::{Install, ReplicaRequest};
use crate::shard::member::{EntryId, MemberError};

/// See the module.
pub struct StateMachine {
    context: Arc<Context>,
    pub(super) applied: Option<EntryId>,
    /// `None` until the membership differs from the one that was recovered.
    membership: Option<StoredMembershipOf<Types>>,
}

/// Reports the shard's newest snapshot.
pub struct SnapshotReporter(Arc<Context>);

impl StateMachine {
    pub fn new(context: Arc<Context>) -> Self {
        Self { applied: context.recovered.0, membership: None, context }
    }

    /// Has the shard apply the log's entries up to `last`, a batch at a time.
    async fn apply_up_to(&mut self, last: EntryId) -> io::Result<()> {
        let store = LogStore(self.context.clone());
        let first = self.applied.map_or(0, |id| id.index.0) + 1;
        let mut batches = pin!(store.batches(first..last.index.0 + 1));
        while let Some(batch) = batches.try_next().await? {
            let end = batch.last().map(|entry| entry.id);
            for entry in &batch {
                let timestamp = entry.payload.records().next().map(|record| record.stamp);
                self.context.lineage.lock().add(entry.id, timestamp);
            }
            self.context.ask(|done| ReplicaRequest::Apply(batch, done)).await?;
            self.applied = end;
        }
        if self.applied != Some(last) {
            let index = last.index.0;
            let text = format!("the log does not have the committed entry {index}");
            return Err(io::Error::other(text));
        }
        Ok(())
    }
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = LogCopy;
    type SnapshotBuilder = SnapshotReporter;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        let membership = match &self.membership {
            Some(membership) => membership.clone(),
            None => convert::stored_membership(self.context.recovered.1.clone())?,
        };
        Ok((self.applied.map(convert::log_id), membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        let mut last = None;
        let mut responders = Vec::new();
        while let Some((entry, responder)) = entries.try_next().await? {
            if let openraft::EntryPayload::Membership(membership) = entry.payload {
                self.membership = Some(StoredMembership::new(Some(entry.log_id), membership));
            }
            last = Some(convert::entry_id(entry.log_id));
            responders.extend(responder);
        }
        if let Some(last) = last {
            self.apply_up_to(last).await?;
        }
        for responder in responders {
            responder.send(());
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotReporter {
        SnapshotReporter(self.context.clone())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<Types>,
        copy: LogCopy,
    ) -> io::Result<()> {
        let (last, membership) = convert::snapshot_meta(meta)?;
        self.membership = Some(meta.last_membership.clone());
        // If the log already has the copy's last entry, Raft keeps the entries after it, and this member may have
        // confirmed them. The log must not be replaced then. It has everything that the copy has. The shard
        // ignores the purge that follows, because no snapshot of its own covers the entries.
        let store = LogStore(self.context.clone());
        let own = store.read_batch(last.index.0..last.index.0 + 1).await?;
        if own.first().is_some_and(|entry| entry.id == last) {
            return self.apply_up_to(last).await;
        }
        let LogCopy::Received(mut received) = copy else {
            return Err(io::Error::other("a member cannot install its own snapshot"));
        };
        let import = received.take();
        let install = |done| ReplicaRequest::Install(Install { import, last, membership, done });
        self.context.ask(install).await?;
        self.context.tail.lock().purge(last);
        self.applied = Some(last);
        tracing::info!(index = last.index.0, "installed a copy of the leader's log");
        *self.context.corruption.lock() = None;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, LogCopy>>> {
        newest_snapshot(&self.context).await
    }
}

impl RaftSnapshotBuilder<Types> for SnapshotReporter {
    type SnapshotData = LogCopy;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, LogCopy>> {
        // Raft asks only if entries are purged or about to be, and those are covered by a snapshot unless it was lost.
        let lost = || io::Error::other(MemberError::Corrupt("its snapshot is lost".to_owned()));
        newest_snapshot(&self.0).await?.ok_or_else(lost)
    }
}

async fn newest_snapshot(context: &Context) -> io::Result<Option<SnapshotOf<Types, LogCopy>>> {
    let mut failed_at = None;
    loop {
        let Some(exported) = context.ask(ReplicaRequest::Export).await?? else {
            return Ok(None);
        };
        let index = exported.export.index;
        let purged = exported.purged;
        if purged.is_some_and(|purged| purged.index > index) {
            return Ok(None);
        }
        let reader = context.reader.clone();
        let read = move || read_id(&reader, purged, index);
        match with_retries(|| tokio::task::spawn_blocking(read.clone())).await? {
            // Newer snapshots may have let the entry be reclaimed meanwhile.
            Err(_) if failed_at.replace(index) != Some(index) => {}
            Err(error) => {
                let found = ReplicaRequest::FoundCorruption(error.to_string());
                context.send(found).await;
                return Err(io::Error::other(error));
            }
            Ok(last) => {
                let meta = SnapshotMeta {
                    last_log_id: last.map(convert::log_id),
                    last_membership: convert::stored_membership(exported.membership)?,
                };
                let snapshot = LogCopy::Local(exported.export);
                return Ok(Some(Snapshot { meta, snapshot }));
            }
        }
    }
}
