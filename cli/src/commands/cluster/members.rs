//! `millpond cluster invite`, `transfer`, `remove` and `upgrade`.

use std::time::Duration;

use millpond_api::json;
use millpond_client::{Client, Error, ErrorClass, ErrorCode, WireError};
use millpond_protocol::call::{ClusterView, MemberView, RemoveMember, UpgradeCluster};
use millpond_protocol::push::PUSH_TIMEOUT_MS_MAX;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout_at};

use super::status;
use crate::admin::confirm::{self, ConfirmArgs};
use crate::failure::{ClusterError, Failure};
use crate::output::{self, Format};
use crate::values::duration;

/// How long `transfer` waits for the new leader once the old one has stepped down.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the old one may first wait for running push requests.
const DRAIN_MAX: Duration = Duration::from_millis(PUSH_TIMEOUT_MS_MAX);
/// How long it waits before it asks again. A handover fails if the successor loses the election.
const TRANSFER_ROUND: Duration = Duration::from_secs(3);
/// How often it asks who leads.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Prints a join token, and nothing else, to standard output.
pub async fn invite(client: &Client, format: Format) -> Result<(), Failure> {
    let invitation = client.invite_member().await?;
    if format == Format::Json {
        return output::json(&json::Invitation::from(&invitation));
    }
    output::line(&invitation.token)?;
    if std::io::IsTerminal::is_terminal(&std::io::stdout()) {
        output::note(format!(
            "Within {}, start one new broker with `millpond serve --join TOKEN`. Keep the token secret.",
            duration::format_ms(invitation.valid_ms)
        ));
    }
    Ok(())
}

/// Asks the leader to hand over, and waits until `member`, or else any other member, serves.
pub async fn transfer(
    client: &Client,
    member: Option<&str>,
    format: Format,
) -> Result<(), Failure> {
    let before = client.cluster_status().await?;
    let started = Instant::now();
    let mut has_explained = false;
    let mut has_stepped_down = false;
    let mut deadline = started + TRANSFER_TIMEOUT;
    let is_done = |view: &ClusterView| match member {
        Some(name) => find(view, name).is_some_and(|named| named.address == view.leader),
        None => view.leader != before.leader,
    };
    let now = loop {
        match client.transfer_leader(member).await {
            // The handover closes the connection, which may lose the reply. The status shows the outcome.
            Ok(_) | Err(Error::Ambiguous) => {}
            Err(error) => return Err(error.into()),
        }
        let round_end = Instant::now() + TRANSFER_ROUND;
        let polled = poll(client, is_done, round_end, &mut has_stepped_down);
        let polled = timeout_at(deadline, polled).await;
        let may_drain = !has_stepped_down && started.elapsed() < DRAIN_MAX;
        match polled {
            Ok(Ok(view)) if is_done(&view) => break view,
            Ok(Ok(view)) if view.term == before.term && may_drain => {
                deadline = Instant::now() + TRANSFER_TIMEOUT;
                if format == Format::Human && !std::mem::replace(&mut has_explained, true) {
                    output::note("Waiting for the leader, which lets running pushes finish first.");
                }
            }
            Ok(Ok(_)) => {}
            Ok(Err(failure)) => return Err(failure),
            Err(_) => {
                return Err(Failure::Cluster(ClusterError::NotTransferred {
                    successor: member.unwrap_or("another member").to_owned(),
                    waited: Duration::from_secs(started.elapsed().as_secs()),
                }));
            }
        }
    };
    match format {
        Format::Json => output::json(&json!({
            "done": true,
            "leader": now.leader,
            "previous_leader": before.leader,
            "term": now.term,
        })),
        Format::Human if now.leader == before.leader => {
            output::line(format!("{} already leads", now.leader))
        }
        Format::Human => output::line(format!("{} now leads", now.leader)),
    }
}

/// Waits until the cluster's status satisfies `is_done`, or a leader reports otherwise after `end`. Returns that status.
/// Sets `has_stepped_down` if no member serves meanwhile.
async fn poll(
    client: &Client,
    is_done: impl Fn(&ClusterView) -> bool,
    end: Instant,
    has_stepped_down: &mut bool,
) -> Result<ClusterView, Failure> {
    loop {
        match client.cluster_status().await {
            Ok(view) if is_done(&view) || Instant::now() >= end => return Ok(view),
            Ok(_) => {}
            // No member serves during the election.
            Err(error) if error.is_retriable() => *has_stepped_down = true,
            Err(error) => return Err(error.into()),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Removes a member, after asking on a terminal.
pub async fn remove(
    client: &Client,
    name: &str,
    confirm: ConfirmArgs,
    format: Format,
) -> Result<(), Failure> {
    let view = client.cluster_status().await?;
    let warning = |member: &MemberView| {
        let remaining = status::voters(&view).saturating_sub(1);
        status::too_few_voters(remaining).filter(|_| status::is_voter(member))
    };
    if confirm.is_dry_run() {
        client.dry_run(&RemoveMember { member: name.to_owned() }).await?;
        let text = format!("{name} has only just joined; repeat the command");
        let member =
            find(&view, name).ok_or_else(|| Error::from(WireError::new(ErrorCode::Busy, text)))?;
        if let Some(warning) = warning(member) {
            output::warn(format, warning);
        }
        let action = format!("remove the {} {} at {}", member.role, member.id, member.address);
        return output::dry_run(format, &action, json!({"member": json::Member::from(member)}));
    }
    // For an unknown name, the leader's refusal says what to do.
    let asked = find(&view, name).filter(|_| confirm.asks(format));
    if let Some(member) = asked {
        let consequence = warning(member).map(|text| format!("Afterwards, {text}.\n"));
        confirm::ask(&format!(
            "{}A removed member can return only with an empty data directory.\nRemove the {} {} at {}?",
            consequence.unwrap_or_default(),
            member.role,
            member.id,
            member.address
        ))
        .await?;
    }
    // The ID names the member that was confirmed, even if another has taken over its address since.
    let name = asked.map_or(name, |member| &member.id);
    let removed = match find(&view, name).filter(|member| member.address == view.leader) {
        Some(leader) => remove_leader(client, leader).await?,
        None => client.remove_member(name).await?,
    };
    if let Some(warning) = warning(&removed).filter(|_| asked.is_none()) {
        output::warn(format, warning);
    }
    match format {
        Format::Json => output::json(&json::RemovedMember::from(&removed)),
        Format::Human => {
            output::line(format!("removed member {} at {}", removed.id, removed.address))
        }
    }
}

/// Removes the leader. It hands over first, which may lose a reply or outlast one request's timeout.
async fn remove_leader(client: &Client, leader: &MemberView) -> Result<MemberView, Error> {
    let deadline = Instant::now() + TRANSFER_TIMEOUT;
    loop {
        let error = match client.remove_member(&leader.id).await {
            Ok(removed) => return Ok(removed),
            Err(error) => error,
        };
        // This attempt or an earlier one may have taken effect.
        let status = client.cluster_status().await;
        if status.is_ok_and(|view| find(&view, &leader.id).is_none()) {
            return Ok(leader.clone());
        }
        let may_repeat = error.is_retriable() || error.class() == ErrorClass::Ambiguous;
        if !may_repeat || Instant::now() >= deadline {
            return Err(error);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Raises the feature level, after asking on a terminal.
pub async fn upgrade(client: &Client, confirm: ConfirmArgs, format: Format) -> Result<(), Failure> {
    let before = client.cluster_status().await?;
    if confirm.is_dry_run() {
        client.dry_run(&UpgradeCluster {}).await?;
        let levels = before.members.iter().map(|member| member.level_max);
        let previous = before.level;
        let level = levels.fold(before.level, u32::max);
        let action = if level == previous {
            format!("change nothing, because the cluster is already at feature level {level}")
        } else {
            format!("raise the feature level from {previous} to {level}")
        };
        return output::dry_run(
            format,
            &action,
            json!({"level": level, "previous_level": previous}),
        );
    }
    if confirm.asks(format) && before.members.iter().all(|member| member.level_max > before.level) {
        confirm::ask(
            "Afterwards, no member can go back to an older version.\nUpgrade the cluster?",
        )
        .await?;
    }
    let previous = before.level;
    let level = client.upgrade_cluster().await?.level;
    match format {
        Format::Json => {
            output::json(&json::Upgraded { done: true, level, previous_level: previous })
        }
        Format::Human if level == previous => output::line(format!(
            "the cluster is already at feature level {level}, the highest that its members support"
        )),
        Format::Human => {
            output::line(format!("raised the feature level from {previous} to {level}"))
        }
    }
}

fn find<'a>(view: &'a ClusterView, name: &str) -> Option<&'a MemberView> {
    let name = name.strip_prefix("millpond://").unwrap_or(name);
    let mut members = view.members.iter();
    members.find(|one| one.id == name || one.address == name || one.peer_address == name)
}
