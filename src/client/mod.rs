//! Clients: from the bytes of a connection to its replies, in the order of the modules.
//!
//! A [`connection`] reads its socket and pumps its [`session`], which takes request after request and finds each in the
//! [`table`]. The row names the function that runs it: a [`hot`] one, a [`batch`], a [`lookup`], or one of the [`commands`].
//! The [`pipeline`] keeps their replies in order until the turn ends and the connection sends them.
//! [`http`] answers those who speak no RESP.

pub mod channels;
pub mod connection;
pub mod connections;
pub mod session;

mod access;
pub mod acl;

pub mod table;
pub mod tracking;

pub mod batch;
pub mod hot;
pub mod lookup;

mod http;
mod jobs;

pub mod commands;

pub mod pipeline;
pub mod render;

mod acknowledgements;
mod errands;
mod footprint;
pub mod health;
pub mod metrics;
mod notifications;
mod patience;
mod places;
pub mod registry;
pub mod scripts;
pub mod seeing;
pub mod settings;
pub mod shared;
pub mod slowlog;
mod transaction;
