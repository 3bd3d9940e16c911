//! The Lua scripting state that is kept between calls: the node's script cache and list of running scripts,
//! and each worker's interpreters and function libraries (`FUNCTION LOAD`).

pub mod cache;
pub mod running;

use std::cell::RefCell;
use std::rc::Rc;

use gyre_scripting::{FunctionInfo, Interpreter, ScriptSource};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;

use crate::client::databases::SCRIPTS_DB;
use crate::client::script_state::cache::ScriptCache;
use crate::client::script_state::running::RunningScripts;
use crate::worker::node::Node;

/// A node's cached and running scripts.
#[derive(Default)]
pub struct Scripts {
    cache: Mutex<ScriptCache>,
    pub running: RunningScripts,
}

impl Scripts {
    /// Locks the cache and returns it. If `node` has recorded a SCRIPT FLUSH that has not been applied to the
    /// cache yet, the cache is emptied first.
    pub fn cache(&self, node: &Node) -> MutexGuard<'_, ScriptCache> {
        let mut cache = self.cache.lock();
        cache.apply_flush(node.store.flush_version(SCRIPTS_DB).hlc);
        cache
    }
}

/// A worker's parsed copy of all function libraries, sorted by name.
#[derive(Default)]
pub struct Libraries {
    /// The digest that the internal hash of library sources (`LIBRARIES_KEY`) had when this copy was parsed.
    /// A different digest means that the copy is stale.
    pub(super) digest: u64,
    pub all: Vec<Rc<LoadedLibrary>>,
}

impl Libraries {
    /// The library `name`, if it exists.
    pub fn get(&self, name: &str) -> Option<&Rc<LoadedLibrary>> {
        self.all.get(self.all.binary_search_by_key(&name, |library| &library.name).ok()?)
    }
}

/// A function library: its source code and the functions that it registers.
pub struct LoadedLibrary {
    pub name: String,
    pub source: ScriptSource,
    pub functions: Vec<FunctionInfo>,
}

impl LoadedLibrary {
    /// The size of the source, and of the names and descriptions of the functions.
    pub fn memory_bytes(&self) -> usize {
        self.source.text().len() + self.function_info_bytes()
    }

    pub fn function_info_bytes(&self) -> usize {
        let bytes = |function: &FunctionInfo| {
            size_of::<FunctionInfo>()
                + function.name.len()
                + function.description.as_ref().map_or(0, String::len)
        };
        self.functions.iter().map(bytes).sum()
    }
}

/// The maximum number of scripts that a worker runs at a time. Additional scripts wait until one ends.
const RUNNING_SCRIPTS_MAX: usize = 64;

/// The Lua interpreters of one worker.
pub struct Interpreters {
    pub(super) idle: RefCell<Vec<Interpreter>>,
    /// Limits the number of running scripts to [`RUNNING_SCRIPTS_MAX`].
    pub(super) permits: Semaphore,
    /// A script holds this lock while it yields to the event loop. Long-running scripts therefore take turns:
    /// each iteration of the event loop resumes only one of them, so that together they delay the worker's
    /// other clients no more than a single script does.
    pub(super) yield_lock: tokio::sync::Mutex<()>,
}

impl Default for Interpreters {
    fn default() -> Self {
        Interpreters {
            idle: RefCell::default(),
            permits: Semaphore::new(RUNNING_SCRIPTS_MAX),
            yield_lock: tokio::sync::Mutex::new(()),
        }
    }
}
