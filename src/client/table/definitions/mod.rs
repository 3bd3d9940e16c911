//! The entries of the command table, grouped by topic.
//!
//! Names, arity, flags, ACL categories, command tips (advice for proxies and cluster clients) and key
//! positions are those of Redis 7.2, so that clients that read `COMMAND` get what they expect. See
//! [`super::syntax`] for the notation of arguments.

mod acl;
mod bitmap;
mod cluster;
mod command;
mod connection;
mod diagnostics;
mod expiry;
mod geo;
mod gyre;
mod hash;
mod hyperloglog;
mod keys;
mod list;
mod pubsub;
mod scripting;
mod server;
mod set;
mod sorted_set;
mod stream;
mod strings;
mod transactions;

use crate::client::table::Command;

/// All entries. Subcommands must directly follow the command that they belong to.
pub(super) const SECTIONS: [&[Command]; 21] = [
    connection::COMMANDS,
    pubsub::COMMANDS,
    server::COMMANDS,
    acl::COMMANDS,
    diagnostics::COMMANDS,
    command::COMMANDS,
    keys::COMMANDS,
    expiry::COMMANDS,
    strings::COMMANDS,
    bitmap::COMMANDS,
    hash::COMMANDS,
    list::COMMANDS,
    set::COMMANDS,
    sorted_set::COMMANDS,
    geo::COMMANDS,
    stream::COMMANDS,
    hyperloglog::COMMANDS,
    cluster::COMMANDS,
    gyre::COMMANDS,
    scripting::COMMANDS,
    transactions::COMMANDS,
];
