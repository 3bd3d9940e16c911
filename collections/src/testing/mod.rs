//! Test helpers for writing commands and replies as text.

mod keys;

use crate::{Answer, Draft, Refusal, find};

pub(crate) use keys::Keys;

impl Keys {
    /// Runs `name argument …` and returns the reply as text.
    pub(crate) fn ask(&mut self, line: &str) -> String {
        let words = words(line);
        show(self.run(words[0], &words[1..]))
    }

    /// Runs one command per line, written as `name argument … = reply`, and checks each reply.
    pub(crate) fn check(&mut self, lines: &str) {
        for line in lines.trim().lines() {
            let (command, expected) = line.split_once(" = ").unwrap();
            assert_eq!(self.ask(command), expected.trim(), "{}", line.trim());
        }
    }
}

/// The view of a key that does not exist.
pub(crate) fn draft(random: u32) -> Draft {
    let mut keys = Keys::default();
    keys.clock = random.into();
    keys.draft(b"")
}

/// Runs `name argument …` on `key`. The line omits the key's name.
pub(crate) fn run(key: &mut Draft, line: &str) -> Result<Answer, Refusal> {
    let words = words(line);
    (find(words[0]).unwrap().run)(key, &words[1..])
}

/// Splits a line into arguments; `''` is an empty argument.
pub(crate) fn words(line: &str) -> Vec<&[u8]> {
    line.split_whitespace().map(|word| word.trim_matches('\'').as_bytes()).collect()
}

/// Formats a reply as text. Sets and maps are sorted.
pub(crate) fn show(result: Result<Answer, Refusal>) -> String {
    let texts = |items: Vec<Answer>| items.into_iter().map(|item| show(Ok(item))).collect::<Vec<String>>();
    let pairs = |items| texts(items).chunks(2).map(|pair| pair.join(": ")).collect::<Vec<String>>();
    let sorted = |mut texts: Vec<String>| {
        texts.sort();
        texts
    };
    match result {
        Err(refusal) => refusal.0.into_owned(),
        Ok(Answer::Nil) => "nil".to_owned(),
        Ok(Answer::NilArray) => "no array".to_owned(),
        Ok(Answer::Ok) => "OK".to_owned(),
        Ok(Answer::Integer(number)) => number.to_string(),
        Ok(Answer::Double(number)) => number.to_string(),
        Ok(Answer::Bytes(bytes) | Answer::Decimal(bytes)) if bytes.is_empty() => "''".to_owned(),
        Ok(Answer::Bytes(bytes) | Answer::Decimal(bytes)) => String::from_utf8_lossy(&bytes).into_owned(),
        Ok(Answer::Array(items)) => format!("[{}]", texts(items).join(" ")),
        Ok(Answer::Set(items)) => format!("{{{}}}", sorted(texts(items)).join(" ")),
        Ok(Answer::Map(items)) => format!("{{{}}}", sorted(pairs(items)).join(", ")),
        Ok(Answer::Pairs(items)) => format!("[{}]", pairs(items).join(", ")),
    }
}
