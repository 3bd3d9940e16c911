//! A pipe whose buffer is a temporary file. Redis disconnects a replica that does not read, so the replication
//! stream must be received even while the importer is busy with the snapshot.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use parking_lot::{Condvar, Mutex};

struct Buffer {
    file: File,
    read_offset: u64,
    write_offset: u64,
    is_closed: bool,
}

type Shared = Arc<(Mutex<Buffer>, Condvar)>;

/// Dropping the writer ends the reader's input.
pub(super) struct SpoolWriter(Shared);
pub(super) struct SpoolReader(Shared);

pub(super) fn spool() -> io::Result<(SpoolWriter, SpoolReader)> {
    let buffer = Buffer { file: tempfile::tempfile()?, read_offset: 0, write_offset: 0, is_closed: false };
    let shared = Arc::new((Mutex::new(buffer), Condvar::new()));
    Ok((SpoolWriter(Arc::clone(&shared)), SpoolReader(shared)))
}

impl SpoolWriter {
    pub(super) fn write(&self, bytes: &[u8]) -> io::Result<()> {
        let buffer = &mut *self.0.0.lock();
        if buffer.read_offset == buffer.write_offset {
            (buffer.read_offset, buffer.write_offset) = (0, 0);
        }
        buffer.file.write_all_at(bytes, buffer.write_offset)?;
        buffer.write_offset += bytes.len() as u64;
        self.0.1.notify_one();
        Ok(())
    }
}

impl Drop for SpoolWriter {
    fn drop(&mut self) {
        self.0.0.lock().is_closed = true;
        self.0.1.notify_one();
    }
}

impl Read for SpoolReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let mut buffer = self.0.0.lock();
        self.0
            .1
            .wait_while(&mut buffer, |buffer| buffer.read_offset == buffer.write_offset && !buffer.is_closed);
        let len = usize::try_from(buffer.write_offset - buffer.read_offset)
            .map_or(out.len(), |len| len.min(out.len()));
        buffer.file.read_exact_at(out.split_at_mut(len).0, buffer.read_offset)?;
        buffer.read_offset += len as u64;
        Ok(len)
    }
}
