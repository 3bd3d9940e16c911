//! Runs commands on in-memory keys, for differential testing against `redis-server`. Each input line is one
//! command with hex-encoded arguments. An empty line deletes all keys.

use std::io::{self, BufRead, Write};

use gyre_collections::{Answer, Draft, ManyKeys, Refusal, Surroundings, find, find_many};

#[path = "../src/testing/keys.rs"]
mod keys;

fn main() -> io::Result<()> {
    let mut keys = keys::Keys::default();
    for line in io::stdin().lock().lines() {
        let words: Vec<Vec<u8>> = line?.split(' ').map(unhex).collect();
        let words: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        let answer = match words.split_first() {
            Some((name, words)) if !name.is_empty() => keys.run(name, words),
            _ => {
                keys = keys::Keys::default();
                Ok(Answer::Ok)
            }
        };
        let text = answer.map_or_else(|refusal| format!("-{}", refusal.0), |answer| show(&answer));
        writeln!(io::stdout(), "{text}")?;
    }
    Ok(())
}

/// Formats a reply with one token per value.
fn show(answer: &Answer) -> String {
    match answer {
        Answer::Nil | Answer::NilArray => "_".to_owned(),
        Answer::Ok => "+OK".to_owned(),
        Answer::Integer(number) => format!(":{number}"),
        Answer::Bytes(bytes) | Answer::Decimal(bytes) => {
            bytes.iter().fold("$".to_owned(), |all, byte| format!("{all}{byte:02x}"))
        }
        Answer::Double(number) => format!(",{number:e}"),
        Answer::Array(items) | Answer::Map(items) | Answer::Set(items) | Answer::Pairs(items) => {
            items.iter().fold(format!("*{}", items.len()), |all, item| format!("{all} {}", show(item)))
        }
    }
}

fn unhex(word: &str) -> Vec<u8> {
    let digits: Vec<u32> = word.chars().filter_map(|digit| digit.to_digit(16)).collect();
    let pairs = digits.chunks(2).map(|pair| pair.iter().fold(0, |all, digit| all * 16 + digit));
    pairs.filter_map(|byte| u8::try_from(byte).ok()).collect()
}
