//! Applies the `[process]` settings, with which the image fits a hosting platform: the port that the platform has
//! chosen, and the user who takes over from root.

use std::env;
use std::io;

use millpond_broker::internal::unquote;
use millpond_broker::{BrokerBuilder, ConfigError};
use rustix::fs::{Access, access};
use rustix::io::Errno;
use rustix::process::geteuid;

use crate::failure::Failure;
use crate::process::user;

/// Moves the API listener to the port in the variable that `process.port_variable` names, if that is set.
pub fn take_port(builder: &mut BrokerBuilder) -> Result<(), ConfigError> {
    let name = builder.config().process.port_variable.clone().unwrap_or_default();
    let text = env::var(&name).unwrap_or_default();
    let text = unquote(&text);
    let listen = builder.api_mut().listen.as_mut();
    let Some(address) = listen.filter(|_| !text.is_empty()) else {
        return Ok(());
    };
    let port = text.parse().map_err(|_| ConfigError::Value {
        key: "process.port_variable",
        problem: format!("names {name}, which must hold a port, such as 7480"),
    })?;
    address.set_port(port);
    // Platforms often choose 8080. The API listener serves the same paths as the one that it displaces.
    let http = &mut builder.config_mut().http;
    *http = http.filter(|http| port == 0 || http.port() != port);
    Ok(())
}

/// If root has started this process and `process.user` names another user, gives that user the data directory and
/// replaces the process with one of theirs.
pub fn leave_root(builder: &BrokerBuilder) -> Result<(), Failure> {
    let Some(ids) = builder.config().process.user_ids()?.filter(|(user, _)| *user != 0) else {
        return Ok(());
    };
    let data = &builder.config().data;
    if !geteuid().is_root() {
        if access(data, Access::WRITE_OK) == Err(Errno::ACCESS) {
            tracing::warn!(
                "the data directory belongs to another user; start the container as root, and the broker will take the \
                 directory over and then drop its privileges"
            );
        }
        return Ok(());
    }
    builder.check()?;
    let failed = |action: String, error: io::Error| ConfigError::Value {
        key: "process.user",
        problem: format!(
            "is \"{}:{}\", but the broker cannot {action}: {error}; to run it as root, set \
             MILLPOND_BROKER_PROCESS_USER=0:0",
            ids.0, ids.1
        ),
    };
    user::give_directory(data, ids)
        .map_err(|error| failed(format!("give {} to that user", data.display()), error))?;
    tracing::info!(uid = ids.0, gid = ids.1, "dropping the privileges of root");
    Err(failed("become that user".to_owned(), user::restart_as(ids)).into())
}
