//! Causal contexts, which record the writes to a key that a client has seen. VC.GET returns a context as an
//! opaque string, called a *token* here (unrelated to the tokens of the ring), and the client passes the
//! token to VC.SET or VC.DEL.
//!
//! ```text
//! token     base64url (RFC 4648, no padding) of
//!           format u8 = 1 | key tag u32 | checksum u64 | context
//! context   base (hlc u64, node u64) | version vector (see storage/src/siblings/wire.rs)
//! ```
//! Integers are little-endian. The base is the version of the register that the siblings build on. The key
//! tag is a hash of the key and its database. The checksum is a hash of the cluster ID and of all other
//! fields of the token. A token that is truncated, corrupt or from another cluster therefore fails the
//! checksum test. A token for another key passes that test but has the wrong key tag, so it is rejected with
//! a different error. The checksum is not a signature: a client that knows the cluster ID can forge a valid
//! token. That gains the client nothing, because a forged token can only remove siblings, and the client
//! could just as well delete the key.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use gyre_storage::key::murmur3_128;
use gyre_storage::siblings::VersionVector;
use gyre_storage::wire::{Reader, put_version};
use gyre_storage::{KeyRef, Record, Version};

const FORMAT: u8 = 1;
/// The size of a token's header, which consists of the format byte, the key tag and the checksum.
const HEADER_BYTES: usize = 13;
/// Maximum length of a token. It is enough for a version vector with the maximum number of actors.
pub const TOKEN_BYTES_MAX: usize = 24 * 1024;

/// The writes to a key that a client has seen.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CausalContext {
    /// The version of the register row on which the siblings that the client has seen are based.
    pub base: Version,
    /// The writes that the client has seen.
    pub seen_writes: VersionVector,
}

/// The reason why a context is rejected. Displays as the error reply that the client receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadContext {
    /// No node of this cluster has issued the token.
    #[error("BADCONTEXT the context is corrupt, truncated or forged, or belongs to another cluster")]
    Corrupt,
    /// The token was issued for another key, or for the same key in another database.
    #[error("BADCONTEXT the context belongs to another key or database")]
    WrongKey,
    /// This node does not know the token's format.
    #[error("BADCONTEXT the context has an unknown format, probably from a newer version")]
    UnknownFormat,
}

impl CausalContext {
    /// The context of a client that has seen `record`.
    pub fn of(record: &Record) -> CausalContext {
        let state = record.sibling_state();
        CausalContext { base: state.base, seen_writes: state.causal_context() }
    }

    /// Whether this is the context of a client that has seen no writes.
    pub fn is_empty(&self) -> bool {
        *self == CausalContext::default()
    }

    /// Appends the encoded context to `out`. Unlike a token, this encoding has no header, so it is not tied
    /// to a key or a cluster.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_version(out, self.base);
        self.seen_writes.encode(out);
    }

    /// Decodes the output of [`CausalContext::encode`]. Trailing bytes are an error. Empty input decodes to
    /// the empty context.
    pub fn decode(bytes: &[u8]) -> Result<CausalContext, BadContext> {
        if bytes.is_empty() {
            return Ok(CausalContext::default());
        }
        let mut reader = Reader::new(bytes);
        let base = reader.version().map_err(|_| BadContext::Corrupt)?;
        match VersionVector::decode(reader.take_remaining()) {
            Ok((seen_writes, [])) => Ok(CausalContext { base, seen_writes }),
            _ => Err(BadContext::Corrupt),
        }
    }

    /// Encodes the context as a token for `key` in the cluster with ID `cluster_id`. The empty context has an
    /// empty token.
    pub fn token(&self, cluster_id: u128, key: KeyRef<'_>) -> String {
        if self.is_empty() {
            return String::new();
        }
        let mut context = Vec::new();
        self.encode(&mut context);
        let tag = key_tag(key);
        let checksum = checksum(cluster_id, tag, &context);
        let bytes = [&[FORMAT][..], &tag.to_le_bytes(), &checksum.to_le_bytes(), &context].concat();
        BASE64_URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Decodes a token, and checks that this cluster issued it for `key`.
    pub fn from_token(token: &[u8], cluster_id: u128, key: KeyRef<'_>) -> Result<CausalContext, BadContext> {
        if token.is_empty() {
            return Ok(CausalContext::default());
        }
        if token.len() > TOKEN_BYTES_MAX {
            return Err(BadContext::Corrupt);
        }
        // The base64 decoder rejects padding and nonzero trailing bits, so each context has exactly one
        // token.
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(token).map_err(|_| BadContext::Corrupt)?;
        let (header, context) = bytes.split_first_chunk::<HEADER_BYTES>().ok_or(BadContext::Corrupt)?;
        let [format, a, b, c, d, checksum_bytes @ ..] = *header;
        if format != FORMAT {
            return Err(BadContext::UnknownFormat);
        }
        let tag = u32::from_le_bytes([a, b, c, d]);
        if u64::from_le_bytes(checksum_bytes) != checksum(cluster_id, tag, context) {
            return Err(BadContext::Corrupt);
        }
        if tag != key_tag(key) {
            return Err(BadContext::WrongKey);
        }
        // An empty context is always issued as the empty token, so any other encoding of it is corrupt.
        CausalContext::decode(context).and_then(|context| match context.is_empty() {
            true => Err(BadContext::Corrupt),
            false => Ok(context),
        })
    }
}

/// A hash of the key's name and database.
#[expect(clippy::cast_possible_truncation, reason = "truncating a hash is intended")]
fn key_tag(key: KeyRef<'_>) -> u32 {
    murmur3_128(&[&[key.db], key.key].concat()) as u32
}

/// A hash of the cluster ID and of all fields of a token other than the checksum itself.
#[expect(clippy::cast_possible_truncation, reason = "truncating a hash is intended")]
fn checksum(cluster_id: u128, tag: u32, context: &[u8]) -> u64 {
    murmur3_128(&[&cluster_id.to_le_bytes(), &tag.to_le_bytes()[..], &[FORMAT], context].concat()) as u64
}

#[cfg(test)]
mod tests {
    use gyre_storage::Hlc;
    use gyre_storage::siblings::Dot;
    use proptest::prelude::*;

    use super::*;

    const CLUSTER: u128 = 0x1234_5678;

    fn context(actors: u64) -> CausalContext {
        let mut seen_writes = VersionVector::default();
        (1..=actors).for_each(|actor| seen_writes.observe(Dot { timestamp: 1_000 + actor, actor }));
        CausalContext { base: Version { hlc: Hlc(7), node: 3 }, seen_writes }
    }

    #[test]
    fn a_token_is_accepted_for_its_key_only() {
        let key = KeyRef::new(0, b"cart");
        let token = context(2).token(CLUSTER, key);
        let read = |cluster_id, key| CausalContext::from_token(token.as_bytes(), cluster_id, key);
        assert_eq!(read(CLUSTER, key), Ok(context(2)));
        assert_eq!(read(CLUSTER, KeyRef::new(0, b"cart2")), Err(BadContext::WrongKey));
        assert_eq!(read(CLUSTER, KeyRef::new(1, b"cart")), Err(BadContext::WrongKey));
        assert_eq!(read(CLUSTER + 1, key), Err(BadContext::Corrupt));
        assert!(token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)), "{token}");
    }

    #[test]
    fn the_empty_context_is_encoded_as_the_empty_token() {
        let key = KeyRef::new(0, b"cart");
        assert_eq!(CausalContext::default().token(CLUSTER, key), "");
        assert_eq!(CausalContext::from_token(b"", CLUSTER, key), Ok(CausalContext::default()));
        assert!(CausalContext::of(&Record::ABSENT).is_empty());
    }

    #[test]
    fn the_token_of_the_largest_context_is_within_the_length_limit() {
        let key = KeyRef::new(0, b"cart");
        let largest = context(gyre_storage::siblings::ACTORS_MAX as u64);
        let token = largest.token(CLUSTER, key);
        assert!(token.len() <= TOKEN_BYTES_MAX);
        assert_eq!(CausalContext::from_token(token.as_bytes(), CLUSTER, key), Ok(largest));
        let oversized_token = vec![b'A'; TOKEN_BYTES_MAX + 1];
        assert_eq!(CausalContext::from_token(&oversized_token, CLUSTER, key), Err(BadContext::Corrupt));
    }

    #[test]
    fn a_newer_format_is_reported_as_unknown() {
        let key = KeyRef::new(0, b"cart");
        let mut bytes = BASE64_URL_SAFE_NO_PAD.decode(context(1).token(CLUSTER, key).as_bytes()).unwrap();
        bytes[0] = 2;
        let token = BASE64_URL_SAFE_NO_PAD.encode(&bytes);
        let read = CausalContext::from_token(token.as_bytes(), CLUSTER, key);
        assert_eq!(read, Err(BadContext::UnknownFormat));
    }

    proptest! {
        #[test]
        fn a_modified_or_truncated_token_is_rejected(actors in 1..4u64, position in any::<prop::sample::Index>(), byte in any::<u8>()) {
            let key = KeyRef::new(0, b"cart");
            let token = context(actors).token(CLUSTER, key).into_bytes();
            let position = position.index(token.len());
            let mut modified_token = token.clone();
            modified_token[position] = byte;
            let read = CausalContext::from_token(&modified_token, CLUSTER, key);
            prop_assert_eq!(read.is_ok(), modified_token == token);
            prop_assert!(position == 0 || CausalContext::from_token(&token[..position], CLUSTER, key).is_err());
        }

        #[test]
        fn arbitrary_bytes_are_rejected_without_panicking(bytes in prop::collection::vec(any::<u8>(), 1..80)) {
            let key = KeyRef::new(0, b"cart");
            prop_assert!(CausalContext::from_token(&bytes, CLUSTER, key).is_err());
            let text = BASE64_URL_SAFE_NO_PAD.encode(&bytes);
            prop_assert!(CausalContext::from_token(text.as_bytes(), CLUSTER, key).is_err());
            if let Ok(context) = CausalContext::decode(&bytes) {
                let mut encoded = Vec::new();
                context.encode(&mut encoded);
                prop_assert_eq!(encoded, bytes);
            }
        }
    }
}
