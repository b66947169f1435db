//! `millpond stats`: shows the rates, backlogs and times that the broker has kept.

use clap::{Args, ValueEnum};
use millpond_api::json;
use millpond_client::{Client, Durations, StatsPoint, StatsSpan, Timestamp};

use crate::failure::Failure;
use crate::output::{self, Column, Format};
use crate::values::duration::format_ms;
use crate::values::timestamp;

/// Show the counts, backlog, and waiting and run times of the last hour or day.
///
/// The table has about a dozen intervals, and gives the mean and the maximum of each time. JSON also has the 95th percentile,
/// and every step that the broker keeps: 10 seconds for the hour, and 5 minutes for the day. A restart of the broker empties them.
#[derive(Debug, Args)]
pub struct StatsArgs {
    /// Without it, the sums of all topics that the token may see.
    topic: Option<String>,
    /// Without it, the sums of the topic's subscriptions.
    subscription: Option<String>,
    /// The period to show.
    #[arg(long, value_enum, default_value = "hour")]
    span: Span,
}

#[derive(Copy, Clone, Debug, ValueEnum)]
pub enum Span {
    Hour,
    Day,
}

impl From<Span> for StatsSpan {
    fn from(span: Span) -> Self {
        match span {
            Span::Hour => Self::Hour,
            Span::Day => Self::Day,
        }
    }
}

impl Span {
    /// Returns the time from which the broker has counted, if that is within this period.
    pub fn cut_at(self, counted_since: Option<Timestamp>, now: Timestamp) -> Option<Timestamp> {
        let period_ms = match self {
            Self::Hour => 3_600_000,
            Self::Day => 86_400_000,
        };
        counted_since.filter(|since| now.ms_since(*since) < period_ms)
    }

    /// Says below a table that its counts cover less than this period, if they do.
    pub fn note_cut(self, counted_since: Option<Timestamp>, now: Timestamp) -> Result<(), Failure> {
        self.cut_at(counted_since, now).map_or(Ok(()), |since| {
            output::line(format!("\nThe totals and times are {}.", since_start(since)))
        })
    }
}

/// Describes the start of the broker's counts.
pub fn since_start(since: Timestamp) -> String {
    format!("since {}, when the broker began to count", timestamp::short(since))
}

const ROWS_MAX: usize = 12;
const COLUMNS: [Column; 9] = [
    Column::Left("UNTIL"),
    Column::Right("PUBLISHED"),
    Column::Right("ACKED"),
    Column::Right("FAILED"),
    Column::Right("DIED"),
    Column::Right("BACKLOG"),
    Column::Right("OLDEST"),
    Column::Right("WAIT (MAX)"),
    Column::Right("RUN (MAX)"),
];

pub async fn run(args: &StatsArgs, client: &Client, format: Format) -> Result<(), Failure> {
    let topic = args.topic.as_deref();
    let subscription = args.subscription.as_deref();
    let stats = client.stats(topic, subscription, args.span.into()).await?;
    if format == Format::Json {
        return output::json(&json::Stats::from(&stats));
    }
    let steps = stats.points.len().div_ceil(ROWS_MAX).max(1);
    let rows = stats.points.chunks(steps).map(row);
    output::table(&COLUMNS, rows, "no statistics yet; try again in a few seconds")?;
    if let Some(last) = stats.points.last() {
        args.span.note_cut(stats.counted_since, last.end)?;
    }
    Ok(())
}

/// Returns the row of consecutive points, of which there is at least one.
fn row(points: &[StatsPoint]) -> Vec<String> {
    let mut sum = points[0];
    points[1..].iter().for_each(|later| sum.extend(later));
    let figures = sum.figures;
    vec![
        timestamp::short(sum.end),
        figures.published.to_string(),
        figures.acked.to_string(),
        figures.failed.to_string(),
        figures.dead.to_string(),
        figures.backlog.to_string(),
        rough(figures.oldest_ready_ms),
        times(figures.waiting),
        times(figures.running),
    ]
}

/// Formats the mean and the maximum of some durations.
pub fn times(durations: Durations) -> String {
    let text = |it: json::Durations| format!("{} ({})", rough(it.mean_ms), rough(it.max_ms));
    json::Durations::of(durations).map_or_else(|| "-".to_owned(), text)
}

/// Formats a duration, from a second on in whole seconds.
pub fn rough(ms: u64) -> String {
    format_ms(if ms < 1_000 { ms } else { (ms + 500) / 1_000 * 1_000 })
}
