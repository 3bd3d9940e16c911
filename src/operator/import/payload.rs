//! `DUMP` payloads that may not fit in memory.

use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::os::unix::fs::FileExt;

/// A `DUMP` payload. What is written to it goes to a temporary file without a name, so a crash leaves nothing behind.
/// It stays in memory if no such file can be created, as in a container without a directory for them.
#[derive(Debug, Default)]
pub(super) struct LargePayload {
    file: Option<File>,
    /// The payload, if there is no file.
    in_memory: Vec<u8>,
    bytes: u64,
}

impl From<Vec<u8>> for LargePayload {
    fn from(payload: Vec<u8>) -> LargePayload {
        LargePayload { file: None, bytes: payload.len() as u64, in_memory: payload }
    }
}

impl LargePayload {
    /// The size of the payload.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Reads the payload from its start.
    pub(super) fn reader(&self) -> impl Read {
        BufReader::new(FileReader { file: self.file.as_ref(), offset: 0 }).chain(&self.in_memory[..])
    }
}

impl Write for LargePayload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.bytes == 0 {
            self.file = tempfile::tempfile().ok();
        }
        match &mut self.file {
            Some(file) => file.write_all(bytes).map_err(|error| {
                io::Error::other(format!("cannot write a temporary file in TMPDIR: {error}"))
            })?,
            None => self.in_memory.extend_from_slice(bytes),
        }
        self.bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Reads a file without moving its cursor.
struct FileReader<'a> {
    file: Option<&'a File>,
    offset: u64,
}

impl Read for FileReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.map_or(Ok(0), |file| file.read_at(buffer, self.offset))?;
        self.offset += count as u64;
        Ok(count)
    }
}
