//! Runs a script on a worker, in slices, so that the worker keeps serving other clients.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use gyre_protocol::Reply;
use gyre_scripting::{
    Interpreter, ScriptCall, ScriptInput, ScriptLogLevel, ScriptLogLine, ScriptOutput, ScriptStep,
};
use tokio::sync::{Mutex, Semaphore};

use super::running::{RunningScript, SLOW_AFTER, StopReason};
use crate::client::commands::{CommandContext, CommandError, REDIS_VERSION};

/// The number of scripts that a worker runs at a time. Further ones wait.
const RUNNING_MAX: usize = 64;
/// The number of idle interpreters that a worker keeps.
const IDLE_MAX: usize = 8;
/// A script that keeps calling commands yields to the event loop at this interval.
const TIME_SLICE: Duration = Duration::from_millis(2);

/// The interpreters of one worker.
pub struct Interpreters {
    idle: RefCell<Vec<Interpreter>>,
    permits: Semaphore,
    /// Held while a script yields, so that one event-loop iteration resumes one long script and not all of
    /// them.
    yielding: Mutex<()>,
}

impl Default for Interpreters {
    fn default() -> Self {
        Interpreters {
            idle: RefCell::default(),
            permits: Semaphore::new(RUNNING_MAX),
            yielding: Mutex::new(()),
        }
    }
}

impl Interpreters {
    fn take(&self, cx: &CommandContext) -> Result<Interpreter, CommandError> {
        let new = || Interpreter::new(REDIS_VERSION, &cx.shared().request_memory);
        let idle = self.idle.borrow_mut().pop();
        idle.map_or_else(new, Ok).map_err(|error| CommandError::Text(format!("ERR {error}").into()))
    }

    fn put_back(&self, interpreter: Option<Interpreter>) {
        let mut idle = self.idle.borrow_mut();
        if idle.len() < IDLE_MAX {
            idle.extend(interpreter);
        }
    }

    async fn yield_to_others(&self) {
        let _queued = self.yielding.lock().await;
        tokio::task::yield_now().await;
    }
}

/// Runs `call` until it ends. `execute` runs each command that the script calls.
///
/// A script that is [stopped](super::running::StopReason) ends with an error, and its writes in the
/// transaction of `cx` are discarded.
///
/// # Errors
/// No interpreter could be created.
pub async fn run_to_completion(
    cx: &CommandContext,
    call: ScriptCall,
    execute: impl AsyncFn(Vec<Vec<u8>>) -> Reply,
) -> Result<ScriptOutput, CommandError> {
    let interpreters = &cx.connections().interpreters;
    let registration = cx.shared().scripts.running.register(&call.code, cx.txn_id());
    let script = &*registration.script;
    let _permit = interpreters.permits.acquire().await;
    let mut running = interpreters.take(cx)?.begin(call);
    let (mut input, mut slice_started, mut is_reported) = (ScriptInput::Continue, script.started, false);
    loop {
        if let Some(reason) = script.stop_reason.get() {
            if let Some(transaction) = cx.transaction() {
                transaction.mark_killed();
            }
            input = ScriptInput::Stop(reason.error().into());
        }
        input = match running.resume(input) {
            ScriptStep::Command(args) => ScriptInput::Reply(execute(args).await),
            ScriptStep::Pause => ScriptInput::Continue,
            ScriptStep::Done(mut output) => {
                interpreters.put_back(output.interpreter.take());
                output.logs.iter().for_each(log);
                return Ok(*output);
            }
        };
        if matches!(input, ScriptInput::Continue) || slice_started.elapsed() >= TIME_SLICE {
            interpreters.yield_to_others().await;
            slice_started = Instant::now();
            supervise(cx, script, &mut is_reported);
        }
    }
}

/// Stops `script` if it has run for too long or its user was deleted, and logs once that it is slow.
fn supervise(cx: &CommandContext, script: &RunningScript, is_reported: &mut bool) {
    let (elapsed, timeout_ms) = (script.started.elapsed(), cx.node().config.load().script_timeout_ms);
    if timeout_ms > 0 && elapsed >= Duration::from_millis(timeout_ms) {
        _ = script.stop_reason.set(StopReason::TimedOut);
    } else if elapsed >= SLOW_AFTER {
        if cx.user().is_some_and(|user| !cx.shared().users.contains(user)) {
            _ = script.stop_reason.set(StopReason::UserDeleted);
        }
        if !std::mem::replace(is_reported, true) {
            let seconds = SLOW_AFTER.as_secs();
            tracing::warn!(script = script.name(), "a script has run for {seconds} s; SCRIPT KILL stops it");
        }
    }
}

fn log(line: &ScriptLogLine) {
    let text = String::from_utf8_lossy(&line.text);
    match line.level {
        ScriptLogLevel::Debug | ScriptLogLevel::Verbose => tracing::debug!("script: {text}"),
        ScriptLogLevel::Notice => tracing::info!("script: {text}"),
        ScriptLogLevel::Warning => tracing::warn!("script: {text}"),
    }
}
