//! Owned read-modify-writes (RMWs), which outlive the receive buffer.

use gyre_storage::KeyRef;

use crate::modify::Modify;

/// The placeholder key of operations that have none.
pub(crate) const NO_KEY: KeyRef<'static> = KeyRef::at(0, b"", 0);

/// The encoded size of most RMWs, excluding their value.
const FIELDS_BYTES: usize = 16;

/// An owned RMW. Increments need no allocation.
#[derive(Debug)]
pub(crate) enum ModifyBuf {
    Add(i64),
    InContext(Vec<u8>),
    Run(Vec<u8>),
    Other(Vec<u8>),
}

impl ModifyBuf {
    pub(crate) fn of(modify: &Modify<'_>) -> ModifyBuf {
        if let Modify::Add { delta } = *modify {
            return ModifyBuf::Add(delta);
        }
        let mut encoded = Vec::with_capacity(FIELDS_BYTES + modify.value_len());
        modify.encode(&mut encoded);
        match modify {
            Modify::Run { .. } => ModifyBuf::Run(encoded),
            _ if modify.has_context() => ModifyBuf::InContext(encoded),
            _ => ModifyBuf::Other(encoded),
        }
    }

    pub(crate) fn modify(&self) -> Modify<'_> {
        match self {
            ModifyBuf::Add(delta) => Modify::Add { delta: *delta },
            ModifyBuf::InContext(encoded) | ModifyBuf::Run(encoded) | ModifyBuf::Other(encoded) => {
                Modify::decode(encoded).expect("the buffer holds a valid encoded RMW")
            }
        }
    }

    /// Whether the RMW may write a single-writer cell, which this node computes from its local record. Lists
    /// also have such cells.
    pub(crate) fn writes_own_cell(&self) -> bool {
        !matches!(self, ModifyBuf::Other(_))
    }

    /// Whether the row is committed by compare-and-set.
    pub(crate) fn is_proposed(&self) -> bool {
        !matches!(self, ModifyBuf::InContext(_))
    }

    /// Whether another replica may retry the RMW if its primary becomes unresponsive. An increment must never
    /// count twice.
    pub(crate) fn may_fail_over(&self) -> bool {
        matches!(self, ModifyBuf::Run(_) | ModifyBuf::Other(_))
    }
}
