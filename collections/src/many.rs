//! Multi-key commands: how to find their key arguments, and the types of their results.

use std::ops::Range;

use gyre_storage::Kind;

use crate::{Answer, Draft, Refusal};

/// The handler of a multi-key command. `sources` are the keys that it reads, and `args` all of its
/// arguments.
pub type RunMany = fn(sources: &[Draft], words: &[&[u8]]) -> Result<Combined, Refusal>;

/// A command that reads several keys, and may overwrite a destination key.
#[derive(Clone, Copy, Debug)]
pub struct ManyKeys {
    /// The command name, in lowercase.
    pub name: &'static str,
    /// Finds the key arguments.
    pub keys: fn(words: &[&[u8]]) -> Result<Keys, Refusal>,
    pub run: RunMany,
}

/// The positions of the keys among a command's arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keys {
    /// The key that the result overwrites.
    pub destination: Option<usize>,
    pub sources: Range<usize>,
}

/// The result of a multi-key command.
#[derive(Clone, Debug, PartialEq)]
pub struct Combined {
    pub answer: Answer,
    /// The new value of the destination key.
    pub store: Option<Stored>,
}

/// A new collection. If it has no elements, the destination is deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Stored {
    pub kind: Kind,
    /// The name and value of each element.
    pub elements: Vec<(Vec<u8>, Vec<u8>)>,
}

impl Combined {
    /// A result that only replies and stores nothing.
    pub(crate) fn told(answer: Answer) -> Combined {
        Combined { answer, store: None }
    }

    /// A result that stores a new collection and replies with its size.
    pub(crate) fn stored(kind: Kind, elements: impl Iterator<Item = (Vec<u8>, Vec<u8>)>) -> Combined {
        let elements: Vec<_> = elements.collect();
        Combined { answer: Answer::count(elements.len()), store: Some(Stored { kind, elements }) }
    }
}

/// Key positions for `key …`.
pub(crate) fn all(words: &[&[u8]]) -> Result<Keys, Refusal> {
    Ok(Keys { destination: None, sources: 0..words.len() })
}

/// Key positions for `destination key …`.
pub(crate) fn behind_destination(words: &[&[u8]]) -> Result<Keys, Refusal> {
    Ok(Keys { destination: Some(0), sources: words.len().min(1)..words.len() })
}

/// Key positions for `destination source`, followed by other arguments.
pub(crate) fn one_behind_destination(words: &[&[u8]]) -> Result<Keys, Refusal> {
    if words.len() < 2 { Err(Refusal::SYNTAX) } else { Ok(Keys { destination: Some(0), sources: 1..2 }) }
}
