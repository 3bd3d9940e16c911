//! The stored form of a sorted set score.

use gyre_storage::encode_score;

/// Encodes `score` as the stored value of a sorted set member.
pub(crate) fn encode(score: f64) -> [u8; 8] {
    encode_score(score).to_be_bytes()
}
