//! Starts a group of jobs: stores a follow-up and its first parts, together or not at all.

use millpond_protocol::call::{GroupRole, GroupStarted};
use millpond_protocol::{ErrorCode, WireError};

use crate::service::Context;
use crate::service::access::auth::Caller;
use crate::service::ask::{Ask, unexpected};
use crate::service::publishing::ack_and_publish::{NewMessages, check_messages};
use crate::shard::io::Done;

/// Stores a group, and describes its follow-up. Cancel-safe, but a cancelled request may still take effect.
pub async fn start_group(
    context: &Context,
    caller: &Caller,
    new: NewMessages,
) -> Result<GroupStarted, WireError> {
    let count = check_messages(caller, &new)?;
    check_one_tree(&new.roles, count)?;
    let ask = Ask::new(context).await?;
    caller.charge_publish(count)?;
    match ask.start_group(new).await? {
        Done::Appended { messages, ids, at, .. } if messages.len() == 1 => {
            let mut started = GroupStarted::default();
            started.id = ids[0].to_string();
            started.offset = messages[0].offset;
            started.duplicate = messages[0].is_repeat;
            started.published_at = (!started.duplicate).then_some(at);
            Ok(started)
        }
        other => Err(unexpected(&other)),
    }
}

/// Checks that all `count` messages are the follow-up or below it. Their roles have been checked to form trees.
fn check_one_tree(roles: &[GroupRole], count: u32) -> Result<(), WireError> {
    let tops = roles.iter().filter(|role| role.part_of.is_none()).count();
    let text = if roles.iter().any(|role| role.join) {
        "\"join\" is only for a message that is sent with the ack of a part"
    } else if tops != 1 || roles.len() != count as usize {
        "a group must have one follow-up at its top, and no messages but that and its parts"
    } else {
        return Ok(());
    };
    Err(WireError::new(ErrorCode::Malformed, text))
}
