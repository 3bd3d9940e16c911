//! The store's column families (RocksDB's term for separate key spaces).

/// A column family. The discriminant is its ID in RocksDB.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Family {
    /// Rows, by row key.
    Rows = 0,
    /// One entry for each row with an expiry, by time.
    Expiry = 1,
    /// Small metadata records, by name.
    Meta = 2,
    /// Hints: the keys for which another node missed writes, by target node.
    Hints = 3,
    /// The leaves of Merkle trees, by slot.
    Tree = 4,
    /// Dirty marks: the segments of the ring (fixed subranges of a slot) with rows that have not been hashed
    /// into the slot's Merkle tree yet.
    Dirty = 5,
    /// The transaction log: intents and records of transactions that are not finished, by transaction ID.
    Transactions = 6,
}

impl Family {
    pub(crate) const ALL: [Family; 7] = [
        Family::Rows,
        Family::Expiry,
        Family::Meta,
        Family::Hints,
        Family::Tree,
        Family::Dirty,
        Family::Transactions,
    ];

    /// The column family's name.
    #[cfg(feature = "rocksdb")]
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Family::Rows => "default",
            Family::Expiry => "expiry",
            Family::Meta => "meta",
            Family::Hints => "hints",
            Family::Tree => "tree",
            Family::Dirty => "dirty",
            Family::Transactions => "transactions",
        }
    }
}
