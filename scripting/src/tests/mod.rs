//! Tests of the script API, the sandbox and the resource limits.

mod commands;
mod functions;
mod hostile;
mod libraries;
mod memory;
mod sandbox;
mod stepping;
mod time;
