//! Command flags, ACL categories and key flags, with the names and in the order that `COMMAND` reports.

/// Defines a set of bit flags that converts to and from Redis's names.
macro_rules! named_flags {
    ($(#[$doc:meta])* $set:ident { $($flag:ident = $bit:literal,)* }) => {
        bitflags::bitflags! {
            $(#[$doc])*
            #[derive(Clone, Copy, Debug, PartialEq, Eq)]
            pub struct $set: u32 { $(const $flag = 1 << $bit;)* }
        }

        impl $set {
            /// Parses space-separated names. Specs are constants, so an unknown name is a compile error.
            pub(crate) const fn parse(text: &str) -> Self {
                Self::from_bits_retain(parse_bits(text, &[$((stringify!($flag), $bit)),*]))
            }

            /// Redis's names of the flags in this set.
            pub fn names(self) -> impl Iterator<Item = String> {
                self.iter_names().map(|(name, _)| redis_name(name))
            }
        }
    };
}

named_flags! {
    /// Redis's command flags.
    Flags {
        WRITE = 0, READONLY = 1, DENYOOM = 2, ADMIN = 3, PUBSUB = 4, NOSCRIPT = 5, BLOCKING = 6, LOADING = 7,
        STALE = 8, SKIP_MONITOR = 9, SKIP_SLOWLOG = 10, ASKING = 11, FAST = 12, NO_AUTH = 13,
        NO_MANDATORY_KEYS = 14, NO_ASYNC_LOADING = 15, NO_MULTI = 16, MOVABLEKEYS = 17, ALLOW_BUSY = 18,
    }
}

named_flags! {
    /// ACL categories.
    Categories {
        KEYSPACE = 0, READ = 1, WRITE = 2, SET = 3, SORTEDSET = 4, LIST = 5, HASH = 6, STRING = 7, BITMAP = 8,
        HYPERLOGLOG = 9, GEO = 10, STREAM = 11, PUBSUB = 12, ADMIN = 13, FAST = 14, SLOW = 15, BLOCKING = 16,
        DANGEROUS = 17, CONNECTION = 18, TRANSACTION = 19, SCRIPTING = 20,
        JSON = 21,
        BLOOM = 22,
    }
}

named_flags! {
    /// The flags of Redis's key specifications. The first four say whether a command reads (`RO`), modifies
    /// (`RW`), overwrites (`OW`) or removes (`RM`) a key. The next four say what it does with the data. The
    /// last three describe the key spec.
    KeyFlags {
        RO = 0, RW = 1, OW = 2, RM = 3, ACCESS = 4, UPDATE = 5, INSERT = 6, DELETE = 7, NOT_KEY = 8,
        INCOMPLETE = 9, VARIABLE_FLAGS = 10,
    }
}

/// Redis writes names in lowercase, except for the two-letter key flags.
fn redis_name(name: &str) -> String {
    if name.len() == 2 { name.to_owned() } else { name.to_ascii_lowercase() }
}

/// Converts the space-separated flag names in `text` to a bit mask. `names` gives the bit index of each flag.
#[expect(clippy::indexing_slicing, reason = "evaluated at compile time")]
const fn parse_bits(text: &str, names: &[(&str, u32)]) -> u32 {
    let (mut unparsed, mut bits, mut index) = (text.as_bytes(), 0, 0);
    while !unparsed.is_empty() {
        assert!(index < names.len(), "unknown flag name");
        match unparsed.split_at_checked(names[index].0.len()) {
            Some((name, after_name @ ([] | [b' ', ..])))
                if name.eq_ignore_ascii_case(names[index].0.as_bytes()) =>
            {
                (unparsed, bits, index) = (after_name.trim_ascii_start(), bits | 1 << names[index].1, 0);
            }
            _ => index += 1,
        }
    }
    bits
}
