//! Command flags, ACL categories and key flags, under the names that Redis uses.

/// A set of command flags, ACL categories or key flags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlagSet {
    /// Bit `i` is set if the set contains the flag `names[i]`.
    bits: u32,
    /// All possible flags, in the order in which `COMMAND` prints them.
    names: &'static [&'static str],
}

impl FlagSet {
    /// Parses the space-separated flags in `text`. Panics if a flag is not in `names`. The command table is
    /// evaluated at compile time, so an unknown flag there is a compile error.
    #[expect(clippy::indexing_slicing, reason = "evaluated at compile time")]
    const fn parse(text: &str, names: &'static [&'static str]) -> FlagSet {
        let (mut unparsed, mut bits, mut index) = (text.as_bytes(), 0, 0);
        while !unparsed.is_empty() {
            assert!(index < names.len(), "unknown flag name");
            match unparsed.split_at_checked(names[index].len()) {
                Some((name, after_name @ ([] | [b' ', ..])))
                    if name.eq_ignore_ascii_case(names[index].as_bytes()) =>
                {
                    (unparsed, bits, index) = (after_name.trim_ascii_start(), bits | 1 << index, 0);
                }
                _ => index += 1,
            }
        }
        FlagSet { bits, names }
    }

    #[inline]
    pub fn contains(self, name: &str) -> bool {
        self.iter().any(|flag| flag == name)
    }

    pub fn iter(self) -> impl Iterator<Item = &'static str> {
        let mut bits = self.bits;
        std::iter::from_fn(move || {
            let name = self.names.get(bits.trailing_zeros() as usize)?;
            bits &= bits - 1;
            Some(*name)
        })
    }
}

/// Parses the flags of a command.
pub(super) const fn flags(text: &'static str) -> FlagSet {
    let names = &[
        "write",
        "readonly",
        "denyoom",
        "admin",
        "pubsub",
        "noscript",
        "blocking",
        "loading",
        "stale",
        "skip_monitor",
        "skip_slowlog",
        "asking",
        "fast",
        "no_auth",
        "no_mandatory_keys",
        "no_async_loading",
        "no_multi",
        "movablekeys",
        "allow_busy",
    ];
    FlagSet::parse(text, names)
}

/// All ACL categories.
pub(super) const CATEGORIES: &[&str] = &[
    "keyspace",
    "read",
    "write",
    "set",
    "sortedset",
    "list",
    "hash",
    "string",
    "bitmap",
    "hyperloglog",
    "geo",
    "stream",
    "pubsub",
    "admin",
    "fast",
    "slow",
    "blocking",
    "dangerous",
    "connection",
    "transaction",
    "scripting",
];

/// Parses the ACL categories of a command.
pub(super) const fn categories(text: &'static str) -> FlagSet {
    FlagSet::parse(text, CATEGORIES)
}

/// Parses the flags of a [`super::KeySpec`]. Of the flags listed below, the first four say whether the
/// command reads (`RO`), modifies (`RW`), overwrites (`OW`) or removes (`RM`) the keys. The next four say
/// what the command does with the data in those keys. The last three describe the key spec itself.
pub(super) const fn key_flags(text: &'static str) -> FlagSet {
    let names = &[
        "RO",
        "RW",
        "OW",
        "RM",
        "access",
        "update",
        "insert",
        "delete",
        "not_key",
        "incomplete",
        "variable_flags",
    ];
    FlagSet::parse(text, names)
}
