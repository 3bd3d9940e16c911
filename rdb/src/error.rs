//! What may be wrong with bytes.

use std::io;

/// Why bytes are not taken. What follows them cannot be read either.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error("it ends too early")]
    Truncated,
    /// It says what is wrong.
    #[error("it is damaged: {0}")]
    Malformed(&'static str),
    #[error("it is damaged: the checksum does not match")]
    Checksum,
    /// Written by something newer, or by something else.
    #[error("it has a part of type {0}, which is not known here")]
    UnknownType(u8),
    /// It is no such file at all.
    #[error("it is no dump file of Redis")]
    NoDump,
    /// A value needs more memory than the caller allows.
    #[error("a value needs more than {bytes_max} bytes of memory")]
    TooLarge { bytes_max: u64 },
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
    #[error("{0}")]
    Io(io::Error),
}

/// What a value is that has no counterpart here. It was passed over.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Unsupported(pub(crate) String);

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Error {
        if error.kind() == io::ErrorKind::UnexpectedEof { Error::Truncated } else { Error::Io(error) }
    }
}
