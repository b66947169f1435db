//! Injects faults into the broker's system calls with strace, and parses the trace.
//!
//! A call counts only if the kernel really executed it. A call with a result faked by strace had no effect.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

/// The calls with which the log modifies the disk, and those that send responses.
const TRACED: &str = "openat,close,write,pwrite64,fdatasync,fsync,rename,unlink,fallocate,ftruncate,\
                      sendmsg,sendmmsg";
/// The number of bytes of each written buffer that the trace shows.
const SHOWN_BYTES: &str = "1024";

/// The strace options for one broker process.
#[derive(Clone, Debug)]
pub struct Strace {
    pub output: PathBuf,
    /// Faults in strace's syntax, such as `fdatasync:error=EIO:when=3`.
    pub injected: Vec<String>,
    /// The number of nonexistent directories in `LD_LIBRARY_PATH`. Each adds `openat` calls to the main thread.
    searched: usize,
}

impl Strace {
    pub fn new(output: PathBuf) -> Self {
        Self { output, injected: Vec::new(), searched: 0 }
    }

    pub fn search_libraries(mut self, dirs: usize) -> Self {
        self.searched = dirs;
        self
    }

    pub fn inject(mut self, what: impl Into<String>) -> Self {
        self.injected.push(what.into());
        self
    }

    /// Returns the command line that precedes the broker's. With `-D`, the broker is the direct child and strace runs
    /// beside it.
    pub fn command_line(&self) -> Vec<String> {
        let mut words: Vec<String> =
            ["strace", "-D", "-f", "-qq", "-ttt", "-T", "-yy"].map(str::to_owned).to_vec();
        // This is faster, but prevents signal injection (strace 6.1).
        if !self.injected.iter().any(|what| what.contains("signal=")) {
            words.push("--seccomp-bpf".to_owned());
        }
        words.extend(["-s".to_owned(), SHOWN_BYTES.to_owned()]);
        words.extend(["-o".to_owned(), self.output.display().to_string()]);
        words.extend(["-e".to_owned(), format!("trace={TRACED}")]);
        if self.searched > 0 {
            let dirs: Vec<String> = (0..self.searched).map(|no| format!("/none/{no}")).collect();
            let path = format!("LD_LIBRARY_PATH={}", dirs.join(":"));
            words.extend(["-E".to_owned(), path]);
        }
        for what in &self.injected {
            words.extend(["-e".to_owned(), format!("inject={what}")]);
        }
        words
    }

    pub fn calls(&self) -> Vec<Call> {
        calls(&std::fs::read_to_string(&self.output).unwrap_or_default())
    }

    /// Returns true if a fault was injected into any system call named `call`.
    pub fn was_injected(&self, call: &str) -> bool {
        let text = std::fs::read_to_string(&self.output).unwrap_or_default();
        text.lines().any(|line| {
            line.contains(call) && (line.contains("(INJECTED)") || line.contains("(DELAYED)"))
        })
    }
}

/// One system call.
#[derive(Clone, Debug, PartialEq)]
pub struct Call {
    pub thread: u32,
    pub name: String,
    /// The start and end of the call, in Unix seconds.
    pub from: f64,
    pub to: f64,
    pub arguments: String,
    /// The return value, with strace's annotations.
    pub result: String,
}

impl Call {
    /// Returns true if the kernel executed the call and it succeeded.
    pub fn is_done(&self) -> bool {
        !self.result.starts_with('-')
            && !self.result.starts_with('?')
            && !self.result.contains("INJECTED")
    }

    /// Returns the path of the descriptor in the first argument, or for `openat` in the result.
    pub fn file(&self) -> Option<&str> {
        let text = if self.name == "openat" { &self.result } else { &self.arguments };
        let from = text.find('<')? + 1;
        let to = from + text[from..].find('>')?;
        Some(&text[from..to])
    }

    /// Returns the number of that descriptor.
    fn descriptor(&self) -> Option<u32> {
        let text = if self.name == "openat" { &self.result } else { &self.arguments };
        text.split('<').next()?.trim().parse().ok()
    }
}

/// Parses a trace into calls, ordered by start time.
pub fn calls(trace: &str) -> Vec<Call> {
    let mut begun: HashMap<u32, Call> = HashMap::new();
    let mut calls = Vec::new();
    for line in trace.lines() {
        let Some((thread, at, rest)) = split_line(line) else {
            continue;
        };
        if let Some(rest) = rest.strip_prefix("<... ") {
            if let Some(mut call) = begun.remove(&thread) {
                let rest = rest.split_once("resumed>").map_or("", |(_, rest)| rest);
                call.end(rest, at);
                calls.push(call);
            }
            continue;
        }
        let Some((name, rest)) = rest.split_once('(') else {
            continue;
        };
        let mut call = Call {
            thread,
            name: name.to_owned(),
            from: at,
            to: at,
            arguments: String::new(),
            result: String::new(),
        };
        match rest.strip_suffix("<unfinished ...>") {
            Some(arguments) => {
                call.arguments = arguments.to_owned();
                begun.insert(thread, call);
            }
            None => {
                call.end(rest, at);
                calls.push(call);
            }
        }
    }
    calls.sort_by(|a, b| a.from.total_cmp(&b.from));
    calls
}

impl Call {
    /// Parses the rest of the call's line: arguments, result and duration.
    fn end(&mut self, rest: &str, at: f64) {
        let (arguments, result) = rest.rsplit_once(" = ").unwrap_or((rest, "?"));
        let arguments = arguments.trim_end();
        self.arguments.push_str(arguments.strip_suffix(')').unwrap_or(arguments));
        let (result, took) = match result.rsplit_once(" <") {
            Some((result, took)) => (result, took.trim_end_matches('>').parse().unwrap_or(0.0)),
            None => (result, 0.0),
        };
        self.result = result.trim().to_owned();
        self.to = at.max(self.from + took);
    }
}

fn split_line(line: &str) -> Option<(u32, f64, &str)> {
    let (thread, rest) = line.split_once(' ')?;
    let (at, rest) = rest.trim_start().split_once(' ')?;
    Some((thread.parse().ok()?, at.parse().ok()?, rest))
}

/// Returns the time at which the bytes containing `marker` became durable. On a descriptor with `O_SYNC` or `O_DSYNC`
/// that is the end of the write. Otherwise it is the end of the file's first sync that started after the write.
pub fn durable_at(calls: &[Call], marker: &str) -> Result<f64, String> {
    let synced = synced_descriptors(calls);
    let write = calls.iter().enumerate().find(|(_, call)| {
        matches!(call.name.as_str(), "pwrite64" | "write")
            && call.is_done()
            && call.file().is_some_and(is_segment)
            && call.arguments.contains(marker)
    });
    let Some((at, write)) = write else {
        return Err(format!("{marker} was never written to a segment"));
    };
    if synced[at] {
        return Ok(write.to);
    }
    let sync = calls.iter().find(|call| {
        matches!(call.name.as_str(), "fdatasync" | "fsync")
            && call.is_done()
            && call.from >= write.to
            && call.file() == write.file()
    });
    sync.map(|sync| sync.to).ok_or_else(|| format!("{marker} was written and never synced"))
}

fn is_segment(path: &str) -> bool {
    Path::new(path)
        .file_name()
        .and_then(|name| name.to_str())
        .is_some_and(|name| name.starts_with("seg-"))
}

/// Returns, for each call, whether its descriptor was opened with `O_SYNC` or `O_DSYNC`.
fn synced_descriptors(calls: &[Call]) -> Vec<bool> {
    let mut open: HashMap<u32, bool> = HashMap::new();
    let mut synced = Vec::with_capacity(calls.len());
    for call in calls {
        let descriptor = call.descriptor();
        if call.name == "openat" && call.is_done() {
            let syncs = call.arguments.contains("O_SYNC") || call.arguments.contains("O_DSYNC");
            descriptor.map(|descriptor| open.insert(descriptor, syncs));
        }
        let known = descriptor.and_then(|descriptor| open.get(&descriptor));
        synced.push(known.copied().unwrap_or(false));
    }
    synced
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPEN: &str = "7 100.0 openat(AT_FDCWD</>, \"log/seg-1.log\", O_RDWR|O_SYNC|O_DIRECT) = 5</d/log/seg-1.log> <0.1>\n";
    const WRITE: &str = "8 101.0 pwrite64(5</d/log/seg-1.log>, \"MPEN marker\", 4096, 0 <unfinished ...>\n\
                         7 101.5 sendmsg(9<UDP:[1]>, {...}, 0) = 80 <0.01>\n\
                         8 102.0 <... pwrite64 resumed>) = 4096 <1.0>\n";

    #[test]
    fn a_write_through_a_syncing_descriptor_is_durable_when_it_returns() {
        assert_eq!(durable_at(&calls(&format!("{OPEN}{WRITE}")), "marker"), Ok(102.0));
    }

    #[test]
    fn any_other_write_is_durable_when_a_later_sync_returns() {
        let plain = OPEN.replace("O_SYNC|", "");
        let sync = "8 103.0 fdatasync(5</d/log/seg-1.log>) = 0 <0.5>\n";
        let trace = format!("{plain}{WRITE}{sync}");
        assert_eq!(durable_at(&calls(&trace), "marker"), Ok(103.5));
        let early = sync.replace("103.0", "101.9");
        assert!(durable_at(&calls(&format!("{plain}{WRITE}{early}")), "marker").is_err());
    }

    #[test]
    fn a_faked_sync_does_not_count() {
        let plain = OPEN.replace("O_SYNC|", "");
        let sync = "8 103.0 fdatasync(5</d/log/seg-1.log>) = 0 (INJECTED) <0.5>\n";
        let found = durable_at(&calls(&format!("{plain}{WRITE}{sync}")), "marker");
        assert_eq!(found, Err("marker was written and never synced".to_owned()));
    }

    #[test]
    fn a_missing_write_is_reported() {
        let found = durable_at(&calls(OPEN), "marker");
        assert!(found.is_err_and(|what| what.contains("never written")));
    }
}
