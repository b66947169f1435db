//! The report of a `--grow` run. Each series has points that repeat the same work with one parameter increased.

pub mod chart;
pub mod page;
pub mod table;

use serde::Serialize;

use crate::report::environment::Environment;
use crate::report::{Round, Spread, Summary};
use crate::runner::Row;
use crate::runner::growth::SeriesResults;

#[derive(Serialize)]
pub struct GrowthReport {
    pub environment: Environment,
    pub series: Vec<SeriesReport>,
}

/// The results of one series.
#[derive(Serialize)]
pub struct SeriesReport {
    pub name: &'static str,
    pub description: &'static str,
    /// The parameter that grows.
    pub axis: &'static str,
    /// In ascending order of value.
    pub points: Vec<Point>,
}

#[derive(Serialize)]
pub struct Point {
    /// The value of the series' parameter.
    pub value: u64,
    /// `None` if every round failed.
    pub summary: Option<Summary>,
    pub rounds: Vec<Round>,
}

impl GrowthReport {
    pub fn new(environment: Environment, measured: Vec<SeriesResults>) -> Self {
        let series = measured
            .into_iter()
            .map(|(series, rows)| SeriesReport {
                name: series.name(),
                description: series.description(),
                axis: series.axis(),
                points: rows.into_iter().map(Point::new).collect(),
            })
            .collect();
        Self { environment, series }
    }

    /// Returns `true` if nothing failed in any round.
    pub fn is_complete(&self) -> bool {
        let mut points = self.series.iter().flat_map(|series| &series.points);
        points.all(|point| point.rounds.iter().all(Round::succeeded))
    }
}

impl Point {
    fn new(row: Row<u64>) -> Self {
        Self { value: row.kind, summary: Summary::of(&row), rounds: Round::all_of(row) }
    }

    /// Extracts one figure from the summary, if there is one.
    fn of(&self, figure: impl Fn(&Summary) -> Option<Spread>) -> Option<Spread> {
        self.summary.as_ref().and_then(figure)
    }

    fn rate(&self) -> Option<Spread> {
        self.of(|summary| Some(summary.per_second))
    }

    /// Returns the error of each failed round.
    fn failures(&self) -> impl Iterator<Item = &str> {
        self.rounds.iter().filter_map(|round| match round {
            Round::Failed(error) => Some(error.as_str()),
            Round::Sample(_) => None,
        })
    }
}
