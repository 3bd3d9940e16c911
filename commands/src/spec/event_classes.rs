//! The `notify-keyspace-events` setting, which selects the keyspace notifications to publish.

use std::fmt;

/// Redis's flag letters in display order: the channel types `K` (keyspace) and `E` (keyevent), and the event
/// classes. A letter's index in this string is the number of its bit in [`NotificationFlags`].
const LETTERS: &str = "g$lshzxetdnKEm";
/// The alias `A` ("all") stands for this many letters at the start of [`LETTERS`].
const ALIAS_LETTER_COUNT: usize = 10;
/// The bit mask for the channel types `K` and `E`.
const CHANNEL_BITS: u16 = 0b11 << 11;

/// A set of event classes and of the channel types (keyspace, keyevent) on which they are published.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NotificationFlags(u16);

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
