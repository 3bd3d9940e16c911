//! The fast path, which calls the coordinator directly instead of spawning a task.

use gyre_cluster::pubsub::SubscriptionKind;
use gyre_commands::{CommandSpec, Flags, Handler, ServerCommand};
use gyre_protocol::Args;

use crate::client::commands::pubsub;
use crate::client::session::{Dispatch, Session};
use crate::client::{batch, collection_read};
use crate::worker::Tick;

/// A session's next request, together with the state that is needed to start it. A fast-path handler starts
/// the request, or returns `Dispatch::MustWait` if the request must wait for earlier commands of the
/// connection.
pub struct FastPathRequest<'r, 't> {
    pub session: &'r mut Session,
    pub command: &'static CommandSpec,
    pub args: Args<'r>,
    /// Gives access to the worker's coordinator (`tick.core`) and to the shell that performs its I/O.
    pub tick: &'r mut Tick<'t>,
}

impl FastPathRequest<'_, '_> {
    /// Starts the request. Returns `None` if it must run as a task.
    pub fn start(self) -> Option<Dispatch> {
        match self.command.handler {
            Handler::Collection(_) if self.command.flags.contains(Flags::WRITE) => batch::run(self),
            Handler::Collection(_) => collection_read::run(self),
            Handler::Server(ServerCommand::Publish) => pubsub::publish_now(self, SubscriptionKind::Channel),
            Handler::Server(ServerCommand::Spublish) => pubsub::publish_now(self, SubscriptionKind::Shard),
            _ => None,
        }
    }
}
