//! Versions and timestamps. Versions are totally ordered, and that order decides which row of a cell is
//! newest.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A hybrid logical clock value: 48 bits of Unix milliseconds, then 16 bits of counter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Hlc(#[serde(with = "postcard::fixint::le")] pub u64);

impl Hlc {
    /// The smallest clock value, below every assigned timestamp.
    pub const ZERO: Hlc = Hlc(0);

    /// The first clock value of millisecond `ms` (`ms` is capped at 2^48 - 1).
    pub const fn from_millis(ms: u64) -> Hlc {
        const MILLIS_MAX: u64 = (1 << 48) - 1;
        let clamped = if ms > MILLIS_MAX { MILLIS_MAX } else { ms };
        Hlc(clamped << 16)
    }

    /// The wall-clock part, in Unix milliseconds.
    pub const fn millis(self) -> u64 {
        self.0 >> 16
    }
}

/// When and where a row was written: a timestamp, and the ID of the node that coordinated the write. Versions
/// are ordered by timestamp first, and then by node ID.
///
/// Versions are compared the same way on every node, so every replica picks the same newest row.
/// Two rows of a cell that have the same version are identical.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Version {
    /// The coordinator's hybrid logical clock at the time of the write.
    pub hlc: Hlc,
    /// The coordinator's node ID; breaks ties between equal timestamps.
    #[serde(with = "postcard::fixint::le")]
    pub node: u64,
}

impl Version {
    /// Below every version that a node can assign. Represents "no row".
    pub const ZERO: Version = Version { hlc: Hlc::ZERO, node: 0 };
}

impl fmt::Debug for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}@{:016x}", self.hlc.millis(), self.hlc.0 & 0xffff, self.node)
    }
}

/// An absolute wall-clock time, in milliseconds since the Unix epoch. Expiry times are of this type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct UnixMillis(pub u64);
