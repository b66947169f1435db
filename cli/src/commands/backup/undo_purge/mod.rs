//! `millpond backup undo-purge`: sends the unfinished jobs that a purge removed back to their topic.
//!
//! It reads every job twice. The first pass decides and counts, so a preview is exact and a refusal changes nothing. The
//! second sends through a producer that is named after the purge, with each job's old offset as its sequence number. The
//! broker therefore knows how far an earlier run came, and the command keeps no state. A dry run can learn that only by
//! opening the same producer, which fences a real run. That run therefore opens it again, and continues.
//!
//! A copy has neither the saved values nor the group of its original. Jobs that had those, or that were running, are
//! returned only on request, and through a second producer, because an earlier run may have passed them.

mod copy;
mod evidence;
mod report;

use std::collections::VecDeque;
use std::path::PathBuf;

use clap::{ArgGroup, Args};
use millpond_broker::internal::PurgedTopic;
use millpond_client::internal::reopened_by_caller;
use millpond_client::{Client, Error, Offset, Producer, Receipt, Sequence, Timestamp};
use millpond_queue::{PRODUCER_IDLE_MS, counted};

use self::copy::Copier;
use self::evidence::Evidence;
use self::report::{Report, note_id};
use super::{FromArgs, Meter, default_scratch};
use crate::admin::confirm::{self, ConfirmArgs};
use crate::admin::period;
use crate::connect;
use crate::failure::Failure;
use crate::global::GlobalArgs;
use crate::output::{self, Format};
use crate::values::{size, timestamp};

/// The most jobs that await their receipts.
const RECEIPTS_MAX: usize = 4_096;
/// The number of jobs between two reports of progress, at which a signal is noticed too.
const STEP_JOBS: u64 = 512;
/// How often a run takes its producers back from other runs.
const REOPENINGS_MAX: u32 = 100;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("moment").required(true).args(["after", "at"])))]
pub struct UndoPurgeArgs {
    /// The topic, or the queue of tasks.
    topic: String,
    #[command(flatten)]
    from: FromArgs,
    /// Undo the first purge after this time, such as `14:05`, `yesterday 2pm` or `2h ago`.
    #[arg(long, value_name = "TIME", value_parser = period::parse)]
    after: Option<Timestamp>,
    /// Like --after, but leave out the jobs that were sent after this time.
    #[arg(long, value_name = "TIME", value_parser = period::parse)]
    at: Option<Timestamp>,
    /// Go ahead even if some jobs may run a second time, and return those that lose their saved values or their group.
    #[arg(long)]
    accept_repeats: bool,
    /// Leave out the jobs that were running at the purge, which may have finished their work.
    #[arg(long, conflicts_with = "accept_repeats")]
    skip_running: bool,
    /// The directory for temporary files [default: $TMPDIR, or the first of /var/tmp, /tmp and --data that is writable].
    #[arg(long, value_name = "DIR")]
    scratch: Option<PathBuf>,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

/// One run of the command.
struct Undo<'a> {
    args: &'a UndoPurgeArgs,
    client: &'a Client,
    /// The ID of the producer for plain jobs.
    producer_id: String,
    format: Format,
    purged: PurgedTopic,
    evidence: Evidence,
    copier: Copier,
    /// The jobs from this offset on were sent after `--at`.
    end: Offset,
    /// Of the plain jobs and of those that need a request, an earlier run has dealt with the ones below this offset.
    starts: [Offset; 2],
}

pub async fn run(args: &UndoPurgeArgs, global: &GlobalArgs) -> Result<(), Failure> {
    let client = connect::connect(global).await?;
    let result = Box::pin(undo(args, &client, global)).await;
    let closed = client.close().await;
    result.and(closed.map_err(Failure::from))
}

async fn undo(args: &UndoPurgeArgs, client: &Client, global: &GlobalArgs) -> Result<(), Failure> {
    let format = global.output;
    let moment = args.after.or(args.at).unwrap_or_default();
    period::announce(&[("after", args.after), ("at", args.at)], format);
    let repository = args.from.open()?;
    // A misspelled name should not cost a download.
    client.topic(&args.topic).await?;
    let scratch = args.scratch.clone();
    let scratch = scratch.unwrap_or_else(|| default_scratch(global.data.as_deref()));
    let meter = Meter::new(format, "reading the backups", size::format);
    let progress = |done, total| meter.set(done, total);
    let purged =
        Box::pin(PurgedTopic::load(&repository, &args.topic, moment, &scratch, &progress)).await?;
    drop(meter);

    let status = client.status().await?;
    if hex::encode(status.store_id) != purged.store_id {
        return Err(Failure::Refused(
            "these backups are not of this broker, so it is unknown which of their jobs it has; a restored broker needs \
             backups of its own"
                .to_owned(),
        ));
    }
    let copier = Copier::new(client, &purged, status.now).await?;
    let evidence = Box::pin(Evidence::gather(client, &purged, format)).await?;
    let producer_id = format!("millpond-undo-purge-{}-{}", purged.view.id.0, purged.generation);
    let mut producers = Box::pin(open_producers(client, &args.topic, &producer_id)).await?;
    let end = purged.end_at_moment.filter(|_| args.at.is_some());
    let mut undo = Undo {
        args,
        client,
        producer_id,
        format,
        copier,
        end: end.unwrap_or(purged.view.next),
        starts: starts_of(&producers),
        purged,
        evidence,
    };
    let mut report = undo.count().await?;
    let doubts = undo.doubts(&report, status.now);
    if !doubts.is_empty() && !args.accept_repeats {
        return Err(Failure::Refused(format!(
            "nothing was returned, because {}; pass --accept-repeats to return them all the same, and add --dry-run to \
             preview that",
            doubts.join(", and ")
        )));
    }
    for text in doubts.iter().chain(&undo.remarks(&report)) {
        output::warn(format, text);
    }
    if args.confirm.is_dry_run() {
        let printed = report.print_preview(format);
        return report.check_complete().and(printed);
    }
    if report.returned > 0 && args.confirm.asks(format) {
        confirm::ask(&report.question()).await?;
    }
    undo.send(&mut producers, &mut report).await?;
    for producer in producers {
        producer.close().await?;
    }
    // A failure to print must not hide that jobs are missing.
    let printed = report.print(format);
    report.check_complete().and(printed)
}

/// Opens the producer for plain jobs, and the one for jobs that need a request.
async fn open_producers(client: &Client, topic: &str, id: &str) -> Result<[Producer; 2], Failure> {
    let open = |id: String| reopened_by_caller(client.producer(topic)).id(id).open();
    let plain = open(id.to_owned()).await?;
    Ok([plain, open(format!("{id}-state")).await?])
}

/// Returns the offset from which each newly opened producer continues.
fn starts_of(producers: &[Producer; 2]) -> [Offset; 2] {
    (producers.each_ref()).map(|it| Offset(it.last_sequence().0))
}

impl Undo<'_> {
    /// Reads the jobs, and counts what a run would do with each.
    async fn count(&mut self) -> Result<Report, Failure> {
        let mut report = Report::new(&self.purged);
        let meter = Meter::new(self.format, "checking jobs", |count| count.to_string());
        let mut from = Offset(0);
        let mut index = 0;
        while let Some(offset) = self.purged.next(from)? {
            let has_state = self.purged.has_job_state(offset);
            let was_running = self.purged.was_running(offset);
            if !self.evidence.may_be_purged(index) {
                report.not_purged += 1;
            } else if self.purged.is_waiting_follow_up(offset) && offset < self.end {
                report.waiting_follow_ups += 1;
                note_id(&mut report.waiting_follow_up_ids, || self.purged.id_of(offset));
            } else if offset < self.starts[usize::from(self.needs_request(offset))] {
                report.already_returned += 1;
            } else if offset >= self.end {
                report.sent_later += 1;
            } else if let Some(job) = self.purged.read(offset)? {
                let is_finished_elsewhere = job.state.is_finished_elsewhere;
                match self.copier.copy(job) {
                    None => report.expired += 1,
                    Some(_) if has_state && !self.args.accept_repeats => {
                        report.with_state += 1;
                        note_id(&mut report.with_state_ids, || self.purged.id_of(offset));
                    }
                    Some(_) if was_running && !self.args.accept_repeats => {
                        report.note_running(|| self.purged.id_of(offset));
                    }
                    Some(message) => {
                        if was_running {
                            report.note_running(|| self.purged.id_of(offset));
                        }
                        report.add(&message);
                        report.started_over += u64::from(has_state);
                        report.finished_elsewhere += u64::from(is_finished_elsewhere);
                        report.doubtful += u64::from(self.evidence.is_doubtful(index));
                    }
                }
            } else {
                report.corrupt += 1;
            }
            from = offset.next();
            index += 1;
            step(&meter, index, self.evidence.jobs).await;
        }
        if self.args.at.and(self.purged.end_at_moment).is_some() {
            report.sent_later += self.evidence.beyond_backups;
        } else {
            report.not_in_backups = self.evidence.beyond_backups;
            report.lacks_deletion = !self.evidence.is_same_topic && !self.purged.has_purge;
        }
        Ok(report)
    }

    /// Returns whether a job is returned only with `--accept-repeats`.
    fn needs_request(&self, offset: Offset) -> bool {
        self.purged.has_job_state(offset) || self.purged.was_running(offset)
    }

    /// Returns the reasons why jobs may run a second time.
    fn doubts(&self, report: &Report, now: Timestamp) -> Vec<String> {
        let mut doubts = Vec::new();
        if report.doubtful > 0 {
            doubts.push(format!(
                "{} may have finished between the purge and {}, where the backups end or have a gap",
                counted(report.doubtful, "job"),
                timestamp::rfc3339(self.purged.time)
            ));
        }
        if report.running > 0 && !self.args.skip_running {
            doubts.push(format!(
                "{} had started, and may have finished ({}), which --skip-running would leave out",
                counted(report.running, "job"),
                report.named_running()
            ));
        }
        if report.finished_elsewhere > 0 {
            doubts.push(format!(
                "{} would also reach a subscription that was done with them",
                counted(report.finished_elsewhere, "job")
            ));
        }
        let is_old = now.ms_since(self.purged.time) >= PRODUCER_IDLE_MS;
        if is_old && self.starts == [Offset(0); 2] && report.returned > 0 {
            doubts.push(
                "the jobs are from over 7 days ago, so the broker may have forgotten an earlier run".to_owned(),
            );
        }
        doubts
    }

    /// Returns the warnings about messages that are not returned as they were.
    fn remarks(&self, report: &Report) -> Vec<String> {
        let mut remarks = Vec::new();
        if report.sent_later > 0 {
            let jobs = counted(report.sent_later, "job");
            remarks.push(format!(
                "leaving out {jobs} sent after --at; use --after to return those too"
            ));
        }
        if report.running > 0 && self.args.skip_running {
            let jobs = counted(report.running, "job");
            remarks
                .push(format!("leaving out {jobs} that had started ({})", report.named_running()));
        }
        if !self.purged.has_purge && report.returned > 0 {
            remarks.push(
                "the backups do not reach the purge, so jobs that were running then may be among these".to_owned(),
            );
        }
        if let count @ 1.. = self.purged.unclaimed() {
            let messages = counted(count, "message");
            remarks.push(format!("leaving out {messages} that no subscription awaited"));
        }
        if report.started_over > 0 {
            let jobs = counted(report.started_over, "job");
            remarks.push(format!("{jobs} will start over, without saved values or a group"));
        }
        if self.evidence.has_later_purge {
            let time = timestamp::rfc3339(self.purged.time);
            remarks.push(format!(
                "the topic was purged again later; to undo that too, run this command with --after {time}"
            ));
        }
        remarks
    }

    /// Sends the jobs that `report` has counted, and corrects it by their receipts.
    async fn send(
        &mut self,
        producers: &mut [Producer; 2],
        report: &mut Report,
    ) -> Result<(), Failure> {
        let mut receipts = Receipts::new(self.starts);
        let sent = self.send_all(producers, &mut receipts, report.returned).await;
        // The jobs that were counted and not sent have expired meanwhile.
        report.expired += (report.returned).saturating_sub(receipts.stored + receipts.merged);
        report.returned = receipts.stored;
        report.merged = receipts.merged;
        sent.map_err(|cause| Failure::PartlyReturned {
            returned: receipts.stored,
            cause: Box::new(cause),
        })
    }

    /// Continues after another run has fenced the producers, unless that run has returned jobs itself.
    async fn send_all(
        &mut self,
        producers: &mut [Producer; 2],
        receipts: &mut Receipts,
        total: u64,
    ) -> Result<(), Failure> {
        let mut reopenings = 0;
        loop {
            let enqueued = self.enqueue_all(producers, receipts, total).await;
            // After a failure, the receipts still tell how many jobs are back.
            let sent = enqueued.and(receipts.wait_until(0).await);
            let is_fenced = matches!(sent, Err(Failure::Client(Error::Fenced)));
            if !is_fenced || reopenings == REOPENINGS_MAX {
                return sent;
            }
            reopenings += 1;
            // The remaining receipts have the same error.
            while receipts.wait_until(0).await.is_err() {}
            let opening = open_producers(self.client, &self.args.topic, &self.producer_id);
            *producers = Box::pin(opening).await?;
            self.starts = starts_of(producers);
            if self.starts != receipts.ends {
                return sent;
            }
        }
    }

    async fn enqueue_all(
        &mut self,
        producers: &mut [Producer; 2],
        receipts: &mut Receipts,
        total: u64,
    ) -> Result<(), Failure> {
        let meter = Meter::new(self.format, "returning jobs", |count| count.to_string());
        let mut from = Offset(0);
        let mut index = 0;
        let mut last = 0;
        let mut sent = receipts.stored + receipts.merged;
        while let Some(offset) = self.purged.next(from)?.filter(|offset| *offset < self.end) {
            let needs_request = self.needs_request(offset);
            let kind = usize::from(needs_request);
            if offset >= self.starts[kind]
                && (self.args.accept_repeats || !needs_request)
                && self.evidence.may_be_purged(index)
                && let Some(job) = self.purged.read(offset)?
                && let Some(message) = self.copier.copy(job)
            {
                // The jobs keep their order only if one producer sends at a time.
                let is_same = std::mem::replace(&mut last, kind) == kind;
                (receipts.wait_until(if is_same { RECEIPTS_MAX - 1 } else { 0 })).await?;
                let sequence = Sequence(offset.0 + 1);
                let receipt = producers[kind].enqueue_with_sequence(message, sequence).await?;
                receipts.pending.push_back((kind, offset, receipt));
                sent += 1;
                step(&meter, sent, total).await;
            }
            from = offset.next();
            index += 1;
        }
        Ok(())
    }
}

struct Receipts {
    /// Each has the index of its producer, and its job's old offset.
    pending: VecDeque<(usize, Offset, Receipt)>,
    /// For each producer, the offset below which the broker has confirmed its jobs.
    ends: [Offset; 2],
    stored: u64,
    /// The jobs that the broker took as repeats of one with the same key.
    merged: u64,
}

impl Receipts {
    const fn new(starts: [Offset; 2]) -> Self {
        Self { pending: VecDeque::new(), ends: starts, stored: 0, merged: 0 }
    }

    /// Waits until at most `count` are pending.
    async fn wait_until(&mut self, count: usize) -> Result<(), Failure> {
        while self.pending.len() > count
            && let Some((kind, offset, receipt)) = self.pending.pop_front()
        {
            if receipt.await?.duplicate {
                self.merged += 1
            } else {
                self.stored += 1
            }
            self.ends[kind] = offset.next();
        }
        Ok(())
    }
}

/// Shows progress now and then, and lets a signal end the command.
async fn step(meter: &Meter, done: u64, total: u64) {
    if done.is_multiple_of(STEP_JOBS) {
        meter.set(done, total);
        tokio::task::yield_now().await;
    }
}
