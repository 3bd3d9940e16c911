//! For the operator: the command line and its tables, a cluster to try things out, `/metrics`, and what a node
//! says when it starts.

mod backup;
pub mod banner;
pub mod cli;
mod dev;
mod exposition;
pub mod gauges;
mod import;
mod manual;
mod status;
