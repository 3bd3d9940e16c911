//! Operator tooling: the command line and its output, backups, import and export, the local development
//! cluster, `/metrics`, and the startup banner.

pub mod backup;
pub mod banner;
pub mod cli;
mod dev;
mod exposition;
pub mod gauges;
mod import;
mod manual;
mod status;
