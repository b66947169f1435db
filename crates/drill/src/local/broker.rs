//! A broker's command line, and the line that it prints when it is ready.

use std::ffi::{OsStr, OsString};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;

use serde::Deserialize;

use crate::port::stable_address;

/// The files and addresses of one broker. An empty field leaves its flag out.
#[derive(Clone, Debug, Default)]
pub struct BrokerFlags {
    pub data: PathBuf,
    pub config: PathBuf,
    /// Where it listens for clients.
    pub address: String,
    /// Where it listens for the other members.
    pub peer: String,
    pub http: String,
    pub api: String,
}

impl BrokerFlags {
    /// Picks a cluster member's addresses, which will still be free when it restarts.
    pub fn member(data: PathBuf, config: PathBuf) -> Self {
        Self {
            data,
            config,
            address: stable_address().to_string(),
            peer: stable_address().to_string(),
            http: stable_address().to_string(),
            api: String::new(),
        }
    }

    /// Returns the arguments that run the broker.
    pub fn serve_arguments(&self) -> Vec<OsString> {
        let addresses = [
            ("--listen", &*self.address),
            ("--peer-listen", &self.peer),
            ("--http", &self.http),
            ("--api", &self.api),
        ];
        self.arguments(&["serve"], &addresses)
    }

    /// Returns the arguments that found a cluster on its directory. The other members will reach it at `peer_advertise`.
    pub fn init_arguments(&self, peer_advertise: &str) -> Vec<OsString> {
        let addresses = [("--advertise", &*self.address), ("--peer-advertise", peer_advertise)];
        self.arguments(&["cluster", "init"], &addresses)
    }

    /// Returns the path of the certificate that its clients must trust.
    pub fn ca_path(&self) -> PathBuf {
        self.data.join("tls/ca.pem")
    }

    fn arguments(&self, command: &[&str], addresses: &[(&str, &str)]) -> Vec<OsString> {
        let mut flags = vec![("--data", self.data.as_os_str())];
        flags.extend(addresses.iter().map(|&(flag, it)| (flag, OsStr::new(it))));
        flags.push(("--config", self.config.as_os_str()));
        let given = flags.into_iter().filter(|(_, value)| !value.is_empty());
        let words = given.flat_map(|(flag, value)| [flag.into(), value.into()]);
        command.iter().map(OsString::from).chain(words).collect()
    }
}

/// The addresses in the line that `millpond serve --output json` prints when it is ready.
#[derive(Clone, Copy, Debug, Deserialize)]
pub struct Ready {
    pub listen: SocketAddr,
    pub http: Option<SocketAddr>,
    pub api: Option<SocketAddr>,
}

impl Ready {
    pub fn parse(line: &str) -> serde_json::Result<Self> {
        serde_json::from_str(line)
    }
}

/// Returns a command for a `millpond` binary that takes no setting from the `MILLPOND_` variables of this process.
pub fn millpond(binary: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(binary);
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"MILLPOND_") {
            command.env_remove(name);
        }
    }
    command
}
