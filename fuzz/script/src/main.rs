//! Fuzzes the script sandbox with generated Lua programs.
//!
//! The target fails on a crash, a panic, or a failed assertion in the Lua interpreter's C code. It also fails
//! if a script takes too much CPU time in one step, exceeds the memory budget, keeps running after it was
//! told to stop, or corrupts the interpreter. A *step* is one call of `ScriptExecution::resume`: the script
//! runs until it calls a command, ends, or *pauses* (the sandbox suspends it so that other work can run).
//!
//! With `GYRE_FUZZ_PRINT=1`, prints each program and its result.
#![no_main]

mod program;

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use gyre_protocol::{MemoryBudget, Reply};
use gyre_scripting::{
    Interpreter, ScriptCall, ScriptCode, ScriptInput, ScriptOutput, ScriptSource, ScriptStep,
};
use rustix::time::{ClockId, clock_gettime};

/// The size of the memory budget. It is small, so that programs exhaust it quickly and allocations fail in
/// many places.
const BUDGET_BYTES: usize = 6 << 20;
/// An upper bound on the memory that the budget does not count: the first 512 KiB of a script's memory, and
/// the copies that are made of an error message, which can be 1 MiB long.
const UNCOUNTED_BYTES_MAX: usize = 10 << 20;
/// A script is stopped after this many pauses.
const PAUSES_MAX: usize = 12;
/// A script is stopped after it has called this many commands.
const CALLS_MAX: usize = 200;
/// A script that has been stopped keeps pausing while its heap is being freed. It must end within this many
/// further pauses.
const PAUSES_AFTER_STOP_MAX: usize = 200;
/// Maximum CPU time of one step. Without the fuzzer's instrumentation, a step takes about a millisecond.
const STEP_TIME_MAX: Duration = Duration::from_millis(250);

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let Some((mode, input)) = input.split_first() else { return };
    // The lowest two bits of `mode` select how the program is generated. The next three bits select whether
    // the program runs as a function (`FCALL`), a library (`FUNCTION LOAD`) or a script (`EVAL`).
    let text = if mode & 3 == 0 { program::from_tokens(input) } else { program::from_grammar(input) };
    let code = match mode >> 2 & 7 {
        0 => ScriptCode::Function {
            library: library(b"redis.register_function('f', function(...)", &text, b"end)"),
            name: "f".into(),
        },
        1 if mode & 3 == 0 => ScriptCode::Library(library(b"", &text, b"")),
        _ => ScriptCode::Script(ScriptSource::new(&*text)),
    };
    let should_print = std::env::var_os("GYRE_FUZZ_PRINT").is_some();
    if should_print {
        println!("{}", String::from_utf8_lossy(&text));
    }

    let before = USED_BYTES.load(Relaxed);
    PEAK_BYTES.store(before, Relaxed);
    let budget = MemoryBudget::new(BUDGET_BYTES);
    let interpreter = Interpreter::new("7.4.0", &budget).expect("the interpreter must start");
    let call =
        ScriptCall { keys: vec![b"key".to_vec()], arguments: vec![input.to_vec()], ..ScriptCall::new(code) };
    let ScriptOutput { interpreter, result, .. } = run_to_completion(interpreter, call);
    let peak_bytes = PEAK_BYTES.load(Relaxed) - before;
    assert!(peak_bytes <= BUDGET_BYTES + UNCOUNTED_BYTES_MAX, "the script allocated {peak_bytes} bytes");
    assert_eq!(budget.used_bytes(), 0, "an idle interpreter must not use the budget");
    if should_print {
        println!("=> {:.200}", format!("{result:?}"));
    }

    // Check that the program has not corrupted the interpreter: the next script must give the right result.
    if let Some(interpreter) = interpreter {
        let probe_call = ScriptCall::new(ScriptCode::Script(ScriptSource::new(
            *b"return cjson.encode({#KEYS, ('a'):rep(2), #_G, #string})",
        )));
        assert_eq!(run_to_completion(interpreter, probe_call).result, Ok(Reply::text(r#"[0,"aa",0,0]"#)));
    }
});

/// The source of a function library whose code is the concatenation of `before`, `text` and `after`.
fn library(before: &[u8], text: &[u8], after: &[u8]) -> ScriptSource {
    ScriptSource::new([b"#!lua name=lib\n", before, b" ", text, b"\n", after].concat())
}

fn run_to_completion(interpreter: Interpreter, call: ScriptCall) -> ScriptOutput {
    let mut execution = interpreter.begin(call);
    let (mut input, mut pause_count, mut call_count) = (ScriptInput::Continue, 0, 0);
    loop {
        let is_stopped = pause_count >= PAUSES_MAX || call_count >= CALLS_MAX;
        let cpu_time_at_start = cpu_time();
        let step =
            execution.resume(if is_stopped { ScriptInput::Stop("ERR killed".to_string()) } else { input });
        let elapsed = cpu_time() - cpu_time_at_start;
        assert!(elapsed <= STEP_TIME_MAX, "a step took {elapsed:?}");
        input = match step {
            ScriptStep::Done(output) => return *output,
            ScriptStep::Command(args) => {
                assert!(!is_stopped, "a stopped script called a command");
                call_count += 1;
                ScriptInput::Reply(fake_reply(args, call_count))
            }
            ScriptStep::Pause => {
                pause_count += 1;
                assert!(pause_count <= PAUSES_MAX + PAUSES_AFTER_STOP_MAX, "a stopped script kept running");
                ScriptInput::Continue
            }
        };
    }
}

/// Builds a fake reply to a command from the command's arguments. The reply's type varies with the number of
/// arguments and with the number of commands that the script has called so far.
fn fake_reply(args: Vec<Vec<u8>>, call_count: usize) -> Reply {
    let kind = args.len() + call_count;
    let mut items = args.into_iter().map(Reply::Bulk);
    match kind % 8 {
        0 => Reply::error("ERR failed"),
        1 => Reply::Array(items.collect()),
        2 => Reply::Set(items.chain([Reply::Null, Reply::Double(f64::NAN)]).collect()),
        3 => Reply::Map(items.map(|key| (key, Reply::Double(0.5))).collect()),
        4 => Reply::Pairs(items.map(|key| (key, Reply::Null)).collect()),
        5 => Reply::Integer(i64::MIN),
        6 => Reply::Ok,
        _ => items.next_back().unwrap_or(Reply::Null),
    }
}

/// The CPU time of this thread. Unlike the wall clock, it does not advance while other processes use the
/// machine.
fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().expect("CPU time is not negative")
}

static USED_BYTES: AtomicUsize = AtomicUsize::new(0);
static PEAK_BYTES: AtomicUsize = AtomicUsize::new(0);

/// An allocator that counts the allocated bytes, including those of the Lua heap. It also overwrites
/// (*poisons*) freed memory, so that a use after free reads garbage and is likely to crash.
struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// At most this many bytes at the start of a freed block are overwritten. A Lua object begins with its
/// header, and destroying the header is enough to expose a use after free. Overwriting more would only cost
/// time.
const POISONED_BYTES_MAX: usize = 4096;

/// Updates [`USED_BYTES`] and [`PEAK_BYTES`] with the number of bytes that one allocator call allocates and
/// frees.
fn record_allocation(allocated_bytes: usize, freed_bytes: usize) {
    let delta = allocated_bytes.wrapping_sub(freed_bytes);
    PEAK_BYTES.fetch_max(USED_BYTES.fetch_add(delta, Relaxed).wrapping_add(delta), Relaxed);
}

// SAFETY: every call is passed on to `System` unchanged, and only memory that is about to be freed is
// overwritten.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        record_allocation(layout.size(), 0);
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        record_allocation(0, layout.size());
        unsafe {
            block.write_bytes(0xdb, layout.size().min(POISONED_BYTES_MAX));
            System.dealloc(std::hint::black_box(block), layout);
        }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        record_allocation(size, layout.size());
        unsafe { System.realloc(block, layout, size) }
    }
}
