//! The I/O of a spill file. An in-memory store, as in the simulation, uses a buffer instead of a file.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use parking_lot::Mutex;

#[derive(Debug)]
pub(super) enum Medium {
    Disk(File),
    Memory(Mutex<Vec<u8>>),
}

impl Default for Medium {
    fn default() -> Medium {
        Medium::Memory(Mutex::default())
    }
}

impl Medium {
    /// Creates a file without a name in `dir`.
    pub(super) fn create_in(dir: &Path) -> io::Result<Medium> {
        tempfile::tempfile_in(dir).map(Medium::Disk)
    }

    /// Closes a file on another thread, or on this one if no thread can be started.
    pub(super) fn close_in_background(self) {
        if let Medium::Disk(file) = self {
            let _ = std::thread::Builder::new().name("gyre-close".into()).spawn(move || drop(file));
        }
    }

    pub(super) fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        match self {
            Medium::Disk(file) => file.write_all_at(bytes, offset),
            Medium::Memory(memory) => io::Write::write_all(&mut cursor_at(&mut memory.lock(), offset), bytes),
        }
    }

    pub(super) fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        match self {
            Medium::Disk(file) => file.read_exact_at(buffer, offset),
            Medium::Memory(memory) => {
                io::Read::read_exact(&mut cursor_at(&mut memory.lock(), offset), buffer)
            }
        }
    }
}

fn cursor_at(bytes: &mut Vec<u8>, offset: u64) -> io::Cursor<&mut Vec<u8>> {
    let mut cursor = io::Cursor::new(bytes);
    cursor.set_position(offset);
    cursor
}
