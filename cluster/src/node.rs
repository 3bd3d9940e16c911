//! The identifier of a node, and its text form.

use std::fmt;
use std::str::FromStr;

use gyre_storage::key::murmur3_128;
use serde::{Deserialize, Deserializer, Serialize};

/// Number of hex digits in a displayed [`NodeId`]. Redis Cluster clients expect 40.
const DISPLAYED_DIGITS: usize = 40;
/// Number of digits at the start of a displayed [`NodeId`] that represent the ID itself. The remaining digits
/// are a checksum.
const ID_DIGITS: usize = 16;

/// A node's identifier: random, chosen once per data directory, never zero, and never reused.
///
/// It is displayed as the 40 hex digits that Redis Cluster clients expect. The first 16 are the ID. The other
/// 24 are a checksum that detects a mistyped ID: the top 96 bits of the ID's 128-bit MurmurHash3
/// ([`murmur3_128`]).
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct NodeId(#[serde(with = "postcard::fixint::le")] pub u64);

impl NodeId {
    /// Returns `raw` as a node ID, or `None` if it is zero. Zero is reserved: in the node field of a version,
    /// it means "no node".
    pub const fn new(raw: u64) -> Option<NodeId> {
        if raw == 0 { None } else { Some(NodeId(raw)) }
    }

    /// An ID from 64 random bits. Zero is mapped to one.
    pub const fn from_random(bits: u64) -> NodeId {
        NodeId(if bits == 0 { 1 } else { bits })
    }

    /// The 24-digit checksum that follows the ID in its displayed form.
    fn checksum(self) -> u128 {
        murmur3_128(&self.0.to_be_bytes()) >> 32
    }
}

impl<'de> Deserialize<'de> for NodeId {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<NodeId, D::Error> {
        crate::codec::check(NodeId(postcard::fixint::le::deserialize(input)?), |id| id.0 != 0)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:024x}", self.0, self.checksum())
    }
}

impl fmt::Debug for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The error for a string that is not a valid node ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a node ID must be 16 hex digits, not all zero, or the 40-digit form that a node displays")]
pub struct InvalidNodeId;

impl FromStr for NodeId {
    type Err = InvalidNodeId;

    /// Parses the 16-digit ID, or the 40-digit [`Display`](fmt::Display) form, whose checksum must match.
    fn from_str(text: &str) -> Result<NodeId, InvalidNodeId> {
        let is_hex = text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_hex || (text.len() != ID_DIGITS && text.len() != DISPLAYED_DIGITS) {
            return Err(InvalidNodeId);
        }
        let (id, checksum) = text.split_at_checked(ID_DIGITS).ok_or(InvalidNodeId)?;
        let raw = u64::from_str_radix(id, 16).map_err(|_| InvalidNodeId)?;
        let id = NodeId::new(raw).ok_or(InvalidNodeId)?;
        let is_valid = checksum.is_empty() || u128::from_str_radix(checksum, 16) == Ok(id.checksum());
        if is_valid { Ok(id) } else { Err(InvalidNodeId) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn every_id_parses_from_its_short_and_long_form(raw in 1u64..) {
            let id = NodeId(raw);
            let displayed = id.to_string();
            prop_assert_eq!(displayed.len(), DISPLAYED_DIGITS);
            prop_assert_eq!(displayed.parse::<NodeId>(), Ok(id));
            prop_assert_eq!(displayed[..ID_DIGITS].parse::<NodeId>(), Ok(id));
            prop_assert_eq!(displayed.to_uppercase().parse::<NodeId>(), Ok(id));
        }

        #[test]
        fn parsing_arbitrary_text_never_panics_and_never_yields_zero(text in ".{0,45}") {
            if let Ok(id) = text.parse::<NodeId>() {
                prop_assert!(id.0 != 0);
            }
        }
    }

    #[test]
    fn a_mistyped_id_is_rejected() {
        let displayed = NodeId(0xfeed).to_string();
        let mut mistyped = displayed.clone().into_bytes();
        mistyped[3] = b'7';
        assert_eq!(String::from_utf8(mistyped).unwrap().parse::<NodeId>(), Err(InvalidNodeId));
        for text in ["", "1", "+00000000000000f", "0000000000000000", "000000000000000g", &displayed[..39]] {
            assert_eq!(text.parse::<NodeId>(), Err(InvalidNodeId), "{text}");
        }
    }

    #[test]
    fn zero_is_never_an_id() {
        assert_eq!(NodeId::new(0), None);
        assert_eq!(NodeId::from_random(0), NodeId(1));
        assert_eq!(NodeId::from_random(9), NodeId(9));
    }
}
