//! Stores the results and stack traces of a `Reports` record, as the settlements of the next record take effect.
//!
//! No other rule reads them, so they change no outcome.

use millpond_protocol::SubscriptionId;
use millpond_protocol::control::LeaseName;

use crate::level::Level;
use crate::queue::Queue;
use crate::record::{LoggedSettlement, Record, Report, ReportsRecord, TakenSettlement};
use crate::state::subscription::history::JobResult;

/// A report whose settlement is about to be applied, and has not been applied before.
pub(in crate::apply) struct Reported {
    offset: u64,
    /// The time since the take, or `None` if the lease has already ended.
    duration_ms: Option<u64>,
    report: Report,
}

impl Queue {
    /// Drops any reports that were meant for `record`, which has just been applied. If it is itself
    /// a `Reports` record, keeps its reports for the next record.
    #[inline]
    pub(in crate::apply) fn pass_on_reports(&mut self, record: &Record<'_>) {
        self.history.next_reports = match record {
            Record::Reports(reports) if self.has_level(Level::Causes) => reports.clone(),
            _ => ReportsRecord::default(),
        };
    }

    /// Returns the report that goes with a settlement, unless the settlement is a repeat.
    #[inline]
    pub(super) fn reported_with(
        &mut self,
        id: SubscriptionId,
        item: &TakenSettlement,
    ) -> Option<Reported> {
        match item.settlement {
            _ if self.history.next_reports.items.is_empty() => None,
            LoggedSettlement::Ack => self.reported_with_ack(id, item.lease),
            LoggedSettlement::Nack { .. } | LoggedSettlement::Reject { .. } => {
                let reported =
                    self.take_report(id, item.lease, |it| matches!(it, Report::Stack(_)));
                reported.filter(|it| it.duration_ms.is_some())
            }
            _ => None,
        }
    }

    /// Returns the result that goes with an ack, unless the message is finished already.
    pub(in crate::apply) fn reported_with_ack(
        &mut self,
        id: SubscriptionId,
        lease: LeaseName,
    ) -> Option<Reported> {
        let is_result = |it: &Report| matches!(it, Report::Result(_) | Report::ResultError(_));
        let reported = self.take_report(id, lease, is_result)?;
        (!self.subscriptions.get(&id)?.is_finished(reported.offset)).then_some(reported)
    }

    fn take_report(
        &mut self,
        id: SubscriptionId,
        lease: LeaseName,
        is_wanted: fn(&Report) -> bool,
    ) -> Option<Reported> {
        let report = self.history.next_reports.take(id, lease, is_wanted)?;
        let term = self.timed_lease(id, lease).map(|(_, term)| term);
        Some(Reported {
            offset: lease.offset.0,
            duration_ms: term.map(|term| self.last.ms_since(term.taken_at)),
            report,
        })
    }

    /// Stores a report whose settlement has been accepted.
    pub(in crate::apply) fn keep_report(&mut self, id: SubscriptionId, reported: Reported) {
        let Reported { offset, duration_ms, report } = reported;
        let at = self.last;
        let keeps_history = self.keeps_history(id);
        let letter = self.subscriptions.get(&id).and_then(|sub| self.dead_letter_of(sub, offset));
        let has_died = letter.is_some_and(|letter| letter.dead_at == at);
        let Some(sub) = self.subscriptions.get_mut(&id) else {
            return;
        };
        let value = match report {
            Report::Result(json) => Ok(json.into()),
            Report::ResultError(text) => Err(text.into()),
            Report::Progress(_) => return,
            Report::Stack(text) => {
                // A failure whose cost was waived, by an outage or by the pusher, is not listed
                // among the attempts.
                let is_counted = sub
                    .retries
                    .get(offset)
                    .is_none_or(|retry| retry.history().any(|it| it.at == at));
                if has_died {
                    sub.history.reports.set_fatal_stack(offset, &text, at);
                }
                if keeps_history && is_counted {
                    sub.history.reports.add_stack(offset, &text, at);
                }
                return;
            }
        };
        let result = JobResult { value, at, duration_ms };
        self.keep_part_result(id, offset, &result);
        if let Some(sub) = self.subscriptions.get_mut(&id).filter(|_| keeps_history) {
            sub.history.reports.set_result(offset, result);
        }
    }
}
