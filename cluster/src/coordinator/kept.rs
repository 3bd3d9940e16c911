//! Read-modify-writes that outlive the buffer they arrived in.

use gyre_storage::KeyRef;

use crate::modify::Modify;

/// Of operations without a key.
pub(crate) const NO_KEY: KeyRef<'static> = KeyRef::at(0, b"", 0);

/// What most read-modify-writes need beside their value.
const FIELDS_BYTES: usize = 16;

/// A read-modify-write that outlives the buffer it came in. Increments need no allocation.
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
                Modify::decode(encoded).expect("a read-modify-write reads back what it wrote")
            }
        }
    }

    /// Whether it may write a cell that only this node writes, from what this node holds: also a list has such cells.
    pub(crate) fn writes_own_cell(&self) -> bool {
        !matches!(self, ModifyBuf::Other(_))
    }

    /// Whether its row is stored only where what it was made from is held.
    pub(crate) fn is_proposed(&self) -> bool {
        !matches!(self, ModifyBuf::InContext(_))
    }

    /// Whether another replica may repeat it when its primary has fallen silent. An increment must never count twice.
    pub(crate) fn may_fail_over(&self) -> bool {
        matches!(self, ModifyBuf::Run(_) | ModifyBuf::Other(_))
    }
}
