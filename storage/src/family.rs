//! The store's column families (RocksDB's term for separate key spaces).

/// A column family. The discriminant is its ID in RocksDB.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Family {
    /// The rows, sorted by row key.
    Rows = 0,
    /// The expiry index: one entry for each row that has an expiry, sorted by expiry time.
    Expiry = 1,
    /// Small metadata records, sorted by name.
    Meta = 2,
    /// Hints: the keys for which another node has missed writes, grouped by that node's ID.
    Hints = 3,
    /// The leaves of the Merkle trees, grouped by slot.
    Tree = 4,
    /// Dirty marks. Each slot is divided into fixed ranges called *segments*. A dirty mark records that a
    /// segment has rows that have not been hashed into the slot's Merkle tree yet.
    Dirty = 5,
    /// The transaction log: the intents and votes of unfinished transactions and compare-and-sets.
    Transactions = 6,
    /// The derived data of [paged collections](crate::paged).
    Pages = 7,
    /// The [change index](crate::change_index).
    ChangeIndex = 8,
}

impl Family {
    pub(crate) const ALL: [Family; 9] = [
        Family::Rows,
        Family::Expiry,
        Family::Meta,
        Family::Hints,
        Family::Tree,
        Family::Dirty,
        Family::Transactions,
        Family::Pages,
        Family::ChangeIndex,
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
            Family::Pages => "pages",
            Family::ChangeIndex => "change-index",
        }
    }
}
