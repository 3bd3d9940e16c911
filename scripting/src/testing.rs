//! Test helpers for running scripts.

use gyre_protocol::{MemoryBudget, Reply};

use crate::{Interpreter, ScriptCall, ScriptCode, ScriptInput, ScriptOutput, ScriptSource, ScriptStep};

/// Runs `call` to completion. `handle_command` executes the commands that the script calls.
pub(crate) fn run(
    interpreter: Interpreter,
    call: ScriptCall,
    mut handle_command: impl FnMut(Vec<Vec<u8>>) -> Reply,
) -> ScriptOutput {
    let mut execution = interpreter.begin(call);
    let mut input = ScriptInput::Continue;
    for _ in 0..100_000 {
        match execution.resume(input) {
            ScriptStep::Command(command) => input = ScriptInput::Reply(handle_command(command)),
            ScriptStep::Pause => input = ScriptInput::Continue,
            ScriptStep::Done(output) => return *output,
        }
    }
    panic!("the script did not finish");
}

pub(crate) fn interpreter() -> Interpreter {
    Interpreter::new("7.4.0", &MemoryBudget::new(usize::MAX)).unwrap()
}

/// Creates a call that runs the script `text` with `KEYS = {'key'}` and `ARGV = {'argument'}`.
pub(crate) fn script(text: &str) -> ScriptCall {
    let mut call = ScriptCall::new(ScriptCode::Script(ScriptSource::new(text.as_bytes())));
    call.keys = vec![b"key".to_vec()];
    call.arguments = vec![b"argument".to_vec()];
    call
}

/// Runs the script `text`, replying to each of its commands with `reply`.
pub(crate) fn eval_with_reply(text: &str, reply: &Reply) -> Result<Reply, String> {
    run(interpreter(), script(text), |_| reply.clone()).result
}

/// Runs a script that calls no commands.
pub(crate) fn eval(text: &str) -> Result<Reply, String> {
    eval_with_reply(text, &Reply::error("ERR no command is expected"))
}

/// Runs `script`, which must return a string, and returns that string.
pub(crate) fn eval_string(script: &str) -> String {
    match eval(script) {
        Ok(Reply::Bulk(text)) => String::from_utf8_lossy(&text).into_owned(),
        other => panic!("{script}: {other:?}"),
    }
}

/// Runs `script`, which must fail, and returns its error message without the suffix
/// ` script: <SHA-1>, on <location>`.
pub(crate) fn eval_error(script: &str) -> String {
    let text = eval(script).unwrap_err();
    text.split(" script: ").next().unwrap().to_string()
}
