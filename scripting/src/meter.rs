//! Measures the time and memory of the running script, and pauses or stops it.
//!
//! The patched Lua interpreter (`native/gyre.h`) and the library functions written in Rust share two
//! thread-local [`Counters`], which they decrement as they run: one for Lua instructions, and one for other
//! work. When either counter drops below zero, the script *pauses*. The interpreter is a coroutine with its
//! own stack, and a pause suspends that coroutine. Control then returns to the *caller*, which is the code
//! that drives the script. A pause does not touch the Lua state, so it is safe even in the middle of a
//! garbage collection.
//!
//! *Stopping* a script raises a Lua error, which is safe only at certain points. So a stop takes effect only
//! at the next instruction, or when a library function next checks whether the script has been stopped.
//!
//! This is the only module of the crate with unsafe code.

use std::cell::{Cell, RefCell};
use std::ffi::c_void;
use std::ptr;
use std::sync::Arc;

use corosensei::Yielder;
use gyre_protocol::{MemoryBudget, Reply};
use mlua::Lua;

use crate::fiber::{FiberInput, FiberOutput};
use crate::memory::{MemoryAccount, MemoryLimit};
use crate::native::NativeError;

/// The number of Lua instructions between two pauses. Executing them takes about a millisecond.
const INSTRUCTIONS_BETWEEN_PAUSES: isize = 100_000;
/// The number of [`Work`] units between two pauses. That much work takes about a millisecond.
const WORK_BETWEEN_PAUSES: isize = 200_000;
/// Long strings are scanned, copied and hashed in slices of this many bytes. Between two slices, the script
/// can be paused or stopped.
pub(crate) const SLICE_BYTES: usize = 64 << 10;

/// The Rust declaration of the struct `gyre_Counters` in `native/gyre.h`. The fields are documented there.
#[repr(C)]
struct Counters {
    instructions: Cell<isize>,
    work: Cell<isize>,
    is_stopped: Cell<bool>,
    is_protected: Cell<bool>,
    meter: Cell<*const c_void>,
    pause: Cell<Option<extern "C" fn(&Meter<'_>)>>,
    reserve_heap: Cell<Option<extern "C" fn(&Meter<'_>, usize) -> bool>>,
}

// SAFETY: the counters are zero-initialized, live as long as the thread, and are not `Sync`.
#[expect(unsafe_code, reason = "declares functions of native/gyre.c")]
unsafe extern "C" {
    safe fn gyre_thread_counters() -> &'static Counters;
    safe fn gyre_pause();
}

/// Enforces the time and memory limits of one interpreter, and suspends the interpreter to return control to
/// the caller.
pub(crate) struct Meter<'a> {
    lua: &'a Lua,
    yielder: &'a Yielder<FiberInput, FiberOutput>,
    counters: &'static Counters,
    account: RefCell<MemoryAccount>,
    /// Whether a script is running. This flag is false while the interpreter is being initialized, so that
    /// initialization never pauses.
    is_running: Cell<bool>,
    /// If the script has been stopped, the error reply that the client will receive.
    stop_reason: RefCell<Option<String>>,
    is_out_of_memory: Cell<bool>,
    now_ms: Cell<u64>,
}

impl Meter<'_> {
    /// Runs `body` with a meter installed for `lua`. Must be called inside the coroutine of `yielder`.
    pub(crate) fn install<T>(
        lua: &Lua,
        yielder: &Yielder<FiberInput, FiberOutput>,
        budget: &Arc<MemoryBudget>,
        body: impl FnOnce(&Meter<'_>) -> T,
    ) -> T {
        extern "C" fn pause(meter: &Meter<'_>) {
            meter.pause();
        }
        extern "C" fn reserve_heap(meter: &Meter<'_>, bytes: usize) -> bool {
            meter.reserve_heap(bytes).is_ok()
        }
        let counters = gyre_thread_counters();
        let meter = Meter {
            lua,
            yielder,
            counters,
            account: RefCell::new(MemoryAccount::new(budget)),
            is_running: Cell::new(false),
            stop_reason: RefCell::new(None),
            is_out_of_memory: Cell::new(false),
            now_ms: Cell::new(0),
        };
        counters.pause.set(Some(pause));
        counters.reserve_heap.set(Some(reserve_heap));
        counters.is_protected.set(false);
        counters.meter.set(ptr::from_ref(&meter).cast());
        body(&meter)
    }

    /// Calls `action` with the meter of the interpreter that runs on this thread.
    ///
    /// # Panics
    /// If this function is called from code that does not run on an interpreter's stack.
    pub(crate) fn with_current<T>(action: impl FnOnce(&Meter<'_>) -> T) -> T {
        let meter = gyre_thread_counters().meter.get().cast::<Meter<'_>>();
        // SAFETY: the pointer is cleared whenever control leaves the interpreter's stack, and when the meter
        // is dropped. So it is either null, or points to the meter in the stack frame of an `install` call
        // that has not returned yet.
        #[expect(unsafe_code, reason = "C code and buffers cannot borrow the meter")]
        let meter = unsafe { meter.as_ref() };
        action(meter.expect("this code must run on an interpreter's stack"))
    }

    /// Starts metering a script. `now_ms` is the initial value of the script's `os.clock`.
    pub(crate) fn begin(&self, now_ms: u64) {
        self.counters.instructions.set(INSTRUCTIONS_BETWEEN_PAUSES);
        self.counters.work.set(WORK_BETWEEN_PAUSES);
        self.is_running.set(true);
        self.is_out_of_memory.set(false);
        self.now_ms.set(now_ms);
    }

    /// Ends the metering of the script, and releases the memory that was reserved for its heap. Returns the
    /// error reply if the script was stopped.
    pub(crate) fn end(&self) -> Option<String> {
        self.is_running.set(false);
        self.counters.is_stopped.set(false);
        self.account.borrow_mut().lower_heap_reservation(0);
        self.stop_reason.take()
    }

    /// The value of `os.clock`, in milliseconds. It advances with the number of executed instructions instead
    /// of with real time, so a script that is retried sees the same values.
    pub(crate) fn now_ms(&self) -> u64 {
        self.now_ms.get()
    }

    pub(crate) fn is_out_of_memory(&self) -> bool {
        self.is_out_of_memory.get()
    }

    /// Suspends the interpreter and returns control to the caller. Other interpreters may use the thread's
    /// counters in the meantime, so the counters are saved here and restored on resumption.
    pub(crate) fn suspend(&self, output: FiberOutput) -> FiberInput {
        let Counters { instructions, work, is_stopped, is_protected, meter, .. } = self.counters;
        let saved_counters = (instructions.get(), work.get(), is_stopped.take(), is_protected.take());
        let own_meter = meter.replace(ptr::null());
        let input = self.yielder.suspend(output);
        meter.set(own_meter);
        instructions.set(saved_counters.0);
        work.set(saved_counters.1);
        is_stopped.set(saved_counters.2);
        is_protected.set(saved_counters.3);
        input
    }

    /// Suspends the script until the caller has run `command`, and returns the reply.
    pub(crate) fn call_command(&self, command: Vec<Vec<u8>>) -> Result<Reply, NativeError> {
        Work::new().charge_and_check(0)?;
        self.handle_input(self.suspend(FiberOutput::Command(command))).ok_or(NativeError::Stopped)
    }

    fn pause(&self) {
        let Counters { instructions, work, is_stopped, .. } = self.counters;
        work.set(WORK_BETWEEN_PAUSES);
        if instructions.get() < 0 && !is_stopped.get() {
            instructions.set(INSTRUCTIONS_BETWEEN_PAUSES);
            self.now_ms.set(self.now_ms.get().saturating_add(1));
        }
        if !self.is_running.get() {
            return;
        }
        // The garbage collector may have freed memory that other scripts need, so shrink the reservation to
        // at most twice the current heap size. Do not shrink it inside `with_reserved_heap` (where
        // `is_protected` is false), because the memory reserved there is about to be allocated.
        if self.counters.is_protected.get() {
            self.account.borrow_mut().lower_heap_reservation(self.lua.used_memory().saturating_mul(2));
            self.apply_heap_limit();
        }
        self.handle_input(self.suspend(FiberOutput::Pause));
    }

    /// Acts on the `input` with which the caller has resumed the script. Returns the reply for
    /// [`FiberInput::Reply`], and a null reply for [`FiberInput::Continue`]. Any other input stops the
    /// script, and the result is then `None`.
    fn handle_input(&self, input: FiberInput) -> Option<Reply> {
        match input {
            FiberInput::Reply(reply) => return Some(reply),
            FiberInput::Continue => return Some(Reply::Null),
            FiberInput::Stop(text) => self.stop(text),
            FiberInput::Call(_) | FiberInput::Shutdown => self.stop("ERR the script was aborted".to_string()),
        }
        None
    }

    /// Marks the script as stopped. `reason` becomes the error reply, unless the script was already stopped.
    fn stop(&self, reason: String) {
        self.stop_reason.borrow_mut().get_or_insert(reason);
        self.counters.is_stopped.set(true);
        self.counters.instructions.set(0);
        self.counters.work.set(WORK_BETWEEN_PAUSES);
    }

    /// Stops the script because it has reached `limit`. The script cannot catch this error with `pcall`. If
    /// it could, its result would depend on how much of the memory budget other requests are using.
    fn stop_out_of_memory(&self, limit: MemoryLimit) -> NativeError {
        self.is_out_of_memory.set(true);
        self.stop(format!("ERR not enough memory: {limit}"));
        NativeError::Stopped
    }

    /// Reserves enough memory for the heap to grow by `bytes` from its current size. Does not stop the script
    /// if the reservation fails.
    pub(crate) fn try_reserve_heap(&self, bytes: usize) -> Result<(), MemoryLimit> {
        let total_bytes = self.lua.used_memory().saturating_add(bytes);
        if total_bytes > self.account.borrow().heap_bytes() {
            self.account.borrow_mut().reserve_heap(total_bytes)?;
            self.apply_heap_limit();
        }
        Ok(())
    }

    fn reserve_heap(&self, bytes: usize) -> Result<(), NativeError> {
        self.try_reserve_heap(bytes).map_err(|limit| self.stop_out_of_memory(limit))
    }

    pub(crate) fn reserve_buffer(&self, bytes: usize) -> Result<(), NativeError> {
        let result = self.account.borrow_mut().grow_buffers(bytes);
        result.map_err(|limit| self.stop_out_of_memory(limit))
    }

    pub(crate) fn release_buffer(&self, bytes: usize) {
        self.account.borrow_mut().shrink_buffers(bytes);
    }

    /// Runs `action` in *protected* mode, in which each Lua allocation is checked against the memory limits
    /// and may fail. Script code must be compiled and executed only in this mode.
    pub(crate) fn run_protected<T>(&self, action: impl FnOnce() -> T) -> T {
        self.with_protection(true, action)
    }

    /// Reserves `bytes` of heap, and runs `action` without checking its individual allocations. `action`
    /// should allocate about `bytes`. This is faster than [`Meter::run_protected`]: when allocations cannot
    /// fail, `mlua` does not wrap the creation of each value in a protected call (`lua_pcall`).
    pub(crate) fn with_reserved_heap<T>(
        &self,
        bytes: usize,
        action: impl FnOnce() -> Result<T, NativeError>,
    ) -> Result<T, NativeError> {
        self.reserve_heap(bytes)?;
        self.with_protection(false, action)
    }

    fn with_protection<T>(&self, is_protected: bool, action: impl FnOnce() -> T) -> T {
        let set_protection = |is_protected: bool| {
            self.counters.is_protected.set(is_protected);
            self.set_lua_heap_limit(if is_protected { self.account.borrow().heap_bytes().max(1) } else { 0 });
        };
        let was_protected = self.counters.is_protected.get();
        if was_protected == is_protected {
            return action();
        }
        set_protection(is_protected);
        let result = action();
        set_protection(was_protected);
        result
    }

    /// In protected mode, sets Lua's heap limit to the size that is currently reserved for the heap.
    fn apply_heap_limit(&self) {
        if self.counters.is_protected.get() {
            self.set_lua_heap_limit(self.account.borrow().heap_bytes().max(1));
        }
    }

    /// Sets Lua's heap limit. Zero means no limit.
    fn set_lua_heap_limit(&self, bytes: usize) {
        self.lua.set_memory_limit(bytes).expect("the Lua state must use mlua's allocator");
    }
}

impl Drop for Meter<'_> {
    fn drop(&mut self) {
        self.counters.meter.set(ptr::null());
        self.counters.is_stopped.set(false);
    }
}

/// Counts the work that a Rust function does for the script. One unit of work takes a few nanoseconds.
#[derive(Clone, Copy)]
pub(crate) struct Work(&'static Counters);

impl Work {
    pub(crate) fn new() -> Self {
        Self(gyre_thread_counters())
    }

    /// Counts `units` of work, and pauses the script if it has done [`WORK_BETWEEN_PAUSES`] units since the
    /// last pause.
    #[inline]
    pub(crate) fn charge(self, units: usize) {
        let remaining_units = self.0.work.get().saturating_sub_unsigned(units);
        self.0.work.set(remaining_units);
        if remaining_units < 0 {
            gyre_pause();
        }
    }

    /// Like [`Work::charge`], but returns an error if the script has been stopped. Call it with 0 units just
    /// to check whether the script has been stopped.
    #[inline]
    pub(crate) fn charge_and_check(self, units: usize) -> Result<(), NativeError> {
        self.charge(units);
        if self.0.is_stopped.get() { Err(NativeError::Stopped) } else { Ok(()) }
    }

    /// Like [`Work::charge_and_check`], for the work of copying or comparing `bytes` bytes.
    #[inline]
    pub(crate) fn charge_bytes(self, bytes: usize) -> Result<(), NativeError> {
        self.charge_and_check(1 + bytes / 16)
    }

    /// The length of the longest prefix of `bytes` whose bytes all satisfy `predicate`. Counts the scan as
    /// work.
    #[inline]
    pub(crate) fn prefix_len(
        self,
        bytes: &[u8],
        predicate: impl Fn(u8) -> bool,
    ) -> Result<usize, NativeError> {
        let mut length = 0;
        for slice in bytes.chunks(SLICE_BYTES) {
            let count = slice.iter().position(|byte| !predicate(*byte)).unwrap_or(slice.len());
            length += count;
            self.charge_and_check(1 + count / 2)?;
            if count < slice.len() {
                break;
            }
        }
        Ok(length)
    }

    /// The part of `bytes` before the first NUL byte, which is where a C string would end. Counts the search
    /// as work.
    pub(crate) fn until_nul(self, bytes: &[u8]) -> &[u8] {
        let length = memchr::memchr(0, bytes).unwrap_or(bytes.len());
        self.charge(length / 16);
        bytes.get(..length).unwrap_or_default()
    }
}
