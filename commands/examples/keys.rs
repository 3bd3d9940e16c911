//! Runs commands on in-memory keys, for differential testing against `redis-server`. Each input line is one
//! command, whose name and arguments are hex-encoded and separated by spaces. An empty line deletes all keys.
//! The reply to each input line is printed as one line of output.

use std::io::{self, BufRead, Write};

use gyre_commands::{Combiner, CommandEnv, CommandError, CommandResult, KeyView, MultiKeyResult, table};
use gyre_protocol::Reply;

#[path = "../src/testing/keys.rs"]
mod keys;

fn main() -> io::Result<()> {
    let mut keys = keys::Keyspace::default();
    for line in io::stdin().lock().lines() {
        let args: Vec<Vec<u8>> = line?.split(' ').map(decode_hex).collect();
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        let reply = match args.split_first() {
            Some((name, args)) if !name.is_empty() => keys.run(name, args),
            _ => {
                keys = keys::Keyspace::default();
                Ok(Reply::Ok)
            }
        };
        let text = reply.map_or_else(|error| format!("-{error}"), |reply| format_reply(&reply));
        writeln!(io::stdout(), "{text}")?;
    }
    Ok(())
}

/// Formats a reply as one line of space-separated values, each prefixed with a RESP type character.
fn format_reply(reply: &Reply) -> String {
    match reply {
        Reply::Null | Reply::NullArray => "_".to_owned(),
        Reply::Ok => "+OK".to_owned(),
        Reply::Integer(number) => format!(":{number}"),
        Reply::Bulk(bytes) | Reply::Decimal(bytes) => {
            bytes.iter().fold("$".to_owned(), |text, byte| format!("{text}{byte:02x}"))
        }
        Reply::Double(number) => format!(",{number:e}"),
        Reply::Map(pairs) | Reply::Pairs(pairs) => {
            format_reply(&Reply::Array(pairs.iter().cloned().flat_map(<[Reply; 2]>::from).collect()))
        }
        Reply::Array(items) | Reply::Set(items) => items
            .iter()
            .fold(format!("*{}", items.len()), |text, item| format!("{text} {}", format_reply(item))),
        other => unreachable!("no collection command returns {other:?}"),
    }
}

fn decode_hex(hex: &str) -> Vec<u8> {
    let digits: Vec<u32> = hex.chars().filter_map(|digit| digit.to_digit(16)).collect();
    let pairs = digits.chunks(2).map(|pair| pair.iter().fold(0, |byte, digit| byte * 16 + digit));
    pairs.filter_map(|byte| u8::try_from(byte).ok()).collect()
}
