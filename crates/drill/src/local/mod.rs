//! Runs brokers as child processes on this machine, for `millpond cluster dev`, the tests and the benchmarks.
//!
//! [`BrokerFlags`] makes a broker's command line, [`Process`] runs it, and [`Ready`] has the addresses that it reports.
//! The caller handles failures and sets the timeouts.

mod broker;
mod process;

pub use rustix::process::Signal;

pub use self::broker::{BrokerFlags, Ready, millpond};
pub use self::process::{Exit, Process, append_to, signal, signal_group};
