//! Pub/sub messages between nodes, and their encoding.

use gyre_storage::varint;

use super::{ChannelName, SubscriptionKind, Topic};
use crate::wire::{Malformed, Reader, put_length_prefixed};

/// A pub/sub message from one node to another: either a request, or an *announcement*, which tells the
/// receiver about the subscriptions of the sender's clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PubSubMessage<'a> {
    /// Starts a *resync*, in which the sending worker announces all subscriptions of its clients again. The
    /// receiver discards all earlier announcements from this link.
    ResyncStart,
    /// The number of the sending worker's clients that subscribe to `topic` (a channel or a pattern) has
    /// changed by `delta`.
    SubscriberDelta { topic: Topic, delta: i32 },
    /// Ends a resync: the sending worker has announced every subscription that the receiver must know of.
    /// Which subscriptions those are depends on the ring, so `epoch` identifies the ring that the worker
    /// used. `worker_index` identifies that worker, and `worker_count` is the number of workers on its node.
    ResyncEnd { epoch: u64, worker_index: u16, worker_count: u16 },
    /// Asks the receiver to reply with [`PubSubResponse::Done`] once it has applied all earlier announcements
    /// from this link.
    Barrier,
    /// Asks a replica of the channel's slot to forward a published message to the subscribers on all nodes.
    /// The reply is [`PubSubResponse::Number`], the number of recipients.
    Publish { kind: SubscriptionKind, channel: &'a [u8], payload: &'a [u8] },
    /// Asks the receiver to deliver a published message to its own clients only. If the sender has requested
    /// a reply, the reply is [`PubSubResponse::Done`].
    Deliver { kind: SubscriptionKind, channel: &'a [u8], payload: &'a [u8] },
    /// Requests the number of subscribers of the channel `name`. The reply is [`PubSubResponse::Number`].
    SubscriberCount { kind: SubscriptionKind, name: &'a [u8] },
    /// Requests the names of the channels that the receiver's clients subscribe to and that match `pattern`.
    /// The reply is [`PubSubResponse::ChannelNames`].
    ChannelNames { kind: SubscriptionKind, pattern: &'a [u8] },
}

/// The reply to a [`PubSubMessage`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PubSubResponse {
    Done,
    Number(u64),
    ChannelNames(Vec<ChannelName>),
}

/// The first byte of an encoded message or reply. A `SubscriberDelta` has the code `CHANNEL_DELTA` or
/// `PATTERN_DELTA`, depending on its topic. `CHANNEL_NAMES` is used both for the request `ChannelNames` and
/// for the reply to it. `DONE` and `NUMBER` are the codes of the other two replies.
mod code {
    pub(super) const RESYNC_START: u8 = 0;
    pub(super) const CHANNEL_DELTA: u8 = 1;
    pub(super) const PATTERN_DELTA: u8 = 2;
    pub(super) const RESYNC_END: u8 = 3;
    pub(super) const BARRIER: u8 = 4;
    pub(super) const PUBLISH: u8 = 5;
    pub(super) const DELIVER: u8 = 6;
    pub(super) const SUBSCRIBER_COUNT: u8 = 7;
    pub(super) const CHANNEL_NAMES: u8 = 8;

    pub(super) const DONE: u8 = 0;
    pub(super) const NUMBER: u8 = 1;
}

impl<'a> PubSubMessage<'a> {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            PubSubMessage::ResyncStart => out.push(code::RESYNC_START),
            PubSubMessage::SubscriberDelta { topic: Topic::Channel(hash), delta } => {
                out.push(code::CHANNEL_DELTA);
                out.extend_from_slice(&delta.to_le_bytes());
                out.extend_from_slice(&hash.to_le_bytes());
            }
            PubSubMessage::SubscriberDelta { topic: Topic::Pattern(pattern), delta } => {
                out.push(code::PATTERN_DELTA);
                out.extend_from_slice(&delta.to_le_bytes());
                out.extend_from_slice(pattern);
            }
            PubSubMessage::ResyncEnd { epoch, worker_index, worker_count } => {
                out.push(code::RESYNC_END);
                out.extend_from_slice(&epoch.to_le_bytes());
                out.extend_from_slice(&worker_index.to_le_bytes());
                out.extend_from_slice(&worker_count.to_le_bytes());
            }
            PubSubMessage::Barrier => out.push(code::BARRIER),
            PubSubMessage::Publish { kind, channel, payload } => {
                put_request(&mut out, code::PUBLISH, *kind, channel, payload);
            }
            PubSubMessage::Deliver { kind, channel, payload } => {
                put_request(&mut out, code::DELIVER, *kind, channel, payload);
            }
            PubSubMessage::SubscriberCount { kind, name } => {
                put_request(&mut out, code::SUBSCRIBER_COUNT, *kind, &[], name);
            }
            PubSubMessage::ChannelNames { kind, pattern } => {
                put_request(&mut out, code::CHANNEL_NAMES, *kind, &[], pattern);
            }
        }
        out
    }

    /// Decodes a message that occupies all of `bytes`.
    pub fn decode(bytes: &'a [u8]) -> Result<PubSubMessage<'a>, Malformed> {
        let mut reader = Reader::new(bytes);
        let code = reader.u8()?;
        let message = match code {
            code::RESYNC_START => PubSubMessage::ResyncStart,
            code::CHANNEL_DELTA => {
                let delta = i32::from_le_bytes(reader.array()?);
                PubSubMessage::SubscriberDelta { topic: Topic::Channel(reader.u128()?), delta }
            }
            code::PATTERN_DELTA => {
                let delta = i32::from_le_bytes(reader.array()?);
                PubSubMessage::SubscriberDelta {
                    topic: Topic::Pattern(reader.take_remaining().into()),
                    delta,
                }
            }
            code::RESYNC_END => PubSubMessage::ResyncEnd {
                epoch: reader.u64()?,
                worker_index: reader.u16()?,
                worker_count: reader.u16()?,
            },
            code::BARRIER => PubSubMessage::Barrier,
            code::PUBLISH | code::DELIVER | code::SUBSCRIBER_COUNT | code::CHANNEL_NAMES => {
                let kind = SubscriptionKind::from_repr(reader.u8()?.into()).ok_or(Malformed)?;
                let channel = reader.length_prefixed()?;
                let tail = reader.take_remaining();
                match code {
                    code::PUBLISH => PubSubMessage::Publish { kind, channel, payload: tail },
                    code::DELIVER => PubSubMessage::Deliver { kind, channel, payload: tail },
                    code::SUBSCRIBER_COUNT => PubSubMessage::SubscriberCount { kind, name: tail },
                    _ => PubSubMessage::ChannelNames { kind, pattern: tail },
                }
            }
            _ => return Err(Malformed),
        };
        reader.expect_end().map(|()| message)
    }
}

impl PubSubResponse {
    pub fn encode(&self) -> Vec<u8> {
        match self {
            PubSubResponse::Done => vec![code::DONE],
            PubSubResponse::Number(number) => [&[code::NUMBER][..], &number.to_le_bytes()].concat(),
            PubSubResponse::ChannelNames(names) => {
                let mut out = vec![code::CHANNEL_NAMES];
                names.iter().for_each(|name| put_length_prefixed(&mut out, name));
                out
            }
        }
    }

    /// Decodes a reply that occupies all of `bytes`.
    pub fn decode(bytes: &[u8]) -> Result<PubSubResponse, Malformed> {
        let mut reader = Reader::new(bytes);
        let response = match reader.u8()? {
            code::DONE => PubSubResponse::Done,
            code::NUMBER => PubSubResponse::Number(reader.u64()?),
            code::CHANNEL_NAMES => {
                PubSubResponse::ChannelNames(reader.until_end(|reader| Ok(reader.length_prefixed()?.into()))?)
            }
            _ => return Err(Malformed),
        };
        reader.expect_end().map(|()| response)
    }
}

/// Appends a request. `tail` is its last field (a payload, name or pattern), which needs no length prefix.
fn put_request(out: &mut Vec<u8>, code: u8, kind: SubscriptionKind, channel: &[u8], tail: &[u8]) {
    out.reserve(2 + varint::length(channel.len() as u64) + channel.len() + tail.len());
    out.extend([code, kind as u8]);
    put_length_prefixed(out, channel);
    out.extend_from_slice(tail);
}
