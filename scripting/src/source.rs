//! The source code of a script, and the SHA-1 by which clients identify it.

use std::fmt::{self, Display, Formatter};
use std::sync::Arc;

use sha1::{Digest as _, Sha1};

/// Maximum size of a script's text, in bytes. The limit keeps the 32-bit counters in Lua 5.1's lexer from
/// overflowing (CVE-2025-46819).
pub const TEXT_BYTES_MAX: usize = 16 << 20;

/// The SHA-1 of a script. Displayed as 40 lowercase hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Sha([u8; 20]);

impl Sha {
    /// The SHA-1 of `text`.
    pub fn of(text: &[u8]) -> Self {
        Self(Sha1::digest(text).into())
    }

    /// The SHA-1 of the concatenation of `slices`, or the first error among them.
    pub(crate) fn of_slices<'a, E>(slices: impl Iterator<Item = Result<&'a [u8], E>>) -> Result<Self, E> {
        let mut hasher = Sha1::new();
        for slice in slices {
            hasher.update(slice?);
        }
        Ok(Self(hasher.finalize().into()))
    }

    /// Parses 40 hexadecimal digits, in uppercase or lowercase.
    pub fn parse(digits: &[u8]) -> Option<Self> {
        let mut sha = [0; 20];
        if digits.len() != 40 {
            return None;
        }
        for (byte, pair) in sha.iter_mut().zip(digits.as_chunks::<2>().0) {
            let pair = str::from_utf8(pair)
                .ok()
                .filter(|pair| pair.bytes().all(|digit| digit.is_ascii_hexdigit()))?;
            *byte = u8::from_str_radix(pair, 16).ok()?;
        }
        Some(Self(sha))
    }
}

impl Display for Sha {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(formatter, "{byte:02x}"))
    }
}

/// The SHA-1 of `text` in hexadecimal, as `redis.sha1hex` and `SCRIPT LOAD` return it.
pub fn sha1hex(text: &[u8]) -> String {
    Sha::of(text).to_string()
}

/// The source code of a script or a library. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScriptSource {
    text: Arc<[u8]>,
    sha: Sha,
}

impl ScriptSource {
    /// Stores `text` and computes its SHA-1, which is the key of the script in the cache of compiled scripts.
    pub fn new(text: impl Into<Arc<[u8]>>) -> Self {
        let text = text.into();
        let sha = Sha::of(&text);
        Self { text, sha }
    }

    pub fn text(&self) -> &[u8] {
        &self.text
    }

    pub fn sha(&self) -> Sha {
        self.sha
    }
}

#[cfg(test)]
mod tests {
    use super::{Sha, sha1hex};

    #[test]
    fn digests_match_redis() {
        assert_eq!(sha1hex(b""), "da39a3ee5e6b4b0d3255bfef95601890afd80709");
        assert_eq!(sha1hex(b"Pizza & Mandolino"), "74822d82031af7493c20eefa13bd07ec4fada82f");
    }

    #[test]
    fn parsing_accepts_only_40_hex_digits_of_either_case() {
        let sha = Sha::of(b"x");
        assert_eq!(Sha::parse(sha.to_string().as_bytes()), Some(sha));
        assert_eq!(Sha::parse(sha.to_string().to_uppercase().as_bytes()), Some(sha));
        for invalid in [&b""[..], &[b'0'; 39], &[b'0'; 41], &[b'g'; 40], &[b'+'; 40], &[0xff; 40]] {
            assert_eq!(Sha::parse(invalid), None);
        }
    }
}
