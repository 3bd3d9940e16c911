//! Read-modify-writes (RMWs) that own their data, so that they can be kept after the buffer in which they
//! arrived is reused.

use gyre_storage::KeyRef;

use crate::rmw::Rmw;

/// A placeholder key for operations that have no key, such as scans.
pub(crate) const NO_KEY: KeyRef<'static> = KeyRef::at_position(0, b"", 0);

/// The number of bytes that are preallocated for an encoded RMW in addition to its value. This suffices for
/// the other fields of most RMWs.
const OTHER_FIELDS_BYTES: usize = 16;

/// An RMW that owns its data. Increments need no allocation.
#[derive(Debug)]
pub(crate) enum RmwBuf {
    /// An increment of a counter by this amount.
    Add(i64),
    /// An encoded write or deletion of siblings, which has a causal context.
    WithContext(Vec<u8>),
    /// Encoded commands on a collection, or a chain that starts with them.
    Collection(Vec<u8>),
    /// Any other encoded RMW.
    Other(Vec<u8>),
}

impl RmwBuf {
    pub(crate) fn of(rmw: &Rmw<'_>) -> RmwBuf {
        if let Rmw::Add { delta } = *rmw {
            return RmwBuf::Add(delta);
        }
        let mut encoded = Vec::with_capacity(OTHER_FIELDS_BYTES + rmw.payload_len());
        rmw.encode(&mut encoded);
        match rmw.chained().map_or(*rmw, |[first, _]| first) {
            Rmw::Collection { .. } => RmwBuf::Collection(encoded),
            _ if rmw.has_causal_context() => RmwBuf::WithContext(encoded),
            _ => RmwBuf::Other(encoded),
        }
    }

    pub(crate) fn as_rmw(&self) -> Rmw<'_> {
        match self {
            RmwBuf::Add(delta) => Rmw::Add { delta: *delta },
            RmwBuf::WithContext(encoded) | RmwBuf::Collection(encoded) | RmwBuf::Other(encoded) => {
                Rmw::decode(encoded).expect("the buffer holds a valid encoded RMW")
            }
        }
    }

    /// Whether the RMW may write a cell that only this node writes. The node computes the new row of such a
    /// cell from its local record. Counters, siblings and lists have such cells.
    pub(crate) fn may_write_own_cell(&self) -> bool {
        !matches!(self, RmwBuf::Other(_))
    }

    /// Whether the RMW's row is committed by compare-and-set, provided that the consistency level and the
    /// number of live replicas allow that.
    pub(crate) fn uses_cas(&self) -> bool {
        !matches!(self, RmwBuf::WithContext(_))
    }

    /// Whether another replica may retry the RMW if its primary becomes unresponsive. Increments are excluded
    /// because they must never count twice, and sibling writes because they use no compare-and-set.
    pub(crate) fn may_fail_over(&self) -> bool {
        matches!(self, RmwBuf::Collection(_) | RmwBuf::Other(_))
    }
}
