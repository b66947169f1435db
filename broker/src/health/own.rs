//! Decides the findings that a broker makes about its own process, disk and certificate.

use std::net::UdpSocket;

use millpond_protocol::Timestamp;
use millpond_protocol::call::STALLED_PREFIX;

use super::{Health, Stage};
use crate::host::clock;
use crate::host::open_files::FileLimit;
use crate::host::udp::{self, SOCKET_BUFFER_BYTES};
use crate::resources::disk::{DiskLevel, IN_MEMORY_WARNING};
use crate::status::cluster_state::STALL_MIN;
use crate::status::copy_state::CopyState;
use crate::status::finding::{Finding, Kind, Severity};

/// The state of the certificate for clients.
#[derive(Clone, Debug, Default)]
pub(super) struct Certificate {
    pub expires_at: Option<Timestamp>,
    /// See `tls::warning`.
    pub warning: Option<String>,
    /// Why the last attempt to reload or renew it failed.
    pub error: Option<String>,
}

impl Health {
    /// Returns the findings that need neither the shard's thread nor other members.
    pub(super) fn process_findings(&self) -> Vec<Finding> {
        let mut found = Vec::from_iter(of_stage(*self.inner.stage.borrow()));
        found.extend(self.hung_disk());
        found.extend(self.copy.borrow().map(of_copy));
        self.check_disk(&mut found);
        let memory = self.memory.warning().into_iter();
        let memory = memory.chain(self.memory.window_warnings());
        found.extend(memory.map(|text| Kind::MemoryLow.worded(&text)));
        found.extend(self.connections_low());
        found.extend(self.open_files_low());
        self.check_certificate(&mut found);
        found.extend(self.inner.observed.lock().tokens.finding.clone());
        self.check_backup(&mut found);
        self.check_alerts(&mut found);
        found.extend(self.state_finding());
        found.extend(self.key_findings());
        found
    }

    /// Reports a shard thread that has stopped responding. It waits for nothing but its disk.
    pub(super) fn hung_disk(&self) -> Option<Finding> {
        let silence = self.inner.observed.lock().shard_silence;
        (silence >= STALL_MIN).then(|| {
            let seconds = silence.as_secs();
            Kind::DiskHung.finding(
                &format!(
                    "{STALLED_PREFIX} on this broker: its disk has not responded for {seconds} s"
                ),
                "check the disk and the kernel log (`dmesg`)",
            )
        })
    }

    /// Examines the UDP socket for clients.
    pub(crate) fn socket_bound(&self, socket: &UdpSocket) {
        self.inner.observed.lock().socket_buffer_bytes = udp::buffer_bytes(socket).ok();
    }

    /// Reports small socket buffers. Most Linux hosts have them, so only a requested health check includes this notice.
    pub(crate) fn small_socket_buffers(&self) -> Option<Finding> {
        let bytes = self.inner.observed.lock().socket_buffer_bytes?;
        (cfg!(target_os = "linux") && bytes < SOCKET_BUFFER_BYTES / 2).then(|| {
            let problem = format!(
                "the kernel limits the broker's UDP buffers to {} KiB, which slows down bulk traffic from Rust and the command line",
                bytes >> 10
            );
            let remedy = format!(
                "if you need high rates, run `sysctl -w net.core.rmem_max={SOCKET_BUFFER_BYTES} \
                 net.core.wmem_max={SOCKET_BUFFER_BYTES}` on the hosts of the brokers and those clients, and restart the programs"
            );
            Finding::new("socket_buffers_small", Severity::Notice, &problem, &remedy)
        })
    }

    fn connections_low(&self) -> Option<Finding> {
        let (open, limit) = self.metrics.api.connections();
        let detail = match self.metrics.api.is_refusing_waits() {
            true => "some consumers cannot wait for messages".to_owned(),
            false if open * 4 > limit * 3 => {
                format!("more than three quarters of {limit} are open")
            }
            false => return None,
        };
        Some(Kind::ConnectionsLow.finding(
            &format!("the API's connections are running out: {detail}"),
            "raise memory.budget_bytes, api.max_connections and the limit on open files, or let each worker use one take for all its subscriptions",
        ))
    }

    fn open_files_low(&self) -> Option<Finding> {
        let open = self.inner.observed.lock().open_files? as u64;
        let limit = FileLimit::of_process();
        limit.is_near(open).then(|| {
            Kind::OpenFilesLow.finding(
                &format!("the process has {open} files open, and its limit is {}", limit.0),
                "raise the limit with `ulimit -n` or LimitNOFILE, and restart the broker",
            )
        })
    }

    fn check_disk(&self, found: &mut Vec<Finding>) {
        let level = self.inner.disk.level();
        let kind = match level {
            DiskLevel::Normal | DiskLevel::Soft => Some(Kind::DiskLow),
            DiskLevel::Hard => Some(Kind::PublishesRefused),
            // The shard reports a full disk, because it knows whether commits have stopped too.
            DiskLevel::ReserveGone => None,
        };
        found.extend(kind.zip(level.warning()).map(|(kind, text)| kind.worded(&text)));
        found.extend(self.inner.disk.warnings().iter().map(|text| match text.as_str() {
            IN_MEMORY_WARNING => Kind::DataInMemory.worded(text),
            _ => Kind::FileSystem.worded(text),
        }));
        found.extend(self.read_failures.describe().map(|problem| {
            Kind::DiskUnreadable.finding(
                &problem,
                "check the kernel log (`dmesg`), and replace the disk; those messages wait and keep their attempts",
            )
        }));
        if let Some(average) = self.metrics.syncs.slow_average() {
            let ms = average.as_millis();
            found.push(Kind::DiskSlow.finding(
                &format!("the disk is slow: it takes {ms} ms to sync a small write"),
                "move other load off the disk, or use a faster one",
            ));
        }
    }

    fn check_certificate(&self, found: &mut Vec<Finding>) {
        let Certificate { warning, error, .. } = self.inner.observed.lock().certificate.clone();
        found.extend(warning.map(|text| Kind::Certificate.worded(&text)));
        found.extend(error.map(|error| {
            Kind::Certificate.finding(
                &format!("the certificate could not be renewed, so the previous one stays in use ({error})"),
                "correct the file, which the broker reads again every minute",
            )
        }));
    }
}

fn of_copy(state: CopyState) -> Finding {
    let text = format!("this member {state}");
    match state {
        CopyState::Receiving { .. } => Kind::CatchingUp.finding(
            &text,
            "if that amount does not rise, check its log and its link to the sender",
        ),
        CopyState::NoSpace { .. } => Kind::CopyNoSpace.worded(&text),
    }
}

/// Compares the broker's time with the machine's.
pub(super) fn of_clock(now: Timestamp) -> Option<Finding> {
    clock::warning(now).map(|text| Kind::ClockWrong.worded(&text))
}

/// Explains why clients cannot connect, if they cannot.
pub(super) fn of_stage(stage: Stage) -> Option<Finding> {
    Some(match stage {
        Stage::Forming => Kind::Starting
            .finding("the broker is waiting for its seeds to form a cluster", "its log says why"),
        Stage::Recovering => Kind::Starting.finding("the broker is recovering its log", "wait"),
        Stage::Serving => return None,
        Stage::EndpointClosed => Kind::EndpointClosed.finding(
            "no client can connect: the broker's QUIC endpoint has closed",
            "restart the broker",
        ),
    })
}
