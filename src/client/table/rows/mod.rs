//! The entries of the command table, grouped by topic.
//!
//! Names, arity, flags, categories, tips and key positions are those of Redis 7.2, so that clients that read
//! `COMMAND` get what they expect. See [`super::syntax`] for the notation of arguments.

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

/// All entries. Subcommands must directly follow their container.
pub(super) const SECTIONS: [&[Command]; 21] = [
    connection::ROWS,
    pubsub::ROWS,
    server::ROWS,
    acl::ROWS,
    diagnostics::ROWS,
    command::ROWS,
    keys::ROWS,
    expiry::ROWS,
    strings::ROWS,
    bitmap::ROWS,
    hash::ROWS,
    list::ROWS,
    set::ROWS,
    sorted_set::ROWS,
    geo::ROWS,
    stream::ROWS,
    hyperloglog::ROWS,
    cluster::ROWS,
    gyre::ROWS,
    scripting::ROWS,
    transactions::ROWS,
];
