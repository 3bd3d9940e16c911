//! The `notify-keyspace-events` setting, which selects the keyspace notifications to publish.

use std::fmt;

/// Redis's flag letters in display order: the channel types `K` (keyspace) and `E` (keyevent), and the event
/// classes. A letter's index in this string is the number of its bit in [`NotificationFlags`].
const LETTERS: &str = "g$lshzxetdnKEmSTIV";
/// The alias `A` ("all") stands for this many letters at the start of [`LETTERS`].
const ALIAS_LETTER_COUNT: usize = 10;
/// The bit mask for the channel types `S`, `T`, `I` and `V`, whose messages name the changed fields of a hash.
const SUBKEY_BITS: u32 = 0b1111 << 14;
/// The bit mask for all channel types.
const CHANNEL_BITS: u32 = 0b11 << 11 | SUBKEY_BITS;
/// An event has no messages of the type `I` if their copies of the key would exceed this size.
const REPEATED_KEY_BYTES_MAX: usize = 16 << 20;

/// A set of event classes and of the channel types (keyspace, keyevent) on which they are published.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NotificationFlags(u32);

impl NotificationFlags {
    /// Parses Redis's flag letters, in any order.
    pub fn parse(text: &str) -> Option<NotificationFlags> {
        let bit = |letter| match letter {
            'A' => Some((1 << ALIAS_LETTER_COUNT) - 1),
            _ => LETTERS.find(letter).map(|index| 1 << index),
        };
        text.chars().try_fold(NotificationFlags(0), |NotificationFlags(bits), letter| {
            Some(NotificationFlags(bits | bit(letter)?))
        })
    }

    /// Whether the event class or channel type with this letter is enabled.
    pub fn contains(self, letter: char) -> bool {
        LETTERS.find(letter).is_some_and(|index| self.0 & 1 << index != 0)
    }

    /// Whether any channel type is enabled. This is called for every command, so it must be cheap.
    #[inline]
    pub fn is_enabled(self) -> bool {
        self.0 & CHANNEL_BITS != 0
    }

    /// Whether hash events are published with the names of their fields.
    pub fn has_subkey_events(self) -> bool {
        self.0 & SUBKEY_BITS != 0 && self.contains('h')
    }

    /// The channel and payload of each message that announces `event`, which has changed `fields` of a key.
    pub fn messages(self, (db, key): (u8, &[u8]), event: &str, fields: &[&[u8]]) -> Vec<(Vec<u8>, Vec<u8>)> {
        let (event, mut messages) = (event.as_bytes(), Vec::new());
        let mut add = |letter, prefix: &str, channel: &[&[u8]], payload: &[&[u8]]| {
            if self.contains(letter) {
                messages.push((
                    [format!("__{prefix}@{db}__:").into_bytes(), channel.concat()].concat(),
                    payload.concat(),
                ));
            }
        };
        add('K', "keyspace", &[key], &[event]);
        add('E', "keyevent", &[event], &[key]);
        if !fields.is_empty() {
            let with_length = |name: &[u8]| [format!("{}:", name.len()).as_bytes(), name].concat();
            let list = &Vec::from_iter(fields.iter().copied().map(with_length)).join(&b',');
            add('S', "subkeyspace", &[key], &[event, b"|", list]);
            add('T', "subkeyevent", &[event], &[&with_length(key), b"|", list]);
            // A line feed in the key would make the channel ambiguous. Each of these messages repeats the key.
            if !key.contains(&b'\n') && key.len() * fields.len() <= REPEATED_KEY_BYTES_MAX {
                fields.iter().for_each(|field| add('I', "subkeyspaceitem", &[key, b"\n", field], &[event]));
            }
            add('V', "subkeyspaceevent", &[event, b"|", key], &[list]);
        }
        messages
    }

    /// Whether any event is enabled that a command causes, unlike expiry (`x`) and eviction (`e`).
    pub fn has_command_events(self) -> bool {
        self.is_enabled() && "g$lshztdnm".chars().any(|class| self.contains(class))
    }
}

impl fmt::Display for NotificationFlags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let has_alias_classes = LETTERS.chars().take(ALIAS_LETTER_COUNT).all(|letter| self.contains(letter));
        let letters = LETTERS
            .chars()
            .skip(if has_alias_classes { ALIAS_LETTER_COUNT } else { 0 })
            .filter(|letter| self.contains(*letter));
        write!(f, "{}{}", if has_alias_classes { "A" } else { "" }, letters.collect::<String>())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subkey_events_name_the_changed_fields() {
        let messages = |key: &[u8]| {
            NotificationFlags::parse("STIVh").unwrap().messages((0, key), "hset", &[b"a", b"bb"])
        };
        let expected = [
            ("__subkeyspace@0__:key", "hset|1:a,2:bb"),
            ("__subkeyevent@0__:hset", "3:key|1:a,2:bb"),
            ("__subkeyspaceitem@0__:key\na", "hset"),
            ("__subkeyspaceitem@0__:key\nbb", "hset"),
            ("__subkeyspaceevent@0__:hset|key", "1:a,2:bb"),
        ];
        assert_eq!(messages(b"key"), expected.map(|(channel, payload)| (channel.into(), payload.into())));
        assert_eq!(messages(b"k\ney").len(), 3, "the channel of a field would be ambiguous");
    }

    #[test]
    fn flags_are_formatted_as_in_redis() {
        for (text, expected) in
            [("", ""), ("gKE", "gKE"), ("$lshzxeKE", "$lshzxeKE"), ("KmA", "AKm"), ("EnAg", "AnE")]
        {
            assert_eq!(NotificationFlags::parse(text).unwrap().to_string(), expected);
        }
        assert_eq!((NotificationFlags::parse("Kq"), NotificationFlags::parse("K E")), (None, None));
        let events = NotificationFlags::parse("El").unwrap();
        assert!(
            events.is_enabled() && events.contains('l') && !events.contains('K') && !events.contains('s')
        );
        assert!(!NotificationFlags::parse("An").unwrap().is_enabled(), "neither K nor E is set");
        assert!(NotificationFlags::parse("K").unwrap().is_enabled());
        assert!(
            events.has_command_events() && !NotificationFlags::parse("Exe").unwrap().has_command_events()
        );
    }
}
