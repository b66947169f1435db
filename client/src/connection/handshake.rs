//! The contents of `Hello`, and the check of the broker's `Welcome`, for both QUIC and HTTP.

use millpond_protocol::control::{Hello, Welcome};
use millpond_protocol::release::{OLDEST_RELEASE, is_too_old};
use millpond_protocol::{VERSION_MAX, VERSION_MIN};

use crate::error::Error;

/// Returns a `Hello` that offers every version, so that even the oldest broker responds with its release.
pub fn hello(client_name: String, token: Option<String>) -> Hello {
    Hello { version_min: 1, version_max: VERSION_MAX, token, client_name }
}

/// Fails if this client cannot work with the broker.
pub fn check(welcome: &Welcome) -> Result<(), Error> {
    if is_too_old(&welcome.broker_version) {
        return Err(Error::Version(format!(
            "the broker has version {}, but this client needs {OLDEST_RELEASE} or later; upgrade the broker",
            welcome.broker_version.escape_debug()
        )));
    }
    if !(VERSION_MIN..=VERSION_MAX).contains(&welcome.version) {
        return Err(Error::Version(format!(
            "the broker chose protocol version {}, which this client does not speak",
            welcome.version
        )));
    }
    Ok(())
}
