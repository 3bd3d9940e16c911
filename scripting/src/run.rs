//! The state of the running script. Library functions such as `redis.setresp` and `math.random` read and
//! change this state.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use gyre_protocol::Resp;
use mlua::{Lua, LuaString};

use crate::fiber::{FUNCTION_CHUNK_NAME, SCRIPT_CHUNK_NAME};
use crate::interpreter::{ScriptCall, ScriptCode, ScriptLogLevel, ScriptLogLine};
use crate::json;
use crate::memory::BufferReservation;
use crate::meter::Meter;
use crate::native::{Arguments, NativeError};
use crate::number;
use crate::random::Random;
use crate::to_lua::FieldNames;

/// Maximum number of lines that one execution of a script may log with `redis.log`.
const LOG_LINES_MAX: usize = 1000;
/// Maximum total size of those lines, in bytes.
const LOG_BYTES_MAX: usize = 1 << 20;

pub(crate) struct RunState<'y> {
    pub(crate) meter: &'y Meter<'y>,
    /// The names of the table fields that represent replies in Lua, such as `ok` and `err`.
    pub(crate) field_names: FieldNames,
    /// The script's `cjson` settings.
    pub(crate) json_settings: Rc<Cell<json::Settings>>,
    /// The RESP version that the script has selected with `redis.setresp`.
    resp: Cell<Resp>,
    logs: RefCell<Logs>,
    random: RefCell<Random>,
    chunk_name: Cell<&'static str>,
}

#[derive(Default)]
struct Logs {
    lines: Vec<ScriptLogLine>,
    bytes: usize,
    reservation: BufferReservation,
}

impl<'y> RunState<'y> {
    pub(crate) fn new(lua: &Lua, meter: &'y Meter<'y>) -> mlua::Result<Self> {
        Ok(Self {
            meter,
            field_names: FieldNames::new(lua)?,
            json_settings: Rc::default(),
            resp: Cell::new(Resp::Two),
            logs: RefCell::default(),
            random: RefCell::new(Random::new(0)),
            chunk_name: Cell::new(SCRIPT_CHUNK_NAME),
        })
    }

    /// Resets the state before `call` runs.
    pub(crate) fn begin(&self, call: &ScriptCall) {
        self.meter.begin(call.now_ms);
        self.resp.set(Resp::Two);
        self.random.replace(Random::new(call.seed));
        self.json_settings.set(json::Settings::default());
        self.chunk_name.set(match call.code {
            ScriptCode::Script(_) | ScriptCode::CompileOnly(_) => SCRIPT_CHUNK_NAME,
            ScriptCode::Library(_) | ScriptCode::Function { .. } => FUNCTION_CHUNK_NAME,
        });
    }

    pub(crate) fn resp(&self) -> Resp {
        self.resp.get()
    }

    pub(crate) fn set_resp(&self, resp: Resp) {
        self.resp.set(resp);
    }

    /// The chunk name (the source name in Lua's error messages) for code that the script compiles with `load`
    /// or `loadstring`.
    pub(crate) fn chunk_name(&self) -> &'static str {
        self.chunk_name.get()
    }

    /// The current value of `os.clock`, in seconds.
    pub(crate) fn clock_seconds(&self) -> f64 {
        number::millis_to_seconds(self.meter.now_ms())
    }

    pub(crate) fn random(&self, args: &Arguments<'_>) -> Result<f64, NativeError> {
        self.random.borrow_mut().math_random(args)
    }

    pub(crate) fn reseed(&self, seed: i64) {
        self.random.replace(Random::from_script_seed(seed));
    }

    pub(crate) fn take_logs(&self) -> Vec<ScriptLogLine> {
        self.logs.take().lines
    }

    /// Joins `parts` with spaces, and records the result as a log line. If the script's log would then exceed
    /// [`LOG_LINES_MAX`] or [`LOG_BYTES_MAX`], the line is dropped before any memory is allocated for it.
    pub(crate) fn log(&self, level: ScriptLogLevel, parts: &[LuaString]) -> Result<(), NativeError> {
        let mut logs = self.logs.borrow_mut();
        let bytes = parts.iter().map(|part| part.as_bytes().len() + 1).sum::<usize>().saturating_sub(1);
        if logs.lines.len() >= LOG_LINES_MAX || logs.bytes + bytes > LOG_BYTES_MAX {
            return Ok(());
        }
        logs.reservation.grow(bytes)?;
        logs.bytes += bytes;
        let mut text = Vec::with_capacity(bytes);
        for (index, part) in parts.iter().enumerate() {
            text.extend((index > 0).then_some(b' '));
            text.extend_from_slice(&part.as_bytes());
        }
        logs.lines.push(ScriptLogLine { level, text });
        Ok(())
    }
}
