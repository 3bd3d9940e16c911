//! Helpers that let tests express commands and their expected replies as text.

mod keys;

use gyre_protocol::Reply;

use crate::error::CommandResult;
use crate::{KeyView, table};

pub(crate) use keys::Keyspace;

impl Keyspace {
    /// Runs the command in `line`, written as `name argument …`, and returns the reply as text.
    pub(crate) fn query(&mut self, line: &str) -> String {
        let args = split_args(line);
        format_reply(self.run(args[0], &args[1..]))
    }

    /// Runs one command per line, written as `name argument … = reply`, and checks each reply.
    pub(crate) fn check(&mut self, lines: &str) {
        for line in lines.trim().lines() {
            let (command, expected) = line.split_once(" = ").unwrap();
            assert_eq!(self.query(command), expected.trim(), "{}", line.trim());
        }
    }
}

/// A view of a key that does not exist.
pub(crate) fn empty_key_view(random_seed: u32) -> KeyView {
    let mut keys = Keyspace::default();
    keys.clock = random_seed.into();
    keys.key_view(b"")
}

/// Runs the command in `line`, written as `name argument …`, on `key`. The line omits the key's name.
pub(crate) fn run(key: &mut KeyView, line: &str) -> CommandResult {
    let args = split_args(line);
    (table::find_collection_command(args[0]).unwrap().run)(key, &args[1..])
}

/// Splits a line into arguments; `''` is an empty argument.
pub(crate) fn split_args(line: &str) -> Vec<&[u8]> {
    line.split_whitespace().map(|arg| arg.trim_matches('\'').as_bytes()).collect()
}

/// Formats a reply as text. The items of sets and maps are sorted, so that the text does not depend on their
/// order.
pub(crate) fn format_reply(result: CommandResult) -> String {
    let item_texts =
        |items: Vec<Reply>| items.into_iter().map(|item| format_reply(Ok(item))).collect::<Vec<String>>();
    let pair_texts = |pairs: Vec<_>| {
        Vec::from_iter(pairs.into_iter().map(|(name, value)| item_texts(vec![name, value]).join(": ")))
    };
    let sorted = |mut item_texts: Vec<String>| {
        item_texts.sort();
        item_texts
    };
    match result {
        Err(error) => error.to_string(),
        Ok(Reply::Null) => "nil".to_owned(),
        Ok(Reply::NullArray) => "nil array".to_owned(),
        Ok(Reply::Ok) => "OK".to_owned(),
        Ok(Reply::Integer(number)) => number.to_string(),
        Ok(Reply::Double(number)) => number.to_string(),
        Ok(Reply::Bulk(bytes) | Reply::Decimal(bytes)) if bytes.is_empty() => "''".to_owned(),
        Ok(Reply::Bulk(bytes) | Reply::Decimal(bytes)) => String::from_utf8_lossy(&bytes).into_owned(),
        Ok(Reply::Array(items)) => format!("[{}]", item_texts(items).join(" ")),
        Ok(Reply::Set(items)) => format!("{{{}}}", sorted(item_texts(items)).join(" ")),
        Ok(Reply::Map(items)) => format!("{{{}}}", sorted(pair_texts(items)).join(", ")),
        Ok(Reply::Pairs(items)) => format!("[{}]", pair_texts(items).join(", ")),
        Ok(Reply::Boolean(flag)) => u8::from(flag).to_string(),
        Ok(Reply::Simple(text) | Reply::Error(text)) => text.into(),
        Ok(Reply::ByProtocol(replies)) => format_reply(Ok(replies[0].clone())),
        Ok(other) => panic!("a primary cannot send {other:?}"),
    }
}
