//! The encoding of read-modify-writes and their replies in peer messages.
//!
//! An encoding starts with a tag byte that identifies the variant. The fixed-size fields follow in
//! little-endian order, and then the value, which extends to the end of the encoding. Decoding validates all
//! input. A decoded [`Rmw`] borrows from the input, whereas a decoded [`RmwReply`] owns a copy of its
//! contents.

use gyre_storage::wire::{Malformed, Reader, put_length_prefixed, put_version};
use gyre_storage::{StringEncoding, UnixMillis};

use super::context::CausalContext;
use super::{ExpireCondition, ExpiryChange, Rmw, RmwError, RmwReply, SetCondition, bitfield, reply_codec};
use crate::error::{CommandError, CommandResult};

// The tags of the variants of `Rmw`.
const SET: u8 = 1;
const GET_DELETE: u8 = 2;
const GET_EXPIRE: u8 = 3;
const APPEND: u8 = 4;
const SET_RANGE: u8 = 5;
const SET_BIT: u8 = 6;
const ADD: u8 = 7;
const ADD_FLOAT: u8 = 8;
const DELETE: u8 = 9;
const DELETE_IF_VERSION: u8 = 10;
const DELETE_IF_EQUAL: u8 = 11;
const EXPIRE: u8 = 12;
const PERSIST: u8 = 13;
const SET_SIBLING: u8 = 14;
const DELETE_SIBLINGS: u8 = 15;
const SET_IF_VERSION: u8 = 16;
const COLLECTION: u8 = 17;
const BIT_FIELD: u8 = 18;
/// The tag of both `Rmw::Chain` (two RMWs that write one row) and `RmwReply::Chain`.
const CHAIN: u8 = 19;

impl<'a> Rmw<'a> {
    /// Appends the encoding to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match *self {
            Rmw::Set { value, encoding, condition, expiry, get } => {
                out.extend_from_slice(&[SET, condition as u8, u8::from(get), StringEncoding::code(encoding)]);
                put_expiry(out, expiry);
                out.extend_from_slice(value);
            }
            Rmw::SetIfVersion { version, value, expiry } => {
                out.push(SET_IF_VERSION);
                put_version(out, version);
                put_expiry(out, expiry.map_or(ExpiryChange::Clear, ExpiryChange::At));
                out.extend_from_slice(value);
            }
            Rmw::GetDelete => out.push(GET_DELETE),
            Rmw::GetExpire { expiry } => {
                out.push(GET_EXPIRE);
                put_expiry(out, expiry);
            }
            Rmw::Append { value, bytes_max } => {
                put_tagged(out, APPEND, &bytes_max.to_le_bytes());
                out.extend_from_slice(value);
            }
            Rmw::SetRange { offset, value, bytes_max } => {
                put_tagged(out, SET_RANGE, &offset.to_le_bytes());
                out.extend_from_slice(&bytes_max.to_le_bytes());
                out.extend_from_slice(value);
            }
            Rmw::SetBit { offset, bit } => {
                out.extend_from_slice(&[SET_BIT, u8::from(bit)]);
                out.extend_from_slice(&offset.to_le_bytes());
            }
            Rmw::BitField { subcommands } => put_tagged(out, BIT_FIELD, subcommands),
            Rmw::Add { delta } => put_tagged(out, ADD, &delta.to_le_bytes()),
            Rmw::AddFloat { delta } => put_tagged(out, ADD_FLOAT, delta),
            Rmw::Delete => out.push(DELETE),
            Rmw::DeleteIfVersion { version } => {
                out.push(DELETE_IF_VERSION);
                put_version(out, version);
            }
            Rmw::DeleteIfEqual { value } => put_tagged(out, DELETE_IF_EQUAL, value),
            Rmw::Expire { at, condition } => {
                out.extend_from_slice(&[EXPIRE, condition as u8]);
                out.extend_from_slice(&at.0.to_le_bytes());
            }
            Rmw::Persist => out.push(PERSIST),
            Rmw::SetSibling { context, value, expiry } => {
                out.push(SET_SIBLING);
                put_length_prefixed(out, context);
                put_expiry(out, expiry.map_or(ExpiryChange::Clear, ExpiryChange::At));
                out.extend_from_slice(value);
            }
            Rmw::DeleteSiblings { context } => put_tagged(out, DELETE_SIBLINGS, context),
            Rmw::Collection { commands } => put_tagged(out, COLLECTION, commands),
            Rmw::Chain { first, second } => {
                // `second` is short, so it is written first, after a one-byte length. `first` extends to the
                // end.
                out.push(CHAIN);
                put_tagged(
                    out,
                    u8::try_from(second.len()).expect("the end of a chain has no payload"),
                    second,
                );
                out.extend_from_slice(first);
            }
        }
    }

    /// Decodes the output of [`Rmw::encode`]. Trailing bytes are an error.
    pub fn decode(bytes: &'a [u8]) -> Result<Rmw<'a>, Malformed> {
        let mut reader = Reader::new(bytes);
        let rmw = match reader.u8()? {
            SET => {
                let condition = SetCondition::from_repr(reader.u8()?.into()).ok_or(Malformed)?;
                let get = reader.bool()?;
                let encoding = StringEncoding::from_code(reader.u8()?).ok_or(Malformed)?;
                let expiry = read_expiry(&mut reader)?;
                Rmw::Set { value: reader.take_remaining(), encoding, condition, expiry, get }
            }
            GET_DELETE => Rmw::GetDelete,
            GET_EXPIRE => Rmw::GetExpire { expiry: read_expiry(&mut reader)? },
            APPEND => Rmw::Append { bytes_max: reader.u64()?, value: reader.take_remaining() },
            SET_RANGE => {
                let (offset, bytes_max) = (reader.u64()?, reader.u64()?);
                Rmw::SetRange { offset, value: reader.take_remaining(), bytes_max }
            }
            SET_BIT => Rmw::SetBit { bit: reader.bool()?, offset: reader.u64()? },
            BIT_FIELD => {
                let subcommands = reader.take_remaining();
                bitfield::decode_subcommands(subcommands).ok_or(Malformed)?;
                Rmw::BitField { subcommands }
            }
            ADD => Rmw::Add { delta: reader.i64()? },
            ADD_FLOAT => Rmw::AddFloat { delta: reader.take_remaining() },
            DELETE => Rmw::Delete,
            DELETE_IF_VERSION => Rmw::DeleteIfVersion { version: reader.version()? },
            SET_IF_VERSION => {
                let (version, expiry) = (reader.version()?, read_new_expiry(&mut reader)?);
                Rmw::SetIfVersion { version, value: reader.take_remaining(), expiry }
            }
            DELETE_IF_EQUAL => Rmw::DeleteIfEqual { value: reader.take_remaining() },
            EXPIRE => {
                let condition = ExpireCondition::from_repr(reader.u8()?.into()).ok_or(Malformed)?;
                Rmw::Expire { at: UnixMillis(reader.u64()?), condition }
            }
            PERSIST => Rmw::Persist,
            SET_SIBLING => {
                let (context, expiry) =
                    (validate_context(reader.length_prefixed()?)?, read_new_expiry(&mut reader)?);
                Rmw::SetSibling { context, value: reader.take_remaining(), expiry }
            }
            DELETE_SIBLINGS => Rmw::DeleteSiblings { context: validate_context(reader.take_remaining())? },
            CHAIN => {
                let length = usize::from(reader.u8()?);
                let (second, first) = reader.take_remaining().split_at_checked(length).ok_or(Malformed)?;
                if !Rmw::decode(reject_chain(first)?)?.may_start_chain()
                    || !Rmw::decode(reject_chain(second)?)?.may_end_chain()
                {
                    return Err(Malformed);
                }
                Rmw::Chain { first, second }
            }
            COLLECTION => Rmw::Collection { commands: reader.take_remaining() },
            _ => return Err(Malformed),
        };
        reader.expect_end()?;
        Ok(rmw)
    }
}

// The tags of the variants of `RmwReply`.
const DONE: u8 = 1;
const NIL: u8 = 2;
const INTEGER: u8 = 3;
const BYTES: u8 = 4;
const REPLIES: u8 = 5;
/// Marks an error in a list of replies. No encoded reply starts with this byte.
const ERROR: u8 = 0xff;
// The tags of the variants of `CommandError`, which follow `ERROR`.
const ERROR_TEXT: u8 = 0;
const ERROR_RMW: u8 = 1;
const ERROR_INVALID_OPTIONS: u8 = 2;
const ERROR_LONG_REPLY: u8 = 3;
const ERROR_NEEDS_OFFLOAD: u8 = 4;

impl RmwReply {
    /// Appends the encoding to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            RmwReply::Done => out.push(DONE),
            RmwReply::Nil => out.push(NIL),
            RmwReply::Integer(number) => put_tagged(out, INTEGER, &number.to_le_bytes()),
            RmwReply::Bytes(bytes) => put_tagged(out, BYTES, bytes),
            RmwReply::Chain(first, second) => {
                put_tagged(out, CHAIN, &second.to_le_bytes());
                match &**first {
                    Ok(reply) => reply.encode(out),
                    Err(error) => out.extend([ERROR, *error as u8]),
                }
            }
            RmwReply::Replies(results) => {
                out.push(REPLIES);
                for result in results {
                    let mut encoded = Vec::new();
                    match result {
                        Ok(result) => reply_codec::encode(result, &mut encoded),
                        Err(error) => encode_collection_error(error, &mut encoded),
                    }
                    put_length_prefixed(out, &encoded);
                }
            }
        }
    }

    /// Decodes the output of [`RmwReply::encode`]. Trailing bytes are an error.
    pub fn decode(bytes: &[u8]) -> Result<RmwReply, Malformed> {
        let mut reader = Reader::new(bytes);
        let reply = match reader.u8()? {
            DONE => RmwReply::Done,
            NIL => RmwReply::Nil,
            INTEGER => RmwReply::Integer(reader.i64()?),
            BYTES => RmwReply::Bytes(reader.take_remaining().to_vec()),
            CHAIN => {
                let second = reader.i64()?;
                let first = match reader.take_remaining() {
                    &[ERROR, code] => Err(RmwError::from_code(code)?),
                    reply => Ok(RmwReply::decode(reject_chain(reply)?)?),
                };
                RmwReply::Chain(Box::new(first), second)
            }
            REPLIES => RmwReply::Replies(
                reader.until_end(|reader| decode_collection_result(reader.length_prefixed()?))?,
            ),
            _ => return Err(Malformed),
        };
        reader.expect_end()?;
        Ok(reply)
    }
}

fn encode_collection_error(error: &CommandError, out: &mut Vec<u8>) {
    out.push(ERROR);
    match error {
        CommandError::Rmw(error) => out.extend([ERROR_RMW, *error as u8]),
        CommandError::InvalidOptions => out.push(ERROR_INVALID_OPTIONS),
        CommandError::NeedsOffload => out.push(ERROR_NEEDS_OFFLOAD),
        CommandError::LongReply => out.push(ERROR_LONG_REPLY),
        other => put_tagged(out, ERROR_TEXT, other.to_string().as_bytes()),
    }
}

fn decode_collection_result(bytes: &[u8]) -> Result<CommandResult, Malformed> {
    Ok(match bytes {
        &[ERROR, ERROR_RMW, code] => Err(RmwError::from_code(code)?.into()),
        [ERROR, ERROR_NEEDS_OFFLOAD] => Err(CommandError::NeedsOffload),
        [ERROR, ERROR_LONG_REPLY] => Err(CommandError::LongReply),
        [ERROR, ERROR_INVALID_OPTIONS] => Err(CommandError::InvalidOptions),
        [ERROR, ERROR_TEXT, text @ ..] => {
            Err(CommandError::Text(String::from_utf8(text.to_vec()).map_err(|_| Malformed)?.into()))
        }
        _ => Ok(reply_codec::decode(bytes)?),
    })
}

impl RmwError {
    /// The error whose discriminant is `code`.
    pub fn from_code(code: u8) -> Result<RmwError, Malformed> {
        RmwError::from_repr(code).ok_or(Malformed)
    }
}

/// Returns `encoded` unless it is a chain. Chains do not nest, which bounds the depth of recursion.
fn reject_chain(encoded: &[u8]) -> Result<&[u8], Malformed> {
    if encoded.first() == Some(&CHAIN) { Err(Malformed) } else { Ok(encoded) }
}

fn put_tagged(out: &mut Vec<u8>, tag: u8, payload: &[u8]) {
    out.push(tag);
    out.extend_from_slice(payload);
}

fn put_expiry(out: &mut Vec<u8>, expiry: ExpiryChange) {
    match expiry {
        ExpiryChange::Keep => out.push(0),
        ExpiryChange::Clear => out.push(1),
        ExpiryChange::At(at) => put_tagged(out, 2, &at.0.to_le_bytes()),
    }
}

/// Returns `context` if it is a valid encoded [`CausalContext`].
fn validate_context(context: &[u8]) -> Result<&[u8], Malformed> {
    CausalContext::decode(context).map(|_| context).map_err(|_| Malformed)
}

/// Reads the expiry of a newly written value, for which [`ExpiryChange::Keep`] is invalid.
fn read_new_expiry(reader: &mut Reader<'_>) -> Result<Option<UnixMillis>, Malformed> {
    match read_expiry(reader)? {
        ExpiryChange::Clear => Ok(None),
        ExpiryChange::At(at) => Ok(Some(at)),
        ExpiryChange::Keep => Err(Malformed),
    }
}

fn read_expiry(reader: &mut Reader<'_>) -> Result<ExpiryChange, Malformed> {
    match reader.u8()? {
        0 => Ok(ExpiryChange::Keep),
        1 => Ok(ExpiryChange::Clear),
        2 => Ok(ExpiryChange::At(UnixMillis(reader.u64()?))),
        _ => Err(Malformed),
    }
}
