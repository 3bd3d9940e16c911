//! What the targets share: a key to do things to, and those files of the server that read bytes of clients.

mod key;

pub use key::{KEY, Key, NOW};

/// The server's own files, under the names they have there: all of it would need RocksDB.
#[path = "../../src/client"]
pub mod client {
    pub mod acl {
        pub const DEFAULT: &[u8] = b"default";
    }

    pub mod commands {
        mod error;
        pub mod options;
        pub mod words;

        pub use error::CommandError;
    }

    pub mod http {
        pub mod problem;
        pub mod question;

        type Answer = hyper::Response<http_body_util::Full<bytes::Bytes>>;
    }
}

/// Stands between the parts of an input. Unlike a length it stays right when the fuzzer inserts bytes.
const BETWEEN: &[u8] = b"\n--\n";
const PARTS_MAX: usize = 16;

/// The parts of an input: one at least.
pub fn parts(input: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = Some(input);
    let next = move || {
        let bytes = rest?;
        let end = bytes.windows(BETWEEN.len()).position(|window| window == BETWEEN);
        rest = end.map(|end| &bytes[end + BETWEEN.len()..]);
        Some(&bytes[..end.unwrap_or(bytes.len())])
    };
    std::iter::from_fn(next).take(PARTS_MAX)
}

/// The words of a command.
pub fn words(line: &[u8]) -> Vec<&[u8]> {
    line.split(|byte| *byte == b' ').collect()
}
