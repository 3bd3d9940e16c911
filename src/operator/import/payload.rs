//! `DUMP` payloads that may not fit in memory.
//!
//! They are kept in temporary files without a name, so a crash leaves nothing behind. They stay in memory if no such
//! file can be created, as in a container without a directory for them.

use std::borrow::Cow;
use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use gyre_rdb::LARGE_PAYLOAD_BYTES_MIN;

/// The memory that the payloads of one [`PayloadBuffer`] may take.
const BUFFER_BYTES_MAX: usize = 8 << 20;

/// A `DUMP` payload. Writing to it appends, and moves it to a file once it [is large](Payload::is_large).
#[derive(Debug)]
pub enum Payload {
    Memory(Vec<u8>),
    File(Arc<File>, Range<u64>),
}

impl Default for Payload {
    fn default() -> Payload {
        Payload::Memory(Vec::new())
    }
}

impl Payload {
    /// The size of the payload.
    pub(super) fn bytes(&self) -> u64 {
        match self {
            Payload::Memory(bytes) => bytes.len() as u64,
            Payload::File(_, range) => range.end - range.start,
        }
    }

    /// Whether the payload should be processed in pieces.
    pub(super) fn is_large(&self) -> bool {
        self.bytes() >= LARGE_PAYLOAD_BYTES_MIN as u64
    }

    /// Reads the payload from its start.
    pub(super) fn reader(&self) -> Box<dyn Read + '_> {
        match self {
            Payload::Memory(bytes) => Box::new(&bytes[..]),
            Payload::File(file, range) => {
                Box::new(BufReader::new(FileReader { file, offset: range.start }.take(self.bytes())))
            }
        }
    }

    /// The whole payload.
    pub(super) fn load(&self) -> io::Result<Cow<'_, [u8]>> {
        if let Payload::Memory(bytes) = self {
            return Ok(bytes.into());
        }
        let mut bytes = Vec::with_capacity(usize::try_from(self.bytes()).map_err(io::Error::other)?);
        self.reader().read_to_end(&mut bytes)?;
        Ok(bytes.into())
    }

    /// The RDB type code of the value; `None` if the payload is empty.
    pub(super) fn type_code(&self) -> io::Result<Option<u8>> {
        let mut code = [0];
        Ok((self.reader().read(&mut code)? > 0).then_some(code[0]))
    }

    /// If this is a hash with expiring fields, passes each of their expiry times through `map`.
    pub(super) fn map_field_expiries(self, map: impl Fn(u64) -> u64) -> Result<Payload, gyre_rdb::Error> {
        if !self.type_code()?.is_some_and(gyre_rdb::is_expiring_hash) {
            return Ok(self);
        }
        let mut mapped = Payload::default();
        gyre_rdb::map_field_expiries(|| self.reader(), self.bytes(), map, &mut mapped)?;
        Ok(mapped)
    }
}

impl Write for Payload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Payload::Memory(buffer) => {
                let was_large = buffer.len() >= LARGE_PAYLOAD_BYTES_MIN;
                buffer.extend_from_slice(bytes);
                if !was_large
                    && buffer.len() >= LARGE_PAYLOAD_BYTES_MIN
                    && let Ok(file) = tempfile::tempfile()
                {
                    let buffer = std::mem::take(buffer);
                    *self = Payload::File(Arc::new(file), 0..0);
                    self.write_all(&buffer)?;
                }
            }
            Payload::File(file, range) => {
                file.write_all_at(bytes, range.end).map_err(|error| {
                    io::Error::other(format!("cannot write a temporary file in TMPDIR: {error}"))
                })?;
                range.end += bytes.len() as u64;
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Stores any number of payloads in bounded memory and at most one file.
#[derive(Debug, Default)]
pub(super) struct PayloadBuffer {
    memory_bytes: usize,
    file: Option<Arc<File>>,
    file_bytes: u64,
}

impl PayloadBuffer {
    /// Stores the next `bytes` bytes of `input`.
    pub(super) fn store(&mut self, input: &mut impl Read, bytes: u64) -> io::Result<Payload> {
        let small_bytes = usize::try_from(bytes).ok().filter(|bytes| *bytes < LARGE_PAYLOAD_BYTES_MIN);
        if let Some(bytes) = small_bytes.filter(|bytes| self.memory_bytes + bytes <= BUFFER_BYTES_MAX) {
            self.memory_bytes += bytes;
            let mut payload = vec![0; bytes];
            return input.read_exact(&mut payload).map(|()| Payload::Memory(payload));
        }
        self.file = self.file.take().or_else(|| tempfile::tempfile().ok().map(Arc::new));
        let range = self.file_bytes..self.file_bytes;
        let mut payload = self.file.clone().map_or_default(|file| Payload::File(file, range));
        if io::copy(&mut input.take(bytes), &mut payload)? < bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.file_bytes += bytes;
        Ok(payload)
    }
}

/// Reads a file without moving its cursor.
struct FileReader<'a> {
    file: &'a File,
    offset: u64,
}

impl Read for FileReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read_at(buffer, self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_keeps_what_exceeds_its_memory_in_a_file() {
        let (mut buffer, content) = (PayloadBuffer::default(), |number: u8| vec![number; 600_000]);
        let payloads =
            Vec::from_iter((0..40).map(|number| buffer.store(&mut &content(number)[..], 600_000).unwrap()));
        let in_memory = payloads.iter().filter(|payload| matches!(payload, Payload::Memory(_)));
        assert_eq!(in_memory.count(), BUFFER_BYTES_MAX / 600_000);
        assert!(payloads.iter().zip(0..).all(|(payload, number)| payload.load().unwrap() == content(number)));
        assert!(buffer.store(&mut &b"short"[..], u64::MAX).is_err());
    }
}
