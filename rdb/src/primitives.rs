//! The encodings of lengths and strings, of which all other encodings consist.

/// Appends a number in RDB's length encoding, which takes 1, 2, 5 or 9 bytes.
pub(crate) fn put_length(out: &mut Vec<u8>, length: u64) {
    match (u8::try_from(length), u16::try_from(length), u32::try_from(length)) {
        (Ok(length @ 0..=0x3f), ..) => out.push(length),
        (_, Ok(length @ 0..=0x3fff), _) => out.extend_from_slice(&(length | 0x4000).to_be_bytes()),
        (.., Ok(length)) => {
            out.push(0x80);
            out.extend_from_slice(&length.to_be_bytes());
        }
        _ => {
            out.push(0x81);
            out.extend_from_slice(&length.to_be_bytes());
        }
    }
}

pub(crate) fn put_string(out: &mut Vec<u8>, string: &[u8]) {
    put_length(out, string.len() as u64);
    out.extend_from_slice(string);
}
