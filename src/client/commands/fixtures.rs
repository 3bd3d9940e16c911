//! Fixtures for the tests of immediate commands, which reply without waiting for anything.

use std::sync::Arc;

use gyre_cluster::level::Consistency;
use gyre_cluster::time::MonoMicros;
use gyre_commands::{CommandError, CommandResult};
use gyre_protocol::OwnedArgs;

use crate::client::registry::{AcceptedConnection, ClientEntry, ClientRegistry};
use crate::client::settings::{AuthState, SessionSettings};
use crate::config::Config;
use crate::worker::mailbox::mailbox;

/// Splits `line` at whitespace into the arguments of a request.
pub fn args(line: &str) -> OwnedArgs {
    line.split_whitespace().collect()
}

/// The text of the error in `result`. Panics unless `result` is a [`CommandError::Text`].
pub fn error_text(result: CommandResult) -> String {
    match result {
        Err(CommandError::Text(text)) => text.into_owned(),
        other => panic!("not a text error: {other:?}"),
    }
}

/// The settings of a fresh, authenticated connection that has ID 7, and reads and writes at level QUORUM.
pub fn settings() -> SessionSettings {
    let levels = (Consistency::Quorum, Consistency::Quorum).into();
    SessionSettings {
        auth_state: AuthState::Unrestricted,
        levels,
        ..SessionSettings::new(7, &Config::default())
    }
}

/// Registers a connection from 10.0.0.1:`port` to 10.0.0.2:6379. The connection has file descriptor 8, and
/// was accepted when the monotonic clock read one second.
pub fn connect(clients: &ClientRegistry, settings: SessionSettings, port: u16) -> Arc<ClientEntry> {
    let accepted = AcceptedConnection {
        address: ([10, 0, 0, 1], port).into(),
        local_address: ([10, 0, 0, 2], 6379).into(),
        file_descriptor: 8,
        mailbox: mailbox().0,
        now: MonoMicros(1_000_000),
    };
    clients.insert(settings, accepted)
}
