//! From an operation's outcome to reply bytes, for the commands that need no task of their own.

use bytes::Bytes;
use gyre_cluster::modify::{ModifyError, ModifyReply};
use gyre_cluster::outcome::Outcome;
use gyre_collections::{Answer, Refusal};
use gyre_protocol::{Resp, Writer};
use gyre_storage::{PART_BYTES, Record, UnixMillis, View};

use crate::client::commands::{CommandError, elements};

/// The shape of a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Render {
    /// `+OK`.
    Ok,
    /// The value of a record, or null.
    Value,
    /// The integer of a read-modify-write.
    Integer,
    /// What the command of this number in a [batch](crate::client::batch) answers.
    Answer(u16),
    /// Written by the command itself.
    Custom,
}

impl Render {
    /// Whether the reply holds nothing of a client's data.
    pub fn is_short(self) -> bool {
        matches!(self, Render::Ok | Render::Integer)
    }
}

/// The string that `outcome` is answered with if it is long, sharing its record.
pub fn long_string(outcome: &Outcome, now_wall_ms: u64) -> Option<Bytes> {
    let Outcome::Record(record) = outcome else { return None };
    match record.view(UnixMillis(now_wall_ms)) {
        Some(View::Bytes(bytes)) if bytes.len() > PART_BYTES => {
            Some(Bytes::from_owner(LongString(record.clone(), UnixMillis(now_wall_ms))))
        }
        _ => None,
    }
}

/// What a record shows at some time, which is a string.
struct LongString(Record, UnixMillis);

impl AsRef<[u8]> for LongString {
    fn as_ref(&self) -> &[u8] {
        if let Some(View::Bytes(bytes)) = self.0.view(self.1) { bytes } else { &[] }
    }
}

/// Appends the reply for `outcome` to `out`.
pub fn render(outcome: &Outcome, shape: Render, resp: Resp, now_wall_ms: u64, out: &mut Vec<u8>) {
    let mut writer = Writer::new(out, resp);
    match (shape, outcome) {
        (Render::Value, Outcome::Record(record)) => match record.view(UnixMillis(now_wall_ms)) {
            Some(View::Bytes(bytes)) => writer.bulk(bytes),
            Some(View::Integer(value)) => writer.bulk_integer(value),
            Some(View::Elements(_)) => writer.error(&ModifyError::WrongType.to_string()),
            None => writer.null(),
        },
        (Render::Ok, Outcome::Written(_)) => writer.ok(),
        (Render::Integer, Outcome::Modified(ModifyReply::Integer(value))) => writer.integer(*value),
        (Render::Answer(number), Outcome::Modified(ModifyReply::Answers(answers))) => {
            match answers.get(usize::from(number)) {
                Some(Ok(answer)) => write_answer(answer, &mut writer),
                Some(Err(Refusal(text))) => writer.error(text),
                None => writer.error("ERR internal error: the key's primary returned no reply for this command"),
            }
        }
        (_, Outcome::Refused(error)) => writer.error(&error.to_string()),
        (_, Outcome::Failed(failure)) => writer.error(&failure.to_string()),
        (_, other) => {
            let error = CommandError::text("ERR internal error: an operation had an unexpected outcome");
            tracing::error!(?other, ?shape, "unexpected outcome");
            if let CommandError::Text(text) = error {
                writer.error(&text);
            }
        }
    }
}

/// Writes what [`elements::reply`] makes of `answer`, without making it.
pub fn write_answer(answer: &Answer, writer: &mut Writer<'_>) {
    let items = match answer {
        Answer::Bytes(bytes) => return writer.bulk(bytes),
        Answer::Array(items) => {
            writer.array(items.len());
            items
        }
        Answer::Set(items) => {
            writer.set(items.len());
            items
        }
        Answer::Map(items) => {
            writer.map(items.len() / 2);
            items
        }
        // Short, or rare.
        other => return elements::reply(other.clone()).write(writer),
    };
    items.iter().for_each(|item| write_answer(item, writer));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_written_as_its_reply_is() {
        let two = || vec![Answer::bytes(b"name"), Answer::Double(1.5)];
        let inner = [Answer::Array, Answer::Set, Answer::Map, Answer::Pairs].map(|many| many(two()));
        let answer = Answer::Array(inner.into_iter().chain([Answer::Nil, Answer::Map(Vec::new())]).collect());
        for resp in [Resp::Two, Resp::Three] {
            let (mut written, mut expected) = (Vec::new(), Vec::new());
            write_answer(&answer, &mut Writer::new(&mut written, resp));
            elements::reply(answer.clone()).write(&mut Writer::new(&mut expected, resp));
            assert_eq!(written.escape_ascii().to_string(), expected.escape_ascii().to_string());
        }
    }
}
