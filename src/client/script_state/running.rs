//! The scripts that are running on a node, and the reasons for which they are stopped.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use gyre_executor::Attempt;
use gyre_protocol::Reply;
use gyre_scripting::{ScriptCode, Sha};
use parking_lot::Mutex;
use slab::Slab;

/// A script counts as slow once it has run for this long. Until then, it keeps running even if its client has
/// disconnected, because some clients send a command and close the connection without waiting for the reply.
pub const SLOW_AFTER: Duration = Duration::from_secs(2);

/// The reason for which a script is stopped. The writes of a stopped script are discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    Killed,
    ClientDisconnected,
    UserDeleted,
    TimedOut,
}

impl StopReason {
    /// The error reply of a script that was stopped for this reason.
    pub fn error(self) -> &'static str {
        match self {
            StopReason::Killed => "ERR Error running script: Script killed by user with SCRIPT KILL.",
            StopReason::ClientDisconnected => {
                "ERR the script was stopped because its client had closed the connection"
            }
            StopReason::UserDeleted => "NOPERM the script was stopped because its user was deleted",
            StopReason::TimedOut => {
                "ERR the script exceeded script-timeout-ms and was stopped; it has written nothing"
            }
        }
    }
}

/// One running script.
pub struct RunningScript {
    sha: Sha,
    /// The name of the function that FCALL has called; `None` for a plain script.
    function_name: Option<String>,
    /// The ID of the `Request` that the script is part of.
    request_id: u64,
    /// When that request started. In an `EXEC`, the time of the earlier commands thus counts too.
    pub started_at: Instant,
    /// Any thread can set this to stop the script. The script stops the next time that it is resumed.
    pub stop_reason: OnceLock<StopReason>,
}

impl RunningScript {
    /// The name of the function, or the SHA-1 of the script.
    pub fn name(&self) -> String {
        self.function_name.clone().unwrap_or_else(|| self.sha.to_string())
    }
}

/// All scripts that are running on a node, or waiting for an interpreter.
#[derive(Default)]
pub struct RunningScripts(Mutex<Slab<Arc<RunningScript>>>);

/// Keeps a script in [`RunningScripts`] until this guard is dropped. If the script has been told to stop by
/// then, the guard stops its transaction. The script itself may never notice, because it can finish or be
/// canceled first, and its transaction would then commit or run again.
pub struct Registration<'a, S: Default> {
    transaction: Option<&'a Attempt<S>>,
    running_scripts: &'a RunningScripts,
    index: usize,
    pub script: Arc<RunningScript>,
}

impl<S: Default> Drop for Registration<'_, S> {
    fn drop(&mut self) {
        self.running_scripts.0.lock().remove(self.index);
        if let Some((transaction, reason)) = self.transaction.zip(self.script.stop_reason.get()) {
            transaction.stop_transaction(Reply::error(reason.error()));
        }
    }
}

impl RunningScripts {
    /// Records that the script or function in `code` is running, in `transaction`, which belongs to the
    /// request `request_id` and began at `started_at`.
    pub fn register<'a, S: Default>(
        &'a self,
        code: &ScriptCode,
        transaction: Option<&'a Attempt<S>>,
        request_id: u64,
        started_at: Instant,
    ) -> Registration<'a, S> {
        let (sha, function_name) = match code {
            ScriptCode::Script(source) | ScriptCode::CompileOnly(source) | ScriptCode::Library(source) => {
                (source.sha(), None)
            }
            ScriptCode::Function { library, name } => (library.sha(), Some(name.clone())),
        };
        let script = Arc::new(RunningScript {
            sha,
            function_name,
            request_id,
            started_at,
            stop_reason: OnceLock::new(),
        });
        Registration {
            transaction,
            running_scripts: self,
            index: self.0.lock().insert(Arc::clone(&script)),
            script,
        }
    }

    /// Stops all scripts, and returns whether there were any.
    pub fn kill_all(&self) -> bool {
        let running_scripts = self.0.lock();
        running_scripts.iter().for_each(|(_, script)| _ = script.stop_reason.set(StopReason::Killed));
        !running_scripts.is_empty()
    }

    /// Stops the script of the transaction `request_id`, provided that the script has run for at least
    /// [`SLOW_AFTER`]. This is called when the transaction is abandoned, which means that its client has
    /// disconnected.
    pub fn kill_abandoned(&self, request_id: u64) {
        for (_, script) in &*self.0.lock() {
            if script.request_id == request_id && script.started_at.elapsed() >= SLOW_AFTER {
                _ = script.stop_reason.set(StopReason::ClientDisconnected);
            }
        }
    }

    /// The elapsed time and the name of the script that has been running longest.
    pub fn longest_running(&self) -> Option<(Duration, String)> {
        let running_scripts = self.0.lock();
        let (_, oldest_script) = running_scripts.iter().min_by_key(|(_, script)| script.started_at)?;
        Some((oldest_script.started_at.elapsed(), oldest_script.name()))
    }
}
