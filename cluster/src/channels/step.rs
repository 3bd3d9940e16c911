//! Pub/sub messages between nodes, and their encoding.

use gyre_storage::varint;

use super::{Kind, Name, Topic};
use crate::wire::{Malformed, Reader, put_varint};

/// A pub/sub announcement or request from one node to another.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step<'a> {
    /// Starts a resync: discard all earlier announcements on this link.
    Anew,
    /// The sending worker's subscriber count for `topic` has changed by `delta`.
    Listen { topic: Topic, change: i32 },
    /// Ends a resync: `worker`, one of `workers`, has announced everything that the ring of `epoch` requires.
    Complete { epoch: u64, worker: u16, workers: u16 },
    /// A barrier: reply with [`Answer::Done`] after applying all earlier announcements.
    Confirm,
    /// Forward the message to all subscribers. The reply is [`Answer::Number`], the number of recipients.
    Publish { kind: Kind, channel: &'a [u8], message: &'a [u8] },
    /// Deliver the message to local subscribers. The reply, if requested, is [`Answer::Done`].
    Deliver { kind: Kind, channel: &'a [u8], message: &'a [u8] },
    /// Requests the subscriber count of `name`. The reply is [`Answer::Number`].
    Count { kind: Kind, name: &'a [u8] },
    /// Requests the receiver's subscribed names that match `pattern`. The reply is [`Answer::Names`].
    Names { kind: Kind, pattern: &'a [u8] },
}

/// The reply to a [`Step`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Done,
    Number(u64),
    Names(Vec<Name>),
}

mod code {
    pub(super) const ANEW: u8 = 0;
    pub(super) const CHANNEL: u8 = 1;
    pub(super) const PATTERN: u8 = 2;
    pub(super) const COMPLETE: u8 = 3;
    pub(super) const CONFIRM: u8 = 4;
    pub(super) const PUBLISH: u8 = 5;
    pub(super) const DELIVER: u8 = 6;
    pub(super) const COUNT: u8 = 7;
    pub(super) const NAMES: u8 = 8;

    pub(super) const DONE: u8 = 0;
    pub(super) const NUMBER: u8 = 1;
}

impl<'a> Step<'a> {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Step::Anew => out.push(code::ANEW),
            Step::Listen { topic: Topic::Channel(hash), change } => {
                out.push(code::CHANNEL);
                out.extend_from_slice(&change.to_le_bytes());
                out.extend_from_slice(&hash.to_le_bytes());
            }
            Step::Listen { topic: Topic::Pattern(pattern), change } => {
                out.push(code::PATTERN);
                out.extend_from_slice(&change.to_le_bytes());
                out.extend_from_slice(pattern);
            }
            Step::Complete { epoch, worker, workers } => {
                out.push(code::COMPLETE);
                out.extend_from_slice(&epoch.to_le_bytes());
                out.extend_from_slice(&worker.to_le_bytes());
                out.extend_from_slice(&workers.to_le_bytes());
            }
            Step::Confirm => out.push(code::CONFIRM),
            Step::Publish { kind, channel, message } => {
                put_post(&mut out, code::PUBLISH, *kind, channel, message);
            }
            Step::Deliver { kind, channel, message } => {
                put_post(&mut out, code::DELIVER, *kind, channel, message);
            }
            Step::Count { kind, name } => put_post(&mut out, code::COUNT, *kind, &[], name),
            Step::Names { kind, pattern } => put_post(&mut out, code::NAMES, *kind, &[], pattern),
        }
        out
    }

    /// Decodes a step that occupies all of `bytes`.
    pub fn decode(bytes: &'a [u8]) -> Result<Step<'a>, Malformed> {
        let mut reader = Reader::new(bytes);
        let code = reader.u8()?;
        let step = match code {
            code::ANEW => Step::Anew,
            code::CHANNEL => {
                let change = i32::from_le_bytes(reader.array()?);
                Step::Listen { topic: Topic::Channel(reader.u128()?), change }
            }
            code::PATTERN => {
                let change = i32::from_le_bytes(reader.array()?);
                Step::Listen { topic: Topic::Pattern(reader.rest().into()), change }
            }
            code::COMPLETE => {
                Step::Complete { epoch: reader.u64()?, worker: reader.u16()?, workers: reader.u16()? }
            }
            code::CONFIRM => Step::Confirm,
            code::PUBLISH | code::DELIVER | code::COUNT | code::NAMES => {
                let kind = kind_of(reader.u8()?)?;
                let channel = sized(&mut reader)?;
                let last = reader.rest();
                match code {
                    code::PUBLISH => Step::Publish { kind, channel, message: last },
                    code::DELIVER => Step::Deliver { kind, channel, message: last },
                    code::COUNT => Step::Count { kind, name: last },
                    _ => Step::Names { kind, pattern: last },
                }
            }
            _ => return Err(Malformed),
        };
        reader.end().map(|()| step)
    }
}

impl Answer {
    pub fn encode(&self) -> Vec<u8> {
        match self {
            Answer::Done => vec![code::DONE],
            Answer::Number(number) => [&[code::NUMBER][..], &number.to_le_bytes()].concat(),
            Answer::Names(names) => {
                let mut out = vec![code::NAMES];
                for name in names {
                    put_varint(&mut out, name.len() as u64);
                    out.extend_from_slice(name);
                }
                out
            }
        }
    }

    /// Decodes a reply that occupies all of `bytes`.
    pub fn decode(bytes: &[u8]) -> Result<Answer, Malformed> {
        let mut reader = Reader::new(bytes);
        let answer = match reader.u8()? {
            code::DONE => Answer::Done,
            code::NUMBER => Answer::Number(reader.u64()?),
            code::NAMES => {
                let mut names = Vec::new();
                while reader.end().is_err() {
                    names.push(sized(&mut reader)?.into());
                }
                Answer::Names(names)
            }
            _ => return Err(Malformed),
        };
        reader.end().map(|()| answer)
    }
}

fn put_post(out: &mut Vec<u8>, code: u8, kind: Kind, channel: &[u8], last: &[u8]) {
    out.reserve(2 + varint::length(channel.len() as u64) + channel.len() + last.len());
    out.extend([code, kind as u8]);
    put_varint(out, channel.len() as u64);
    out.extend_from_slice(channel);
    out.extend_from_slice(last);
}

fn kind_of(code: u8) -> Result<Kind, Malformed> {
    [Kind::Channel, Kind::Pattern, Kind::Shard].into_iter().find(|kind| *kind as u8 == code).ok_or(Malformed)
}

fn sized<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], Malformed> {
    let length = usize::try_from(reader.varint()?).map_err(|_| Malformed)?;
    reader.bytes(length)
}
