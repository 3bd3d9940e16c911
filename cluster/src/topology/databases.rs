//! The range of databases that a `FLUSHDB` or `FLUSHALL` applies to.

/// The databases `first..=last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DatabaseRange {
    /// The lowest database number.
    pub first: u8,
    /// The highest database number, at least `first`.
    pub last: u8,
}

impl DatabaseRange {
    /// The range that contains only database `db`.
    #[must_use]
    pub fn single(db: u8) -> DatabaseRange {
        DatabaseRange { first: db, last: db }
    }

    /// All databases of a server that has `database_count` databases, which must be between 1 and 256.
    #[must_use]
    pub fn all(database_count: usize) -> DatabaseRange {
        DatabaseRange { first: 0, last: u8::try_from(database_count.saturating_sub(1)).unwrap_or(u8::MAX) }
    }

    /// Whether the range includes database `db`.
    #[must_use]
    pub fn contains(self, db: u8) -> bool {
        (self.first..=self.last).contains(&db)
    }

    /// The database numbers, in ascending order.
    pub fn iter(self) -> impl Iterator<Item = u8> {
        self.first..=self.last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_includes_both_ends() {
        assert_eq!(DatabaseRange::single(3).iter().collect::<Vec<_>>(), [3]);
        assert_eq!(DatabaseRange::all(3).iter().collect::<Vec<_>>(), [0, 1, 2]);
        assert_eq!(DatabaseRange::all(256).iter().count(), 256);
        assert_eq!(DatabaseRange::all(1), DatabaseRange::single(0));
    }
}
