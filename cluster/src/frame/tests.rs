//! Framing tests: messages round-trip no matter how the byte stream is split into reads, and hostile input is
//! rejected without using unbounded memory. A large message is sent as several *chunks*, and is *open* from
//! its first chunk until its last.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

const SMALL_LIMITS: FrameLimits =
    FrameLimits { message_bytes_max: 2_000_000, open_messages_max: 3, open_bytes_max: 1_000_000 };

type Message = (u8, Hlc, Vec<u8>);

fn buffered_bytes(reassembler: &Reassembler) -> usize {
    reassembler.partial_payloads().map(<[u8]>::len).sum()
}

/// Decodes all of `bytes`, delivering them in pieces, as a socket would. The sizes of the pieces cycle
/// through `read_sizes`.
fn decode_all(limits: FrameLimits, bytes: &[u8], read_sizes: &[usize]) -> Result<Vec<Message>, FrameError> {
    let mut reassembler = Reassembler::new(limits);
    let (mut buffer, mut messages, mut offset) = (Vec::new(), Vec::new(), 0);
    for read_size in read_sizes.iter().copied().cycle() {
        let end = (offset + read_size.max(1)).min(bytes.len());
        buffer.extend_from_slice(&bytes[offset..end]);
        offset = end;
        loop {
            let result = reassembler.next(&buffer)?;
            let message = result.message.map(|m| (m.kind, m.hlc, m.payload.into_owned()));
            let consumed = result.consumed_bytes;
            assert!(consumed <= buffer.len() && result.needed_bytes <= FRAME_HEADER_BYTES + FRAME_BYTES_MAX);
            buffer.drain(..consumed);
            match message {
                Some(message) => messages.push(message),
                None => break,
            }
        }
        if offset == bytes.len() {
            break;
        }
    }
    Ok(messages)
}

/// A payload of `length` bytes, filled with a repeating pattern.
fn patterned_payload(length: usize) -> Vec<u8> {
    (0u8..251).cycle().take(length).collect()
}

/// Appends a complete message to `outbox`, as a single frame or, if it is too large, as chunks.
fn write_whole_message(writer: &mut FrameWriter, kind: u8, hlc: Hlc, payload: &[u8], outbox: &mut Vec<u8>) {
    if !FrameWriter::needs_chunks(payload.len()) {
        return FrameWriter::write_message(kind, hlc, &[payload], outbox);
    }
    let (head, body) = payload.split_at(payload.len() / 3);
    let mut message = writer.begin(kind, head.to_vec(), body);
    while !writer.write_chunk(&mut message, hlc, outbox) {}
    assert_eq!(message.remaining_bytes(), 0);
}

#[test]
fn a_small_message_is_one_frame_and_is_decoded_without_copying() {
    let mut outbox = Vec::new();
    FrameWriter::write_message(7, Hlc(99), &[b"head", b"", b"tail"], &mut outbox);
    assert_eq!(outbox.len(), FRAME_HEADER_BYTES + 8);
    assert_eq!(&outbox[..6], [8, 0, 0, 0, 7, 0]);
    let result = Reassembler::default().next(&outbox).unwrap();
    let message = result.message.unwrap();
    assert!(matches!(message.payload, Cow::Borrowed(b"headtail")));
    assert_eq!((message.kind, message.hlc, result.consumed_bytes), (7, Hlc(99), outbox.len()));
}

#[test]
fn the_reassembler_reports_how_many_bytes_it_needs_for_an_incomplete_frame() {
    let mut outbox = Vec::new();
    FrameWriter::write_message(1, Hlc(1), &[b"abcdef"], &mut outbox);
    let mut reassembler = Reassembler::default();
    for prefix_len in 0..outbox.len() {
        let result = reassembler.next(&outbox[..prefix_len]).unwrap();
        let needed_bytes = if prefix_len < FRAME_HEADER_BYTES { FRAME_HEADER_BYTES } else { outbox.len() };
        assert_eq!(result, Reassembled { consumed_bytes: 0, message: None, needed_bytes });
    }
}

#[test]
fn chunked_messages_interleave_with_each_other_and_with_single_frame_messages() {
    let (mut writer, mut outbox) = (FrameWriter::new(SMALL_LIMITS), Vec::new());
    let (first_payload, second_payload) = (patterned_payload(700_000), patterned_payload(900_000));
    let mut first_message = writer.begin(1, first_payload[..10].to_vec(), &first_payload[10..]);
    let mut second_message = writer.begin(2, Vec::new(), second_payload.clone());
    let (mut is_first_done, mut is_second_done) = (false, false);
    while !(is_first_done && is_second_done) {
        is_first_done = is_first_done || writer.write_chunk(&mut first_message, Hlc(5), &mut outbox);
        FrameWriter::write_message(9, Hlc(6), &[b"between"], &mut outbox);
        write_whole_message(&mut writer, 8, Hlc(6), &first_payload[..300_000], &mut outbox);
        is_second_done = is_second_done || writer.write_chunk(&mut second_message, Hlc(7), &mut outbox);
    }
    let messages = decode_all(SMALL_LIMITS, &outbox, &[100_000]).unwrap();
    let messages_of_kind = |kind: u8| messages.iter().filter(|m| m.0 == kind).collect::<Vec<_>>();
    assert_eq!(messages_of_kind(1), [&(1, Hlc(5), first_payload.clone())]);
    assert_eq!(messages_of_kind(2), [&(2, Hlc(7), second_payload)]);
    assert_eq!(messages_of_kind(9).len(), 4);
    assert!(
        messages_of_kind(8).len() == 4 && messages_of_kind(8).iter().all(|m| m.2 == first_payload[..300_000])
    );
}

#[test]
fn the_limit_on_the_total_size_of_open_messages_does_not_count_the_largest_one() {
    let mut writer = FrameWriter::new(SMALL_LIMITS);
    assert!(
        writer.is_within_limit(SMALL_LIMITS.message_bytes_max)
            && !writer.is_within_limit(SMALL_LIMITS.message_bytes_max + 1)
    );
    let _largest_message = writer.begin(1, Vec::new(), patterned_payload(2_000_000));
    assert!(!writer.can_begin(1_000_001) && writer.can_begin(1_000_000));
    let mut smaller_message = writer.begin(1, Vec::new(), patterned_payload(600_000));
    assert!(!writer.can_begin(400_001) && writer.can_begin(400_000));
    while !writer.write_chunk(&mut smaller_message, Hlc(0), &mut Vec::new()) {}
    assert!(writer.can_begin(1_000_000));
    let _tiny_messages = [
        writer.begin(1, Vec::new(), patterned_payload(1)),
        writer.begin(1, Vec::new(), patterned_payload(1)),
    ];
    assert!(!writer.can_begin(1), "the number of open messages is limited too");
}

#[test]
fn chunked_messages_that_exceed_the_limits_of_the_link_are_rejected() {
    let first_chunk = |stream: u32, total: usize| {
        let mut bytes = Vec::new();
        write_chunk_header(1, Hlc(0), stream, 0, total, &mut bytes);
        bytes.resize(FRAME_HEADER_BYTES + FRAME_BYTES_MAX, 0);
        bytes
    };
    let mut reassembler = Reassembler::new(SMALL_LIMITS);
    for stream in 0..3 {
        assert!(reassembler.next(&first_chunk(stream, 300_000)).unwrap().message.is_none());
    }
    assert_eq!(reassembler.next(&first_chunk(3, 300_000)), Err(FrameError::OpenLimitExceeded));
    let mut reassembler = Reassembler::new(SMALL_LIMITS);
    reassembler.next(&first_chunk(0, 2_000_000)).unwrap();
    reassembler.next(&first_chunk(1, 900_000)).unwrap();
    assert_eq!(reassembler.next(&first_chunk(2, 300_000)), Err(FrameError::OpenLimitExceeded));
    assert!(
        buffered_bytes(&reassembler) <= 2 * FRAME_BYTES_MAX,
        "memory is proportional to the bytes received"
    );
    assert!(Reassembler::new(SMALL_LIMITS).next(&first_chunk(0, 2_000_001)).is_err());
}

#[test]
fn malformed_chunks_are_rejected() {
    let (mut writer, mut outbox) = (FrameWriter::default(), Vec::new());
    write_whole_message(&mut writer, 1, Hlc(0), &patterned_payload(600_000), &mut outbox);
    let frame_bytes = FRAME_HEADER_BYTES + FRAME_BYTES_MAX;
    let assert_rejected = |bytes: &[u8]| assert!(decode_all(SMALL_LIMITS, bytes, &[bytes.len()]).is_err());
    assert_rejected(&outbox[frame_bytes..]);
    assert_rejected(&[&outbox[..frame_bytes], &outbox[..frame_bytes]].concat());
    let mut with_changed_kind = outbox.clone();
    with_changed_kind[frame_bytes + 4] = 2;
    assert_rejected(&with_changed_kind);
    let mut with_early_last_flag = outbox.clone();
    with_early_last_flag[frame_bytes + 5] |= FLAG_LAST;
    assert_rejected(&with_early_last_flag);
    let mut with_unknown_flag = outbox.clone();
    with_unknown_flag[5] |= 8;
    assert_rejected(&with_unknown_flag);
    assert_rejected(&[0xff; FRAME_HEADER_BYTES]);
    assert_rejected(&[2, 0, 0, 0, 1, FLAG_CHUNK, 0, 0, 0, 0, 0, 0, 0, 0, 1, 1]);
}

/// Generates a message as its kind, its HLC timestamp and the lengths of the pieces of its payload.
fn message() -> impl Strategy<Value = (u8, u64, Vec<usize>)> {
    let part_length = prop_oneof![4 => 0usize..200, 1 => 200_000usize..400_000];
    (any::<u8>(), any::<u64>(), vec(part_length, 0..4))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn messages_round_trip_for_any_read_sizes(
        messages in vec(message(), 1..6),
        read_sizes in vec(1usize..300_000, 1..6),
    ) {
        let (mut writer, mut outbox, mut expected) = (FrameWriter::new(SMALL_LIMITS), Vec::new(), Vec::new());
        for (kind, hlc, lengths) in messages {
            let parts: Vec<Vec<u8>> = lengths.into_iter().map(patterned_payload).collect();
            write_whole_message(&mut writer, kind, Hlc(hlc), &parts.concat(), &mut outbox);
            expected.push((kind, Hlc(hlc), parts.concat()));
        }
        prop_assert_eq!(decode_all(SMALL_LIMITS, &outbox, &read_sizes), Ok(expected));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn the_reassembler_never_panics_or_buffers_more_than_it_received_on_hostile_input(
        frames in vec((0u32..40, 0u8..3, 0u8..9, vec(0u8..3, 0..40)), 0..20),
        noise in vec(any::<u8>(), 0..60),
    ) {
        let mut bytes = Vec::new();
        for (length, kind, flags, payload) in frames {
            bytes.extend_from_slice(&length.to_le_bytes());
            bytes.extend_from_slice(&[kind, flags, 0, 0, 0, 0, 0, 0, 0, 0]);
            bytes.extend_from_slice(&payload);
        }
        bytes.extend_from_slice(&noise);
        let (mut reassembler, mut offset) = (Reassembler::new(SMALL_LIMITS), 0);
        while let Ok(result) = reassembler.next(&bytes[offset..]) {
            offset += result.consumed_bytes;
            prop_assert!(buffered_bytes(&reassembler) <= offset);
            if result.message.is_none() {
                break;
            }
        }
    }
}
