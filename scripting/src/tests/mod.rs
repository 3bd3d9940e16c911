//! What scripts may rely on, and what they must not get at.

mod commands;
mod driving;
mod functions;
mod hostile;
mod libraries;
mod memory;
mod sandbox;
mod time;
