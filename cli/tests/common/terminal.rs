//! Runs commands on a pseudo-terminal.
//!
//! Only the process itself can make a terminal its controlling one, and code between fork and exec needs `unsafe`. So
//! the child is this test program again, running only [`take_the_terminal`], which then execs the command.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use millpond_drill::local::Process;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{Mode, OFlags};
use rustix::io::{Errno, retry_on_intr};
use rustix::termios::{Winsize, tcsetwinsize};
use rustix::{process, pty};
use tokio::signal::unix::{SignalKind, signal};

use super::{Server, binary};

pub const PROMPT: &str = "? [y/N] ";
/// The timeout for one command. An unexpected question blocks until then.
const SESSION_MAX: Duration = Duration::from_secs(60);
/// Holds the program and its arguments, as JSON.
const WORDS_VARIABLE: &str = "MILLPOND_TERMINAL_WORDS";

/// A command on a terminal of its own. It is killed when dropped.
pub struct Terminal {
    process: Process,
    device: File,
    screen: Vec<u8>,
    deadline: Instant,
}

impl Terminal {
    /// Starts `command` on a terminal of this width, or of an unknown width for 0. It inherits only `PATH`.
    pub fn start(command: &Command, columns: u16) -> Self {
        let device = File::options().read(true).write(true).open("/dev/ptmx");
        let device = device.unwrap();
        pty::grantpt(&device).unwrap();
        pty::unlockpt(&device).unwrap();
        let name = pty::ptsname(&device, Vec::new()).unwrap();
        let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
        let terminal = rustix::fs::open(name, flags, Mode::empty()).unwrap();
        let size = Winsize { ws_row: 40, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        tcsetwinsize(&terminal, size).unwrap();

        let words = std::iter::once(command.get_program()).chain(command.get_args());
        let words: Vec<_> = words.map(|word| word.to_str().unwrap()).collect();
        let mut child = Command::new(std::env::current_exe().unwrap());
        child
            .args(["--exact", "common::terminal::take_the_terminal"])
            .args(["--ignored", "--nocapture"])
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap())
            .envs(command.get_envs().filter_map(|(name, it)| Some((name, it?))))
            .env(WORDS_VARIABLE, serde_json::to_string(&words).unwrap())
            .stdin(terminal.try_clone().unwrap())
            .stdout(Stdio::null())
            .stderr(terminal);
        Self {
            process: Process::spawn(&mut child).unwrap(),
            device,
            screen: Vec::new(),
            deadline: Instant::now() + SESSION_MAX,
        }
    }

    /// Waits for more output, and returns everything on the screen. Returns `None` once the terminal is closed.
    pub fn read(&mut self) -> Option<String> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        let mut readable = [PollFd::new(&self.device, PollFlags::IN)];
        let ready = retry_on_intr(|| poll(&mut readable, Some(&left.try_into().unwrap())));
        let is_in_time = ready.unwrap() > 0 && !left.is_zero();
        let shown = |screen: &[u8]| String::from_utf8_lossy(screen).into_owned();
        assert!(is_in_time, "it runs on: {}", shown(&self.screen));
        let mut chunk = [0; 1_024];
        let count = match self.device.read(&mut chunk) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => 0,
            read => read.unwrap(),
        };
        self.screen.extend(&chunk[..count]);
        (count > 0).then(|| shown(&self.screen))
    }

    pub fn press(&mut self, keys: &str) {
        self.device.write_all(keys.as_bytes()).unwrap();
    }

    /// Waits for the command to exit. Returns the code that a shell would report, and everything on the screen.
    pub fn end(mut self) -> (i32, String) {
        while self.read().is_some() {}
        let exit = self.process.expect_exit(SESSION_MAX);
        let code = exit.code.or(exit.signal.map(|signal| 128 + signal));
        (code.unwrap(), String::from_utf8(self.screen).unwrap())
    }
}

/// Runs a shell line on a terminal, with `millpond` pointing at the server, and types `answer` once it is asked.
/// Returns the exit code and everything on the screen.
pub fn on_terminal(server: &Server, line: &str, answer: &str) -> (i32, String) {
    let mut shell = Command::new("bash");
    shell
        .args(["-c", &line.replace("millpond", "\"$BINARY\"")])
        .env("BINARY", binary())
        .env("MILLPOND_SERVER", &server.listen)
        .env("MILLPOND_DATA", &server.data);
    let mut terminal = Terminal::start(&shell, 0);
    while let Some(screen) = terminal.read() {
        if screen.ends_with(PROMPT) {
            terminal.press(answer);
        }
    }
    terminal.end()
}

#[tokio::test]
#[ignore = "the entry point of a terminal's process, which other tests start"]
async fn take_the_terminal() {
    let Ok(words) = std::env::var(WORDS_VARIABLE) else {
        return;
    };
    let words: Vec<String> = serde_json::from_str(&words).unwrap();
    // Tests that run as a background job ignore Ctrl-C, and the command would inherit that. It inherits no handler.
    let _caught = signal(SignalKind::interrupt()).unwrap();
    let terminal = std::io::stdin().as_fd().try_clone_to_owned().unwrap();
    process::setsid().unwrap();
    process::ioctl_tiocsctty(&terminal).unwrap();
    let mut command = Command::new(&words[0]);
    command.args(&words[1..]).env_remove(WORDS_VARIABLE);
    panic!("{words:?}: {}", command.stdout(terminal).exec());
}
