//! The log of a command that runs as a service, which goes to standard error.

use clap::ValueEnum;
use tracing_subscriber::EnvFilter;

#[derive(Copy, Clone, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    #[default]
    Text,
    Json,
}

/// Starts the log, at the level that `RUST_LOG` selects.
pub fn log_to_stderr(format: LogFormat) {
    let filter = log_filter(std::env::var(EnvFilter::DEFAULT_ENV).ok().as_deref());
    let logs = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        // Otherwise a failed write to standard error is reported on standard error, which panics.
        .log_internal_errors(false);
    match format {
        LogFormat::Json => logs.json().init(),
        LogFormat::Text => {
            let colors = std::io::IsTerminal::is_terminal(&std::io::stderr());
            logs.with_ansi(colors).init();
        }
    }
}

/// Returns the filter that `directives` describe, or `info` if they are missing or invalid.
///
/// The Raft library is silent unless they name it. It logs its internal state at `info`, and a warning for every
/// heartbeat to a member that is down.
fn log_filter(directives: Option<&str>) -> EnvFilter {
    let directives = directives.filter(|text| EnvFilter::try_new(text).is_ok());
    match directives.unwrap_or("info") {
        text if text.is_empty() || text.contains("openraft") => EnvFilter::new(text),
        text => EnvFilter::new(format!("{text},openraft=off")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_raft_library_logs_only_on_request() {
        let filter = |directives| log_filter(directives).to_string();
        assert_eq!(filter(None), "openraft=off,info");
        assert_eq!(filter(Some("a=b=c")), "openraft=off,info");
        assert_eq!(filter(Some("debug")), "openraft=off,debug");
        assert_eq!(filter(Some("info,openraft=warn")), "openraft=warn,info");
    }
}
