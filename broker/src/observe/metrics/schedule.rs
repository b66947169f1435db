//! The metrics of all schedules together. There may be 10,000, so none has series of its own.

use millpond_queue::ScheduleTotals;

use super::Sample;

pub(crate) fn of_schedules(totals: ScheduleTotals) -> [Sample; 6] {
    let dropped = |reason, count| {
        let help = "Occurrences of schedules for which no message was published";
        Sample::counter("schedule_slots_dropped", help, count).with("reason", reason)
    };
    let blocked = "Schedules whose due occurrence cannot be published, as when the topic is full";
    let fired = "Occurrences of schedules for which a message was published";
    [
        Sample::gauge("schedules", "Number of schedules", totals.schedules as f64),
        Sample::gauge("schedules_blocked", blocked, totals.blocked as f64),
        Sample::counter("schedule_slots_fired", fired, totals.slots.fired),
        dropped("missed", totals.slots.missed),
        dropped("overlap", totals.slots.overlap),
        dropped("paused", totals.slots.paused),
    ]
}
