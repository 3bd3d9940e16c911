//! The wire format of transaction requests that are forwarded to another node or worker, and of their
//! replies. Braces mean repetition. Counts and lengths are varints unless a type is given.
//!
//! ```text
//! request     = 0 u8 | id u64 | part_id u64 | options | routing state | { transaction }
//! transaction = is_exec u8 | count, { watched key } | count, { command }
//! command     = count, { length, argument }
//! replies     = { length u64, reply in RESP }
//! ```

use std::rc::Rc;

use gyre_cluster::level::Level;
use gyre_cluster::message::Levels;
use gyre_cluster::node::NodeId;
use gyre_cluster::wire::{Malformed, Reader, put_count, put_length_prefixed, put_option};
use gyre_commands::table;
use gyre_protocol::{OwnedArgs, Reply, Resp, Writer};
use gyre_storage::{Hlc, UnixMillis, varint};
use smallvec::SmallVec;

use crate::forwarding::ForwardedBy;
use crate::request::{Batching, ClientOptions, Request, Transaction, UNDECLARED_KEYS_MAX};
use crate::watch::{Existence, WatchedKey};

/// The first byte of an encoded request. No RESP request starts with it.
const REQUEST_MARKER: u8 = 0;
/// The first byte of an encoded [`Reply::Deferred`]. No RESP reply starts with it.
const DEFERRED_MARKER: u8 = 0;

/// Encodes `request`, which must not require the client's connection.
pub fn encode_request(request: &Request) -> Vec<u8> {
    let (options, out) = (&request.options, &mut Vec::with_capacity(request.memory_bytes()));
    out.push(REQUEST_MARKER);
    put_numbers(out, [request.id, request.part_id]);
    out.extend([options.levels.read_level().to_byte(), options.levels.write_level().to_byte(), options.db]);
    out.extend(
        [
            options.resp == Resp::Three,
            options.needs_select_permission,
            options.needs_changed_keys,
            options.accepts_deferred_reply,
        ]
        .map(u8::from),
    );
    put_option(out, options.user, |out, user| put_numbers(out, [user]));
    put_option(out, request.forwarded_by, |out, by| put_numbers(out, [by.node.0, by.at.0]));
    out.extend([request.batching as u8, request.is_pinned.into(), request.deferral_count]);
    put_count(out, request.undeclared_key_hashes.len());
    request.undeclared_key_hashes.iter().for_each(|&hash| put_numbers(out, [hash]));
    request.transactions.iter().for_each(|transaction| put_transaction(out, transaction));
    std::mem::take(out)
}

fn put_transaction(out: &mut Vec<u8>, transaction: &Transaction) {
    out.push(transaction.is_exec.into());
    varint::put(out, transaction.watched.len() as u64);
    for WatchedKey { db, key, digest, change_threshold, existence } in &transaction.watched {
        out.extend([*db, *existence as u8]);
        put_numbers(out, [*digest, change_threshold.0]);
        put_length_prefixed(out, key);
    }
    varint::put(out, transaction.commands().len() as u64);
    for (_, arguments) in transaction.commands() {
        varint::put(out, arguments.len() as u64);
        arguments.from(0).for_each(|argument| put_length_prefixed(out, argument));
    }
}

fn put_numbers<const N: usize>(out: &mut Vec<u8>, numbers: [u64; N]) {
    numbers.iter().for_each(|number| out.extend_from_slice(&number.to_le_bytes()));
}

/// The inverse of [`encode_request`].
///
/// # Errors
/// [`Malformed`] if `bytes` are not a request with at least one transaction.
pub fn decode_request(bytes: &[u8]) -> Result<Request, Malformed> {
    let reader = &mut Reader::new(bytes.strip_prefix(&[REQUEST_MARKER]).ok_or(Malformed)?);
    let (id, part_id) = (reader.u64()?, reader.u64()?);
    let (read, write) =
        Level::from_byte(reader.u8()?).zip(Level::from_byte(reader.u8()?)).ok_or(Malformed)?;
    let options = ClientOptions {
        levels: Levels { read: read.consistency, write: write.consistency, quorum_mode: write.quorum_mode },
        db: reader.u8()?,
        resp: read_variant(reader, &[Resp::Two, Resp::Three])?,
        needs_select_permission: reader.bool()?,
        needs_changed_keys: reader.bool()?,
        accepts_deferred_reply: reader.bool()?,
        user: reader.option(Reader::u64)?,
    };
    let mut request = Request {
        part_id,
        forwarded_by: reader.option(|reader| {
            Ok(ForwardedBy { node: NodeId(reader.u64()?), at: UnixMillis(reader.u64()?) })
        })?,
        batching: read_variant(reader, &[Batching::ByReplicas, Batching::ByKey, Batching::Contended])?,
        is_pinned: reader.bool()?,
        deferral_count: reader.u8()?,
        undeclared_key_hashes: reader.list(UNDECLARED_KEYS_MAX, Reader::u64)?,
        ..Request::new(id, options, [])
    };
    while request.transactions.is_empty() || reader.expect_end().is_err() {
        request.transactions.push(Rc::new(read_transaction(reader)?));
    }
    Ok(request)
}

fn read_transaction(reader: &mut Reader<'_>) -> Result<Transaction, Malformed> {
    let mut transaction = Transaction::default();
    transaction.is_exec = reader.bool()?;
    for _ in 0..reader.varint()? {
        transaction.watched.push(WatchedKey {
            db: reader.u8()?,
            existence: *Existence::ALL.get(usize::from(reader.u8()?)).ok_or(Malformed)?,
            digest: reader.u64()?,
            change_threshold: Hlc(reader.u64()?),
            key: reader.length_prefixed()?.to_vec(),
        });
    }
    for _ in 0..reader.varint()? {
        let arguments: SmallVec<_, 8> =
            (0..reader.varint()?).map(|_| reader.length_prefixed()).collect::<Result<_, _>>()?;
        let arguments = OwnedArgs::from_slices(arguments.iter().copied());
        transaction.push(table::resolve(arguments.args()).map_err(|_| Malformed)?, arguments);
    }
    Ok(transaction)
}

fn read_variant<T: Copy>(reader: &mut Reader<'_>, variants: &[T]) -> Result<T, Malformed> {
    variants.get(usize::from(reader.u8()?)).copied().ok_or(Malformed)
}

/// Appends `replies` to `out`, in the client's protocol version `resp`.
pub fn put_replies(out: &mut Vec<u8>, replies: &[Reply], resp: Resp) {
    for reply in replies {
        let length_offset = out.len();
        put_numbers(out, [0]);
        let reply_offset = out.len();
        if let Reply::Deferred { node, cursor } = *reply {
            out.push(DEFERRED_MARKER);
            put_numbers(out, [node, cursor]);
        } else {
            reply.write(&mut Writer::new(out, resp));
        }
        let length = (out.len() - reply_offset) as u64;
        out.get_mut(length_offset..reply_offset)
            .expect("the length was reserved")
            .copy_from_slice(&length.to_le_bytes());
    }
}

/// Reads the replies to `request` from the rest of `reader`. Errors and nulls are decoded, because metrics
/// and blocking commands examine them. Any other reply stays encoded, as a [`Reply::Raw`].
///
/// # Errors
/// [`Malformed`] if there are more replies than transactions.
pub fn read_replies(reader: &mut Reader<'_>, request: &Request) -> Result<Vec<Reply>, Malformed> {
    let mut replies = Vec::with_capacity(request.transactions.len());
    while replies.len() < request.transactions.len() && reader.expect_end().is_err() {
        let length = usize::try_from(reader.u64()?).map_err(|_| Malformed)?;
        replies.push(match reader.bytes(length)? {
            [b'-', error @ ..] => Reply::error(String::from_utf8_lossy(error.trim_ascii_end()).into_owned()),
            b"_\r\n" | b"$-1\r\n" => Reply::Null,
            [DEFERRED_MARKER, ids @ ..] if request.options.accepts_deferred_reply => {
                let ids = &mut Reader::new(ids);
                Reply::Deferred { node: ids.u64()?, cursor: ids.u64()? }
            }
            b"*-1\r\n" => Reply::NullArray,
            bytes => Reply::Raw(bytes.to_vec()),
        });
    }
    reader.expect_end().map(|()| replies)
}

#[cfg(test)]
mod tests {
    use gyre_cluster::level::{Consistency, QuorumMode};
    use gyre_storage::{Record, Version};

    use super::*;

    fn request(transaction_count: usize) -> Request {
        let (record, now) =
            (Record::from_register(Version { hlc: Hlc(1), node: u64::MAX }, None, Some(b"v")), UnixMillis(1));
        let watched =
            vec![WatchedKey::new(3, b"a\r\n", &record, now), WatchedKey::new(0, b"", &Record::ABSENT, now)];
        let mut transaction = Transaction::default();
        (transaction.is_exec, transaction.watched) = (true, watched);
        for line in ["SET k ", "DBSIZE", "MGET k l m"] {
            let arguments: OwnedArgs = line.split(' ').collect();
            transaction.push(table::resolve(arguments.args()).unwrap(), arguments);
        }
        let options = ClientOptions {
            db: 255,
            levels: Levels {
                read: Consistency::One,
                write: Consistency::All,
                quorum_mode: QuorumMode::Strict,
            },
            resp: Resp::Three,
            user: Some(u64::MAX),
            needs_select_permission: true,
            needs_changed_keys: false,
            accepts_deferred_reply: true,
        };
        Request {
            forwarded_by: Some(ForwardedBy { node: NodeId(u64::MAX), at: now }),
            batching: Batching::Contended,
            is_pinned: true,
            deferral_count: 3,
            undeclared_key_hashes: vec![7, u64::MAX],
            ..Request::new(u64::MAX, options, std::iter::repeat_n(Rc::new(transaction), transaction_count))
        }
    }

    #[test]
    fn a_request_round_trips_and_a_truncated_one_is_rejected() {
        assert_eq!(decode_request(&encode_request(&request(3))), Ok(request(3)));
        let bytes = encode_request(&request(1));
        for length in 0..bytes.len() {
            assert_eq!(decode_request(&bytes[..length]), Err(Malformed), "{length}");
        }
    }

    #[test]
    fn a_response_has_at_most_one_reply_per_transaction() {
        let mut bytes = Vec::new();
        assert_eq!(read_replies(&mut Reader::new(&bytes), &request(1)), Ok(Vec::new()));
        put_replies(&mut bytes, &[Reply::error("ERR no"), Reply::Integer(1)], Resp::Two);
        let replies = vec![Reply::error("ERR no"), Reply::Raw(b":1\r\n".to_vec())];
        assert_eq!(read_replies(&mut Reader::new(&bytes), &request(3)), Ok(replies));
        assert_eq!(read_replies(&mut Reader::new(&bytes), &request(1)), Err(Malformed));
    }
}
