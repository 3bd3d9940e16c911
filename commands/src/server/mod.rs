//! The specs of the commands that need the connection or the node. The server implements their handlers.

pub(crate) mod acl;
pub(crate) mod admin;
pub(crate) mod cluster;
pub(crate) mod command;
pub(crate) mod connection;
pub(crate) mod diagnostics;
pub(crate) mod gyre;
pub(crate) mod keys;
pub(crate) mod pubsub;
pub(crate) mod scripting;
pub(crate) mod transactions;
