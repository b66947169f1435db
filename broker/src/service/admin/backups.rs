//! Gives a client the log's files for a backup. `service/backup.rs` holds the captures.

use millpond_protocol::WireError;
use millpond_protocol::call::{
    BackupBytes, BackupEnded, BackupPlan, BeginBackup, EndBackup, ReadBackup,
};

use super::tasks::Handler;
use crate::service::access::auth::Caller;
use crate::service::{Context, backup};
use crate::shard::admin::properties::properties;

properties! {
    BeginBackup(c) => if c.with_keys {
        // The keys stay valid after the token has expired.
        action("backup.begin", &[], Unlimited).with(json!({"with_keys": true})).reads_log()
    } else {
        action("backup.begin", &[], Broker(Admin)).reads_log()
    };
    ReadBackup(_) => query("backup.read", &[], Broker(Admin)).reads_log();
    EndBackup(_) => query("backup.end", &[], Broker(Admin));
}

impl Handler for BeginBackup {
    async fn run(self, context: &Context, _: &Caller) -> Result<BackupPlan, WireError> {
        backup::begin(context, self).await
    }
}

impl Handler for ReadBackup {
    async fn run(self, context: &Context, _: &Caller) -> Result<BackupBytes, WireError> {
        backup::read_for_client(context, self).await
    }
}

impl Handler for EndBackup {
    async fn run(self, context: &Context, _: &Caller) -> Result<BackupEnded, WireError> {
        context.captures.end(self.capture).await;
        Ok(BackupEnded {})
    }
}
