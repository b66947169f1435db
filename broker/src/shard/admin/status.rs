//! The shard's part of the status, and the findings that follow from its state.
//!
//! Thousands of rows would make a round too long, so a [`StatusScan`] collects them in slices.
//!
//! A cached status would not show a client its own last change, whereas this does. The drawback is
//! that the slices reflect different moments.

use millpond_protocol::call::TokenLimits;
use millpond_protocol::control::{StatusView, SubscriptionView, TopicView};
use millpond_protocol::{Timestamp, TopicId};
use millpond_queue::{Queue, StatsSlice, StatusRows};
use millpond_wal::storage::Storage;

use super::lints::Lints;
use super::properties::properties;
use super::push;
use crate::host::clock::Clock;
use crate::outbound::push::Origins;
use crate::shard::{Shard, lanes};
use crate::status::cluster_state::LEVEL_MAX;
use crate::status::finding::{Finding, Kind, is_critical};

properties! {
    Ping(_) => query("ping", &[], Nothing);
    ShowStatus(_) => query("status", &[], Nothing).lists();
    ShowLogSpace(_) => query("status", &[], Nothing);
}

/// Maximum number of topics, and of subscriptions, in a status. A truncated status carries a warning.
pub(crate) const STATUS_ROWS_MAX: usize = 5_000;
/// The number of unenforced settings that the status names.
const UNENFORCED_NAMED_MAX: usize = 10;

/// A status that is being collected.
pub(crate) struct StatusScan {
    rows: StatusRows,
    has_all_rows: bool,
    /// The status mentions only the topics that these token limits cover.
    limits: TokenLimits,
    /// The subscriptions whose filter has matched no message.
    unmatched: Vec<String>,
    /// The checks for settings that are likely mistakes, and the allowed push origins. `None` when
    /// collecting metrics, which skip these checks.
    checks: Option<(Lints, Origins)>,
}

/// The rows that one slice has added.
pub(crate) struct StatusSlice<'a> {
    pub topics: &'a [TopicView],
    pub subscriptions: &'a [SubscriptionView],
    pub is_last: bool,
    /// The time of the views.
    pub now: Timestamp,
}

impl StatusScan {
    pub fn for_metrics() -> Self {
        Self {
            rows: StatusRows::new(STATUS_ROWS_MAX),
            has_all_rows: false,
            limits: TokenLimits::default(),
            unmatched: Vec::new(),
            checks: None,
        }
    }

    pub fn for_client(limits: TokenLimits, push_origins: Origins) -> Self {
        Self { limits, checks: Some((Lints::default(), push_origins)), ..Self::for_metrics() }
    }

    /// Collects the next slice.
    pub fn advance(&mut self, queue: &Queue, now: Timestamp) -> StatusSlice<'_> {
        let is_visible = |topic: &str| self.limits.covers(Some(topic));
        let before = (self.rows.topics.len(), self.rows.subscriptions.len());
        if !self.has_all_rows {
            self.has_all_rows = queue.list_status_rows(&mut self.rows, now, is_visible);
        }
        let topics = &self.rows.topics[before.0..];
        let subscriptions = &mut self.rows.subscriptions[before.1..];
        let unmatched = subscriptions.iter();
        let unmatched = unmatched.filter_map(|view| lanes::unmatched(queue, view));
        self.unmatched.extend(unmatched);
        let mut is_last = self.has_all_rows;
        if let Some((lints, origins)) = &mut self.checks {
            push::mark_forbidden(queue, subscriptions, origins);
            lints.check_rows(queue, topics, subscriptions, now);
            is_last = is_last && lints.check_schedules(queue, is_visible);
        }
        StatusSlice { topics, subscriptions, is_last, now }
    }

    /// Adds the rows and their warnings to [`Shard::status_summary`]. It need not run on the shard's thread.
    pub fn finish(self, mut status: StatusView) -> StatusView {
        status.topics = self.rows.topics;
        status.subscriptions = self.rows.subscriptions;
        let warnings = &mut status.remarks;
        warnings.extend(lanes::unmatched_warning(&self.unmatched));
        if self.rows.is_truncated {
            warnings.push(format!(
                "only the first {STATUS_ROWS_MAX} topics and subscriptions are shown"
            ));
        }
        if let Some((lints, _)) = self.checks {
            warnings.extend(lints.warnings(&status.subscriptions));
        }
        status
    }

    pub fn limits(&self) -> &TokenLimits {
        &self.limits
    }
}

/// Returns the last topic up to which a status lists every topic and subscription.
pub(crate) fn last_whole_topic(status: &StatusView) -> Option<&str> {
    // A full list may end among the subscriptions of one topic.
    let cut = status.subscriptions.get(STATUS_ROWS_MAX - 1);
    let whole = status.topics.iter().rfind(|topic| cut.is_none_or(|cut| topic.name < cut.topic));
    whole.map(|topic| topic.name.as_str())
}

impl<S: Storage, C: Clock> Shard<S, C> {
    /// Returns the shard's part of the status. The caller fills in uptime, connections, memory and disk.
    pub fn status(&self) -> StatusView {
        self.whole_status(StatusScan::for_metrics())
    }

    /// Collects all slices at once, for a caller that runs the shard itself.
    pub(super) fn whole_status(&self, mut scan: StatusScan) -> StatusView {
        while !scan.advance(&self.queue, self.timestamper.peek()).is_last {}
        let summary = self.status_summary(&scan.limits);
        scan.finish(summary)
    }

    /// Returns a status without rows, which mentions only the topics that `limits` cover.
    pub(crate) fn status_summary(&self, limits: &TokenLimits) -> StatusView {
        let findings = self.findings();
        let ready = !findings.iter().any(is_critical);
        let mut warnings: Vec<_> = findings.iter().map(Finding::to_string).collect();
        warnings.extend(self.unenforced_warning(|topic| limits.covers(Some(topic))));
        let stats = self.log.stats();
        StatusView {
            broker_version: env!("CARGO_PKG_VERSION").to_owned(),
            store_id: self.log.store_id(),
            recovery_epoch: match self.replica {
                Some(_) => self.queue.recovery_epoch(),
                None => self.log.recovery_epoch(),
            },
            ready,
            remarks: warnings,
            now: self.timestamper.peek(),
            uptime_ms: 0,
            topics: Vec::new(),
            subscriptions: Vec::new(),
            connections: 0,
            log_bytes: stats.log_bytes,
            segments: stats.segments as u32,
            appended: self.log.appended().0,
            durable: self.log.durable().0,
            memory_used: 0,
            memory_budget: 0,
            disk_free: 0,
            disk_total: 0,
        }
    }

    /// Returns a slice of the figures since the last collection. See [`millpond_queue::Queue::collect_stats`].
    pub(crate) fn collect_stats(&mut self, from: Option<TopicId>, now: Timestamp) -> StatsSlice {
        self.queue.collect_stats(from, now)
    }

    /// Returns the reasons why the shard is not ready, if any.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let critical = self.findings().into_iter().filter(is_critical);
        critical.map(|finding| finding.to_string()).collect()
    }

    /// Returns the findings that follow from the shard's state.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let admission = self.admission;
        let mut found = Vec::new();
        if admission.read_only {
            found.push(Kind::LogCorrupt.finding(
                "the log is corrupt after its last snapshot: nothing can be written until it is salvaged",
                "stop the broker, and run `millpond log verify` on its data directory",
            ));
        }
        if self.is_blocked_on_disk() {
            let problem = "the disk is full: nothing is committed until space is freed";
            found.push(Kind::DiskFull.finding(problem, "delete other files, or enlarge the disk"));
        } else if admission.no_leases {
            let problem = "the disk is full and its reserve is used up: deliveries are paused";
            found.push(Kind::DiskFull.finding(problem, "free some space"));
        }
        found.extend(self.history_finding());
        found.extend(self.copy_room_finding());
        found.extend(self.erasure_finding());
        found.extend(self.queue_memory_finding());
        if admission.draining {
            let remedy = "start it again once it has exited";
            found.push(Kind::Stopping.finding("the broker is shutting down", remedy));
        }
        // A token may be allowed to see findings but not every topic, so this finding names no
        // topic.
        if let count @ 1.. = self.queue.open_push_breakers() {
            let noun = if count == 1 { "subscription" } else { "subscriptions" };
            found.push(Kind::PushFailing.finding(
                &format!("pushes are failing: the circuit breaker of {count} {noun} is open"),
                "see `millpond status` for the names and `millpond subscription show` for the error, and repair the receiver",
            ));
        }
        found.extend(self.clock_step_finding());
        let level = self.queue.level();
        if self.replica.is_some() && level < LEVEL_MAX {
            found.push(Kind::UpgradePending.finding(
                &format!("the cluster keeps the older rules of feature level {level}"),
                "once every member runs this version, run `millpond cluster upgrade`",
            ));
        }
        found
    }

    /// Names the settings that clients have stored but that have no effect, if there are any.
    fn unenforced_warning(&self, is_visible: impl Fn(&str) -> bool) -> Option<String> {
        let settings = self.queue.unenforced_settings();
        let mut settings = settings.filter(|(topic, _)| is_visible(topic));
        let named = settings.by_ref().take(UNENFORCED_NAMED_MAX);
        let named: Vec<_> =
            named.map(|(topic, setting)| format!("{setting} of queue {topic}")).collect();
        let rest = match settings.count() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        (!named.is_empty()).then(|| format!("stored but not enforced: {}{rest}", named.join(", ")))
    }
}
