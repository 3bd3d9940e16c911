//! Decoding errors.

use std::io;

/// Why decoding failed. After an error, the rest of the input cannot be decoded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error("the data is truncated")]
    Truncated,
    /// The input is corrupt. The string says what is wrong with it.
    #[error("the data is corrupt: {0}")]
    Malformed(&'static str),
    #[error("the data is corrupt: the checksum does not match")]
    Checksum,
    /// An unknown type code, written by a newer version of Redis or by another program.
    #[error(
        "unknown RDB type code {0}, whose length is unknown too; an import from the running server can skip it"
    )]
    UnknownType(u8),
    /// The input is not an RDB file.
    #[error("not a Redis RDB file")]
    NotRdb,
    /// A value needs more memory than the caller allows.
    #[error("a value needs more than {bytes_max} bytes of memory")]
    TooLarge { bytes_max: u64 },
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
    #[error("{0}")]
    Io(io::Error),
}

/// Describes a value that the decoder has skipped because Gyre does not support it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Unsupported(pub(crate) String);

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        if error.kind() == io::ErrorKind::UnexpectedEof { Error::Truncated } else { Error::Io(error) }
    }
}
