//! Carries out the commands that need the log, a secret or the other members. The caller's rights have been checked.

use millpond_protocol::WireError;
use millpond_protocol::call::*;

use super::command::{AnyReply, Effects, ListDeadLetters, Peek, Ping, Task, Typed};
use super::{Prepared, dead_letters, find, finished, jobs, keys, messages, task_counts, tokens};
use crate::service::auth::Caller;
use crate::service::{Context, backup, stats};

#[rustfmt::skip]
pub(super) async fn run(context: &Context, caller: &Caller, task: Task, is_preview: bool) -> Result<Prepared, WireError> {
    use AnyReply as Reply;
    let member = || context.cluster.admin();
    let reply = match task {
        Task::Peek(c) => Reply::to::<Peek>(messages::peek(context, c).await?),
        Task::ReadMessages(c) => Reply::to::<ReadMessages>(messages::read(context, c).await?),
        Task::FindMessages(c) => Reply::to::<FindMessages>(find::find(context, caller, c).await?),
        Task::ListMessages(c) => Reply::to::<ListMessages>(messages::list(context, c).await?),
        Task::Explain(c) => Reply::to::<Explain>(messages::explain_with_reports(context, caller, c).await?),
        Task::ListFinished(c) => Reply::to::<ListFinished>(finished::list(context, c).await?),
        Task::ListKeys(c) => Reply::to::<ListKeys>(keys::list(context, c).await?),
        Task::CountTasks(c) => Reply::to::<CountTasks>(task_counts::count(context, c).await?),
        Task::CountMatches(c) => Reply::to::<CountMatches>(jobs::count_matches(context, c).await?),
        Task::ListDeadLetters(c) => Reply::to::<ListDeadLetters>(dead_letters::list(context, c).await?),
        Task::FindDeadLetters(c) => Reply::to::<FindDeadLetters>(dead_letters::find(context, c).await?),
        Task::GroupDeadLetters(c) => Reply::to::<GroupDeadLetters>(dead_letters::group(context, c, GroupCounter::default()).await?),
        Task::GroupDeadLetterShapes(c) => {
            Reply::to::<GroupDeadLetterShapes>(dead_letters::group(context, c.of, GroupCounter::by_shape()).await?)
        }
        Task::ResendDeadLetter(c) => {
            let store = dead_letters::edited_copy(context, c).await?.into_command();
            if is_preview {
                return Ok((store.previewed(), None));
            }
            caller.charge_publish(1)?;
            return Ok((store, None));
        }
        Task::NewToken(c) => {
            // The secret is released only once its hash is durable.
            let (store, created) = tokens::mint(context, caller, c).await?;
            return Ok((store.into_command(), Some(Reply::to::<NewToken>(created))));
        }
        Task::ShowSqsKey(_) => Reply::to::<ShowSqsKey>(tokens::own_sqs_key(context, caller)?),
        Task::CheckHealth(_) => Reply::to::<CheckHealth>(context.cluster.check_health(&context.health).await),
        Task::ShowStats(c) => Reply::to::<ShowStats>(stats::show(context, caller, c).await?),
        Task::ShowCluster(_) => Reply::to::<ShowCluster>(member()?.show_cluster()),
        Task::InviteMember(_) => Reply::to::<InviteMember>(member()?.invite_member()),
        Task::TransferLeader(c) => Reply::to::<TransferLeader>(member()?.transfer_leader(c.to.as_deref())?),
        Task::RemoveMember(c) => Reply::to::<RemoveMember>(member()?.remove_member(&c.member, is_preview).await?),
        Task::UpgradeCluster(_) => Reply::to::<UpgradeCluster>(member()?.upgrade_cluster(is_preview).await?),
        Task::BeginBackup(c) => Reply::to::<BeginBackup>(backup::begin(context, c).await?),
        Task::ReadBackup(c) => Reply::to::<ReadBackup>(backup::read_for_client(context, c).await?),
        Task::EndBackup(c) => {
            context.captures.end(c.capture).await;
            Reply::to::<EndBackup>(BackupEnded {})
        }
    };
    let reply = if is_preview { Reply::preview(Effects::default()) } else { reply };
    Ok((Ping {}.into_command(), Some(reply)))
}
