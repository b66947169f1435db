//! Formats the rate of a bulk action.

/// Formats a rate that is given in one of three units. Returns `None` for no limit.
#[must_use]
pub fn of_job(per_s: Option<u32>, per_hour: Option<u64>, per_day: Option<u64>) -> Option<String> {
    let per_hour = per_s.map(|rate| u64::from(rate) * 3_600).or(per_hour);
    let daily = per_day.map(millpond_parse::rate::format_per_day);
    daily.or(per_hour.map(millpond_parse::rate::format))
}
