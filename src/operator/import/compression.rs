//! Recognizes compressed input by its magic number.

use std::io::{self, BufRead, Read};

use flate2::bufread::MultiGzDecoder;
use ruzstd::decoding::{FrameDecoder, StreamingDecoder};

/// Formats that are not decoded here, each with a command that decodes it.
const OTHER_FORMATS: [(&[u8], &str); 4] =
    [(b"BZh", "bzip2 -d"), (b"\xfd7zXZ", "xz -d"), (b"\x04\x22\x4d\x18", "lz4 -d"), (b"PK\x03\x04", "unzip")];

/// Decompresses `input` if it is in the gzip or Zstandard format.
pub(super) fn decompress(mut input: impl BufRead + 'static) -> io::Result<Box<dyn Read>> {
    match input.fill_buf()? {
        [0x1f, 0x8b, ..] => Ok(Box::new(Strict(MultiGzDecoder::new(input)))),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Ok(Box::new(Strict(ZstdFrames::open(input)?))),
        head => match OTHER_FORMATS.iter().find(|(magic, _)| head.starts_with(magic)) {
            Some((_, command)) => {
                Err(io::Error::other(format!("the file is compressed: run `{command}` on it first")))
            }
            None => Ok(Box::new(input)),
        },
    }
}

/// Keeps a truncated archive from passing for an append-only file whose last command is truncated.
struct Strict<R>(R);

impl<R: Read> Read for Strict<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| {
            io::Error::other(format!("the compressed data is corrupt or truncated: {error}"))
        })
    }
}

/// Decodes consecutive Zstandard frames, and verifies their checksums.
struct ZstdFrames<R: Read>(Option<StreamingDecoder<R, FrameDecoder>>);

impl<R: BufRead> ZstdFrames<R> {
    fn open(mut input: R) -> io::Result<ZstdFrames<R>> {
        let has_frame = !input.fill_buf()?.is_empty();
        has_frame.then(|| StreamingDecoder::new(input)).transpose().map(ZstdFrames).map_err(io::Error::other)
    }
}

impl<R: BufRead> Read for ZstdFrames<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let len = self.0.as_mut().map_or(Ok(0), |frame| frame.read(buffer))?;
            let Some((input, frame)) =
                self.0.take_if(|_| len == 0 && !buffer.is_empty()).map(StreamingDecoder::into_parts)
            else {
                return Ok(len);
            };
            if frame.get_checksum_from_data().is_some_and(|sum| frame.get_calculated_checksum() != Some(sum))
            {
                return Err(io::Error::other("wrong checksum"));
            }
            *self = ZstdFrames::open(input)?;
        }
    }
}
