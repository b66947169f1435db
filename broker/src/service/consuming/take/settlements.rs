//! Turns receipts and their outcomes into the shard's settlements.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use millpond_protocol::control::{LeaseName, MessageState, cut_reason};
use millpond_protocol::limits::DELAY_MS_MAX;
use millpond_protocol::{Delivery, ErrorCode, Offset, SubscriptionId, WireError};
use millpond_queue::{Settlement, TAKE_MESSAGES_MAX};

use super::receipt::Receipts;
use super::reports::{self, ReceiptReports};
use super::requester;
use crate::service::Context;
use crate::service::access::auth::{Action, Caller};
use crate::service::ask::{Ask, outcome_unknown, unexpected};
use crate::service::tasks::waiting_tasks::Report;
use crate::shard::io::{Done, NotSettled, Operation, Target};
use crate::shard::requests::exchange::{Exchange, Items, Settled};
use crate::shard::requests::registration::Unrunnable;

/// A settlement with its subscription and its receipt, or the reason why it is malformed.
pub type SettleItem = Result<(Arc<Target>, String, Settlement), WireError>;

/// The result of one settlement, with the state `Dead` if it left its message so.
/// The outer error means that the settlement did not reach its subscription.
pub type ItemResult = Result<Result<Option<MessageState>, NotSettled>, WireError>;

/// The index of a settlement's group and its index in that group, or its result if it belongs to no group.
type Position = Result<(usize, usize), ItemResult>;

/// Settles one subscription's leases by their receipts, durably, and returns one result for each. Cancel-safe.
pub async fn settle(
    context: &Context,
    caller: &Caller,
    topic: &str,
    subscription: &str,
    consumer: Option<String>,
    settlements: Vec<(String, Settlement)>,
    reports: ReceiptReports,
) -> Settled {
    caller.authorize(Action::Consume, Some(topic))?;
    if settlements.len() > TAKE_MESSAGES_MAX as usize {
        let text = format!(
            "the request has {} settlements, but the limit is {TAKE_MESSAGES_MAX}; split it",
            settlements.len()
        );
        return Err(WireError::new(ErrorCode::TooLarge, text));
    }
    let ask = Ask::new(context).await?;
    let receipts = Receipts::of(ask.serving, settlements.iter().map(|item| item.0.as_str()));
    let receipts = receipts.check(context).await?;
    let items =
        settlements.into_iter().map(|(text, settlement)| decode(&receipts, &text, settlement));
    let items = items.collect::<Result<_, WireError>>()?;
    let target = Target { topic: topic.to_owned(), subscription: subscription.to_owned() };
    let by = requester(caller, consumer);
    if !reports.is_empty() {
        let exchange = Exchange {
            by,
            settlements: vec![(target, items)],
            reports: reports::prepare(context, &receipts, reports).await,
            unrunnable: Default::default(),
            wants: Vec::new(),
            budget: None,
        };
        return ask.exchange(exchange).await?.settled.pop().ok_or_else(outcome_unknown)?;
    }
    match ask.operate(Operation::Settle(by, target, items)).await? {
        Done::Settled(results) => Ok(results),
        other => Err(unexpected(&other)),
    }
}

/// Groups the settlements that the caller may make by their subscriptions, and returns the position of each. `done` has the
/// results of those that have been carried out, by their indexes.
pub(super) fn group(
    caller: &Caller,
    receipts: &Receipts,
    items: Vec<SettleItem>,
    mut done: BTreeMap<usize, ItemResult>,
) -> (Vec<(Target, Items)>, Vec<Position>) {
    let mut groups = Vec::<(Target, Items)>::new();
    let mut indexes = HashMap::new();
    // Most requests have one subscription.
    let count = items.len();
    let positions = items.into_iter().enumerate().map(|(nth, item)| -> Position {
        if let Some(result) = done.remove(&nth) {
            return Err(result);
        }
        let (target, text, settlement) = item.map_err(Err)?;
        caller.authorize(Action::Consume, Some(&target.topic)).map_err(Err)?;
        let item = decode(receipts, &text, settlement).map_err(Err)?;
        let index = *indexes.entry(target).or_insert_with_key(|target: &Arc<Target>| {
            let capacity = if groups.is_empty() { count } else { 0 };
            groups.push((Target::clone(target), Vec::with_capacity(capacity)));
            groups.len() - 1
        });
        groups[index].1.push(item);
        Ok((index, groups[index].1.len() - 1))
    });
    let positions = positions.collect();
    (groups, positions)
}

/// Marks the releases that have these reports, which name them by their indexes in the request, and returns their leases.
pub(super) fn unrunnable(
    groups: &mut [(Target, Items)],
    positions: &[Position],
    reports: &[(usize, Report)],
) -> Unrunnable {
    let mut all = Unrunnable::new();
    for (index, report) in reports {
        if let Some(Ok((group, item))) = positions.get(*index) {
            let (id, lease, ref mut settlement) = groups[*group].1[*item];
            if let Settlement::Release { delay_ms } = *settlement {
                *settlement = Settlement::Misfit { delay_ms };
            }
            all.entry(id).or_default().push((lease, report.reason().to_owned()));
        }
    }
    all
}

/// Puts the results of the groups back into the order of the request.
pub(super) fn in_order(
    positions: Vec<Position>,
    settled: &[Settled],
    dead: &BTreeSet<(usize, usize)>,
) -> Vec<ItemResult> {
    let result = |position: Position| -> ItemResult {
        let (group, index) = match position {
            Ok(position) => position,
            Err(result) => return result,
        };
        let state = dead.contains(&(group, index)).then_some(MessageState::Dead);
        Ok(settled[group].as_ref().map_err(Clone::clone)?[index].map(|()| state))
    };
    positions.into_iter().map(result).collect()
}

fn decode(
    receipts: &Receipts,
    text: &str,
    settlement: Settlement,
) -> Result<(SubscriptionId, LeaseName, Settlement), WireError> {
    // No subscription has the default id, so the shard reports such a receipt as invalid.
    let (id, lease) = receipts.lease(text).unwrap_or((SubscriptionId::default(), NO_LEASE));
    Ok((id, lease, checked(settlement)?))
}

const NO_LEASE: LeaseName = LeaseName { offset: Offset(0), delivery: Delivery(0) };

/// Checks a settlement's delay, and shortens its reason to the limit.
fn checked(mut settlement: Settlement) -> Result<Settlement, WireError> {
    if let Settlement::Nack { reason, .. } | Settlement::Reject { reason, .. } = &mut settlement {
        *reason = cut_reason(std::mem::take(reason));
    }
    match settlement {
        Settlement::Nack { delay_ms: Some(ms), .. }
        | Settlement::Release { delay_ms: Some(ms) }
            if ms > DELAY_MS_MAX =>
        {
            let text = format!("a delay may be at most 30 days, not {ms} ms");
            Err(WireError::new(ErrorCode::InvalidPolicy, text))
        }
        settlement => Ok(settlement),
    }
}
