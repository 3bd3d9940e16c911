//! A client connection that classifies each failed request as either certainly not executed, or possibly
//! executed.

use std::net::SocketAddr;
use std::time::Duration;

use crate::support::client::encode;
use crate::support::{Client, Reply};

/// How long a client waits for a reply. This is longer than the servers' request timeout, and longer than any
/// node stays frozen.
const REPLY_TIMEOUT: Duration = Duration::from_secs(8);

/// Why an operation was not acknowledged. The text is the error that the client received.
#[derive(Clone, Debug)]
pub(super) enum Failure {
    /// The operation had no effect, and never will.
    Rejected(String),
    /// The operation may have taken effect, or may do so at any later time.
    Unknown(String),
}

pub(super) type Outcome<T> = Result<T, Failure>;

/// A client connection. It must be dropped after a [`Failure`], because a reply may be outstanding, or a
/// MULTI or WATCH may still be in effect.
pub(super) struct Session(Client);

impl Session {
    /// Connects to `node`. `level` holds the arguments of `CONSISTENCY`; `None` keeps the server's default.
    pub(super) fn connect(node: SocketAddr, level: Option<&str>) -> Option<Session> {
        let mut session = Session(Client::connect_with_timeout(node, REPLY_TIMEOUT).ok()?);
        session.run(&level.map_or("PING".into(), |level| format!("CONSISTENCY {level}"))).ok()?;
        Some(session)
    }

    /// Runs a command whose arguments are separated by spaces.
    pub(super) fn run(&mut self, command: &str) -> Outcome<Reply> {
        self.call(command.split(' '))
    }

    /// Runs a command that does not change any data, such as a read or a command that is only queued after
    /// MULTI. Such a command has no effect even if its outcome is unknown, so any failure is reported as
    /// [`Failure::Rejected`].
    pub(super) fn run_read_only(&mut self, command: &str) -> Outcome<Reply> {
        self.run(command)
            .map_err(|(Failure::Rejected(error) | Failure::Unknown(error))| Failure::Rejected(error))
    }

    /// Runs `script` with EVAL. `arguments` holds the number of keys, the keys and any further arguments,
    /// separated by spaces.
    pub(super) fn eval(&mut self, script: &str, arguments: &str) -> Outcome<Reply> {
        self.call(["EVAL", script].into_iter().chain(arguments.split(' ')))
    }

    /// Runs `commands` between MULTI and EXEC, and returns their replies.
    ///
    /// The commands are not pipelined: if the server rejected MULTI, it would execute the pipelined commands
    /// individually.
    pub(super) fn multi(&mut self, commands: impl IntoIterator<Item = String>) -> Outcome<Vec<Reply>> {
        self.run_read_only("MULTI")?;
        for command in commands {
            assert_eq!(self.run_read_only(&command)?, Reply::Simple("QUEUED".into()));
        }
        match self.run("EXEC")? {
            Reply::Null => Err(Failure::Rejected("WATCH conflict".into())),
            replies => Ok(replies.array()),
        }
    }

    fn call<'a>(&mut self, arguments: impl Iterator<Item = &'a str>) -> Outcome<Reply> {
        let request = encode(&arguments.map(str::as_bytes).collect::<Vec<_>>());
        match self.0.send_raw(&request).and_then(|()| self.0.receive()) {
            Ok(Reply::Error(error)) if error.starts_with("UNAVAILABLE ") => Err(Failure::Rejected(error)),
            Ok(Reply::Error(error)) => Err(Failure::Unknown(error)),
            Ok(reply) => Ok(reply),
            Err(error) => Err(Failure::Unknown(format!("{:?}", error.kind()))),
        }
    }
}

/// The value of an integer reply or a numeric string; 0 for a missing key.
pub(super) fn integer(reply: Reply) -> i64 {
    match reply {
        Reply::Null => 0,
        Reply::Integer(value) => value,
        other => other.text().parse().unwrap(),
    }
}
