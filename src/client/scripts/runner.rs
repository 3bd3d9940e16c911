//! Runs a script on a worker, in short time slices, so that the worker keeps serving other clients.

use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use gyre_cluster::outcome::Failure;
use gyre_commands::CommandError;
use gyre_protocol::Reply;
use gyre_scripting::{
    Interpreter, ScriptCall, ScriptInput, ScriptLogLevel, ScriptLogLine, ScriptOutput, ScriptStep,
};

use crate::client::REDIS_VERSION;
use crate::client::script_state::Interpreters;
use crate::client::script_state::running::{RunningScript, SLOW_AFTER, StopReason};
use crate::client::state::CommandContext;

/// The maximum number of idle interpreters that a worker keeps for reuse.
const IDLE_INTERPRETERS_MAX: usize = 8;
/// A script that keeps calling commands yields to the event loop at this interval.
const TIME_SLICE: Duration = Duration::from_millis(2);

impl Interpreters {
    /// Takes an idle interpreter, or creates one if none is idle.
    fn take(&self, cx: &CommandContext) -> Result<Interpreter, CommandError> {
        let create_interpreter = || Interpreter::new(REDIS_VERSION, &cx.shared().memory_budget);
        let idle_interpreter = self.idle.borrow_mut().pop();
        idle_interpreter
            .map_or_else(create_interpreter, Ok)
            .map_err(|error| CommandError::Text(format!("ERR {error}").into()))
    }

    fn put_back(&self, interpreter: Option<Interpreter>) {
        let mut idle = self.idle.borrow_mut();
        if idle.len() < IDLE_INTERPRETERS_MAX {
            idle.extend(interpreter);
        }
    }

    async fn yield_to_event_loop(&self) {
        let _yield_guard = self.yield_lock.lock().await;
        tokio::task::yield_now().await;
    }
}

/// Runs `call` until it ends. `execute` runs each command that the script calls.
///
/// A script that is [stopped](crate::client::script_state::running::StopReason) ends with an error, and the
/// writes that it has made in the transaction of `cx` are discarded.
///
/// # Errors
/// Fails if no interpreter could be created.
pub async fn run_to_completion(
    cx: &CommandContext,
    call: ScriptCall,
    execute: impl AsyncFn(Vec<Vec<u8>>) -> Reply,
) -> Result<ScriptOutput, CommandError> {
    let interpreters = &cx.connections().interpreters;
    let transaction = cx.transaction().map(Rc::as_ref);
    let started_at = transaction
        .map_or_else(Instant::now, |transaction| cx.node().instant_of(transaction.started_at().mono));
    let registration =
        cx.shared().scripts.running.register(&call.code, transaction, cx.request_id(), started_at);
    let script = &*Arc::clone(&registration.script);
    let _permit = interpreters.permits.acquire().await;
    let mut execution = interpreters.take(cx)?.begin(call);
    let (mut input, mut slice_started_at, mut has_warned) = (ScriptInput::Continue, Instant::now(), false);
    loop {
        if let Some(reason) = script.stop_reason.get() {
            input = ScriptInput::Stop(reason.error().into());
        }
        input = match execution.resume(input) {
            ScriptStep::Command(args) => ScriptInput::Reply(execute(args).await),
            ScriptStep::Pause => ScriptInput::Continue,
            ScriptStep::Done(mut output) => {
                interpreters.put_back(output.interpreter.take());
                output.logs.iter().for_each(write_log_line);
                drop(registration);
                if let Some(reason) = script.stop_reason.get() {
                    output.result = Err(reason.error().into());
                }
                return Ok(*output);
            }
        };
        if matches!(input, ScriptInput::Continue) || slice_started_at.elapsed() >= TIME_SLICE {
            interpreters.yield_to_event_loop().await;
            slice_started_at = Instant::now();
            supervise(cx, script, &mut has_warned).await;
            if transaction.is_some_and(|transaction| transaction.is_interrupted()) {
                // The attempt will be discarded, so no client receives this error.
                input = ScriptInput::Stop(Failure::TransactionAborted.to_string());
            }
        }
    }
}

/// Stops `script` if it has exceeded `script-timeout-ms`. Once the script has run for [`SLOW_AFTER`], this
/// function does two more things: it logs a warning (only once), and it stops the script if the ACL user who
/// started the script has been deleted.
async fn supervise(cx: &CommandContext, script: &RunningScript, has_warned: &mut bool) {
    let elapsed = script.started_at.elapsed();
    let exempt_time = cx.transaction().map_or(Duration::ZERO, |attempt| attempt.exempt_time());
    if elapsed >= cx.node().config.load().script_timeout() + exempt_time {
        if script.stop_reason.get().is_none() && !must_retry_after_timeout(cx).await {
            _ = script.stop_reason.set(StopReason::TimedOut);
        }
    } else if elapsed >= SLOW_AFTER {
        if cx.user().is_some_and(|user| !cx.shared().users.contains(user)) {
            _ = script.stop_reason.set(StopReason::UserDeleted);
        }
        if !std::mem::replace(has_warned, true) {
            let seconds = SLOW_AFTER.as_secs();
            tracing::warn!(script = script.name(), "a script has run for {seconds} s; SCRIPT KILL stops it");
        }
    }
}

/// Whether the transaction of `cx` may have timed out only because its reads were inconsistent. If so, it has been
/// interrupted, and will run again.
async fn must_retry_after_timeout(cx: &CommandContext) -> bool {
    let Some(attempt) = cx.transaction() else { return false };
    Box::pin(attempt.revalidate(cx)).await;
    attempt.is_interrupted()
}

fn write_log_line(line: &ScriptLogLine) {
    let text = String::from_utf8_lossy(&line.text);
    match line.level {
        ScriptLogLevel::Debug | ScriptLogLevel::Verbose => tracing::debug!("script: {text}"),
        ScriptLogLevel::Notice => tracing::info!("script: {text}"),
        ScriptLogLevel::Warning => tracing::warn!("script: {text}"),
    }
}
