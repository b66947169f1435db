//! Finds a password in libpq's password file, whose lines are `HOST:PORT:DATABASE:USER:PASSWORD`.
//!
//! The file is read for each connection, so that a rotated password needs no restart.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use millpond_parse::encoding::Decoder;
use tokio_postgres::Config;

use super::parameters::Parameters;
use super::url;
use crate::limits::FILE_BYTES_MAX;

#[derive(Clone)]
pub struct Passfile {
    /// `None` if no file is named and there is no home directory.
    path: Option<PathBuf>,
}

impl Passfile {
    /// Removes `passfile` from `parameters`. Returns `None` if they have a password, which takes precedence.
    pub fn take(parameters: &mut Parameters, home: Option<&Path>) -> Option<Self> {
        let named = parameters.remove("passfile").map(PathBuf::from);
        let path = named.or_else(|| Some(home?.join(".pgpass")));
        (!parameters.contains_key("password")).then_some(Self { path })
    }

    /// Gives `config` its password, if the file has one. Returns the explanation for a login that then fails.
    pub fn supply(&self, config: &mut Config) -> String {
        let Some(path) = &self.path else {
            return "there is no home directory for .pgpass, so set PGPASSFILE".to_owned();
        };
        let (host, port) = url::endpoint(config);
        let user = config.get_user().map(str::to_owned);
        let user = user.or_else(|| whoami::username().ok()).unwrap_or_default();
        let dbname = config.get_dbname().unwrap_or(&user).to_owned();
        let wanted = [host, port.to_string(), dbname, user];
        let name = path.display();
        match read(path).map(|text| find(&text, &wanted)) {
            Ok(Some((line, password))) if password.is_empty() => {
                format!("line {line} of {name} has an empty password")
            }
            Ok(Some((line, password))) => {
                // libpq keeps these spaces too, since a password may end with one.
                let remark = if password.last().is_some_and(u8::is_ascii_whitespace) {
                    ", and includes the spaces at the end of that line"
                } else {
                    ""
                };
                config.password(password);
                format!("the password is from line {line} of {name}{remark}")
            }
            Ok(None) => format!("no line of {name} matches {}:PASSWORD", wanted.join(":")),
            Err(error) => format!("cannot use the password file {name}: {error}"),
        }
    }
}

/// Returns the file's bytes. They need not be UTF-8, since libpq does not decode them.
fn read(path: &Path) -> io::Result<Vec<u8>> {
    let metadata = fs::metadata(path)?;
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    if metadata.permissions().mode() & 0o077 != 0 {
        return Err(io::Error::other("other users have access to it, so run chmod 600 on it"));
    }
    if metadata.len() > FILE_BYTES_MAX {
        let limit_mib = FILE_BYTES_MAX >> 20;
        return Err(io::Error::other(format!("it is larger than the limit of {limit_mib} MiB")));
    }
    let mut text = Vec::new();
    Decoder::new(File::open(path)?.take(FILE_BYTES_MAX)).read_to_end(&mut text)?;
    Ok(text)
}

/// Returns the number and the password of the first line that matches a host, port, database and user.
fn find(text: &[u8], wanted: &[String; 4]) -> Option<(usize, Vec<u8>)> {
    // `localhost` also stands for libpq's default socket directory, which differs between builds.
    let is_default_socket =
        ["/var/run/postgresql", "/run/postgresql", "/tmp"].contains(&wanted[0].as_str());
    let password = |mut rest: &[u8]| {
        for (nth, wanted) in wanted.iter().enumerate() {
            let is_wildcard = rest.starts_with(b"*:");
            let (value, after) = field(rest);
            let is_socket = nth == 0 && is_default_socket && value == b"localhost";
            rest = after.filter(|_| is_wildcard || is_socket || value == wanted.as_bytes())?;
        }
        Some(field(rest).0)
    };
    // A comment needs no rule, because no host starts with `#`.
    let lines = text.split(|byte| *byte == b'\n').zip(1..);
    let mut lines = lines.flat_map(|(line, number)| {
        line.split(|byte| *byte == b'\r').zip(std::iter::repeat(number))
    });
    lines.find_map(|(line, number)| Some((number, password(line.trim_ascii_start())?)))
}

/// Returns the field that `line` starts with, and the rest if a colon follows. A backslash escapes the next byte.
fn field(line: &[u8]) -> (Vec<u8>, Option<&[u8]>) {
    let mut bytes = line.iter();
    let mut value = Vec::new();
    while let Some(byte) = bytes.next() {
        match byte {
            b':' => return (value, Some(bytes.as_slice())),
            b'\\' => value.push(*bytes.next().unwrap_or(byte)),
            _ => value.push(*byte),
        }
    }
    (value, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_matching_line_has_the_password() {
        let text = b"# caf\xe9:*:*:*:comment\r\n\
            db:5432:shop:app\n\
            db:5432:shop:app:a\\:b\\\\ :ignored\r\n\
            \\:\\:1:*:*:app:six\r  localhost:*:*:*:local\n\
            \\*:*:*:*:star\n\
            *:*:shop:*:any\\";
        for (wanted, expected) in [
            (["db", "5432", "shop", "app"], Some((3, "a:b\\ "))),
            (["::1", "1", "x", "app"], Some((4, "six"))),
            (["/run/postgresql", "1", "x", "y"], Some((4, "local"))),
            (["db", "5433", "shop", "app"], Some((6, "any\\"))),
            (["/elsewhere", "1", "x", "y"], None),
        ] {
            let expected = expected.map(|(line, password)| (line, password.as_bytes().to_vec()));
            assert_eq!(find(text, &wanted.map(str::to_owned)), expected, "{wanted:?}");
        }
    }
}
