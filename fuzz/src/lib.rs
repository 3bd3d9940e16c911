//! Shared code of the fuzz targets: a database key that the targets modify and read, and the server modules
//! that parse client input.

mod key;

pub use key::{KEY, Key, NOW};

/// Selected server source files, under their original module paths. They are compiled into this crate,
/// because a dependency on the server crate would require building RocksDB.
#[path = "../../src/client"]
pub mod client {
    pub mod acl {
        pub const DEFAULT_USER_NAME: &[u8] = b"default";
    }

    pub mod commands {
        pub mod args;

        pub use gyre_commands::CommandError;
    }

    pub mod http {
        pub mod problem;
        pub mod request;

        type HttpResponse = hyper::Response<http_body_util::Full<bytes::Bytes>>;
    }
}

/// Some targets need several byte strings, such as a sequence of messages. They split one fuzzer input into
/// *parts* at this separator. Length prefixes would not work as well, because they become wrong when the
/// fuzzer inserts bytes.
const SEPARATOR: &[u8] = b"\n--\n";
const PARTS_MAX: usize = 16;

/// Splits a fuzzer input at each `SEPARATOR`. Yields at least one part, and at most `PARTS_MAX`.
pub fn parts(input: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut remaining_input = Some(input);
    let next_part = move || {
        let bytes = remaining_input?;
        let end = bytes.windows(SEPARATOR.len()).position(|window| window == SEPARATOR);
        remaining_input = end.map(|end| &bytes[end + SEPARATOR.len()..]);
        Some(&bytes[..end.unwrap_or(bytes.len())])
    };
    std::iter::from_fn(next_part).take(PARTS_MAX)
}

/// Splits a command line into its arguments.
pub fn split_args(line: &[u8]) -> Vec<&[u8]> {
    line.split(|byte| *byte == b' ').collect()
}
