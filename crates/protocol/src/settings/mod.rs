//! The settings that calls carry: of topics, subscriptions, schedules and tokens.

pub mod cron;
pub mod filter;
pub mod push;
pub mod rules;
pub mod scope;
