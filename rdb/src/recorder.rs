//! Builds a `DUMP` payload from the input that a decoder consumes.

use std::io::{self, Read, Write};

use crc::{Digest, Table};

use crate::payload::footer;
use crate::source::CHECKSUM;
use crate::value::Dialect;

/// See [`FileItem::LargeEntry`](crate::FileItem::LargeEntry).
pub const LARGE_PAYLOAD_BYTES_MIN: usize = 1 << 20;

/// A recorded payload.
pub(crate) enum Payload<W> {
    Small(Vec<u8>),
    Large(W),
}

/// A reader that can record its input. A large payload is passed to a new `W`, a piece at a time.
pub(crate) struct Recorder<R, W> {
    pub(crate) input: R,
    recording: Option<Recording<W>>,
}

struct Recording<W> {
    /// The bytes that follow those in `output`.
    buffer: Vec<u8>,
    output: Option<W>,
    /// The checksum of the bytes in `output`.
    checksum: Digest<'static, u64, Table<16>>,
}

impl<R, W: Write + Default> Recorder<R, W> {
    pub(crate) fn new(input: R) -> Recorder<R, W> {
        Recorder { input, recording: None }
    }

    /// Begins the payload of a value whose type code has just been read.
    pub(crate) fn start(&mut self, type_code: u8) {
        self.recording =
            Some(Recording { buffer: vec![type_code], output: None, checksum: CHECKSUM.digest() });
    }

    /// Ends the payload with the version and the checksum. With `is_large`, it counts as large whatever its size.
    pub(crate) fn finish(&mut self, dialect: Dialect, is_large: bool) -> io::Result<Payload<W>> {
        let Recording { mut buffer, output, mut checksum } =
            self.recording.take().expect("the recording has started");
        checksum.update(&buffer);
        buffer.extend(footer(checksum, dialect));
        let Some(mut output) = output.or_else(|| is_large.then(W::default)) else {
            return Ok(Payload::Small(buffer));
        };
        output.write_all(&buffer).map(|()| Payload::Large(output))
    }
}

impl<R: Read, W: Write + Default> Read for Recorder<R, W> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(bytes)?;
        if let Some(Recording { buffer, output, checksum }) = &mut self.recording {
            buffer.extend_from_slice(bytes.split_at(count).0);
            if buffer.len() >= LARGE_PAYLOAD_BYTES_MIN {
                checksum.update(buffer);
                output.get_or_insert_default().write_all(buffer)?;
                buffer.clear();
            }
        }
        Ok(count)
    }
}
