//! Measures the overhead of running scripts, excluding the commands that they call. Run this example with
//! `cargo run --release -p gyre-scripting --example timing`.
#![allow(clippy::unwrap_used, clippy::print_stdout, reason = "example code may panic and print")]

use std::time::Instant;

use gyre_protocol::{MemoryBudget, Reply};
use gyre_scripting::{Interpreter, ScriptCall, ScriptCode, ScriptInput, ScriptSource, ScriptStep};

const RUNS: u32 = 200_000;

fn main() {
    let start_time = Instant::now();
    let mut interpreter = Interpreter::new("7.4.0", &MemoryBudget::new(640 << 20)).unwrap();
    println!("{:>8.1} us  creating an interpreter", start_time.elapsed().as_secs_f64() * 1e6);
    for (name, text) in [
        ("no commands", "return 1"),
        ("one command", "return redis.call('incr', KEYS[1])"),
        ("ten commands", "for i = 1, 10 do redis.call('incr', KEYS[1]) end return 1"),
        (
            "a rate limiter",
            "local n = redis.call('incr', KEYS[1]) if n == 1 then redis.call('expire', KEYS[1], ARGV[1]) end return n",
        ),
        ("returning a hundred numbers", "local t = {} for i = 1, 100 do t[i] = i end return t"),
        ("encoding JSON", "return cjson.encode({a = 1, b = {1, 2, 3}, c = 'text'})"),
        ("matching a pattern", "return ('key:1234'):match('(%d+)')"),
    ] {
        let source = ScriptSource::new(text.as_bytes());
        let start_time = Instant::now();
        for _ in 0..RUNS {
            let mut call = ScriptCall::new(ScriptCode::Script(source.clone()));
            call.keys = vec![b"counter".to_vec()];
            call.arguments = vec![b"60".to_vec()];
            let mut execution = interpreter.begin(call);
            let mut input = ScriptInput::Continue;
            interpreter = loop {
                match execution.resume(input) {
                    ScriptStep::Command(_) => input = ScriptInput::Reply(Reply::Integer(1)),
                    ScriptStep::Pause => input = ScriptInput::Continue,
                    ScriptStep::Done(output) => break output.interpreter.unwrap(),
                }
            };
        }
        println!("{:>8.2} us  {name}", start_time.elapsed().as_secs_f64() * 1e6 / f64::from(RUNS));
    }
    let mut execution = interpreter.begin(ScriptCall::new(ScriptCode::Script(ScriptSource::new(
        *b"local n = 0 while true do n = n + 1 end",
    ))));
    let start_time = Instant::now();
    for _ in 0..100 {
        execution.resume(ScriptInput::Continue);
    }
    // Each `resume` above has run the loop until its next pause. The factor 1e4 converts the total time in
    // seconds to microseconds (1e6), and divides it by the 100 calls.
    println!("{:>8.1} us  between pauses of an endless loop", start_time.elapsed().as_secs_f64() * 1e4);
}
