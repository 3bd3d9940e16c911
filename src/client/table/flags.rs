//! Command flags, ACL categories and key flags, under the names that Redis uses.

/// Some of the words there are for one of these.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Words {
    /// A bit for each of those below.
    bits: u32,
    /// All there are, in the order in which `COMMAND` prints them.
    known: &'static [&'static str],
}

impl Words {
    /// Those that `text` has, separated by spaces. A row with an unknown word does not compile.
    #[expect(clippy::indexing_slicing, reason = "evaluated at compile time")]
    const fn of(text: &str, known: &'static [&'static str]) -> Words {
        let (mut rest, mut bits, mut index) = (text.as_bytes(), 0, 0);
        while !rest.is_empty() {
            assert!(index < known.len(), "unknown flag name");
            match rest.split_at_checked(known[index].len()) {
                Some((word, after @ ([] | [b' ', ..])))
                    if word.eq_ignore_ascii_case(known[index].as_bytes()) =>
                {
                    (rest, bits, index) = (after.trim_ascii_start(), bits | 1 << index, 0);
                }
                _ => index += 1,
            }
        }
        Words { bits, known }
    }

    #[inline]
    pub fn has(self, word: &str) -> bool {
        self.iter().any(|own| own == word)
    }

    pub fn iter(self) -> impl Iterator<Item = &'static str> {
        let mut bits = self.bits;
        std::iter::from_fn(move || {
            let word = self.known.get(bits.trailing_zeros() as usize)?;
            bits &= bits - 1;
            Some(*word)
        })
    }
}

/// What a command is.
pub(super) const fn flags(text: &'static str) -> Words {
    let known = &[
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
    Words::of(text, known)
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

/// ACL categories of a command.
pub(super) const fn categories(text: &'static str) -> Words {
    Words::of(text, CATEGORIES)
}

/// What a command does to the keys of one [`super::KeySpec`]: reads (`RO`), changes (`RW`), overwrites (`OW`) or removes
/// (`RM`) them; and what becomes of the data.
pub(super) const fn key_flags(text: &'static str) -> Words {
    let known = &[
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
    Words::of(text, known)
}
