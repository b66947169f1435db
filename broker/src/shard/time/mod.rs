//! Time in the shard: the steps of a real clock, the advances of a manual one, and the slots of cron schedules.

pub mod calendar;
pub(crate) mod clock_steps;
pub(crate) mod manual_time;
