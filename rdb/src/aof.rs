//! Append-only files (AOF): a sequence of RESP commands, optionally preceded by an RDB preamble.

use std::io::{BufRead, Read};

use crate::Error;

const CORRUPT: Error = Error::Malformed("expected a RESP command");

/// Maximum size of a `*count` or `$length` line.
const LINE_BYTES_MAX: u64 = 64;
/// Maximum size of an annotation: a line that starts with `#`, such as a timestamp. Annotations are skipped.
const ANNOTATION_BYTES_MAX: u64 = 64 << 10;
/// At most this much memory is allocated for an argument before its bytes have been read, because the
/// announced length may be wrong.
const PREALLOCATION_BYTES_MAX: u64 = 64 << 10;

/// An iterator over the commands of an append-only file, each as a list of arguments.
///
/// Iteration ends after an error. [`Error::Truncated`] means that the last command was only partly written.
pub struct AofReader<R> {
    input: R,
    command_bytes_max: u64,
    is_finished: bool,
}

impl<R: BufRead> AofReader<R> {
    /// Reads commands from `input`. Each command may use up to `command_bytes_max` bytes of memory.
    pub fn new(input: R, command_bytes_max: u64) -> AofReader<R> {
        AofReader { input, command_bytes_max, is_finished: false }
    }

    /// Returns the unread input.
    pub fn into_input(self) -> R {
        self.input
    }

    fn read_line(&mut self, bytes_max: u64) -> Result<Vec<u8>, Error> {
        let mut line = Vec::new();
        self.input.by_ref().take(bytes_max).read_until(b'\n', &mut line)?;
        match line.strip_suffix(b"\n") {
            Some(text) => Ok(text.strip_suffix(b"\r").unwrap_or(text).to_vec()),
            None if (line.len() as u64) < bytes_max => Err(Error::Truncated),
            None => Err(CORRUPT),
        }
    }

    /// Reads a line that consists of `prefix` and a number.
    fn read_number_line(&mut self, prefix: u8) -> Result<u64, Error> {
        let line = self.read_line(LINE_BYTES_MAX)?;
        let digits = line.strip_prefix(&[prefix]).and_then(|digits| std::str::from_utf8(digits).ok());
        digits.and_then(|digits| digits.parse().ok()).ok_or(CORRUPT)
    }

    fn read_command(&mut self) -> Result<Option<Vec<Vec<u8>>>, Error> {
        loop {
            match self.input.fill_buf()?.first() {
                None => return Ok(None),
                Some(b'#') => drop(self.read_line(ANNOTATION_BYTES_MAX)?),
                Some(b'*') => break,
                Some(_) => return Err(CORRUPT),
            }
        }
        let (count, mut remaining_bytes, mut args) =
            (self.read_number_line(b'*')?, self.command_bytes_max, Vec::new());
        for _ in 0..count {
            let length = self.read_number_line(b'$')?;
            let needed_bytes = length.saturating_add(size_of::<Vec<u8>>() as u64);
            remaining_bytes = remaining_bytes
                .checked_sub(needed_bytes)
                .ok_or(Error::TooLarge { bytes_max: self.command_bytes_max })?;
            let mut arg =
                Vec::with_capacity(usize::try_from(length.min(PREALLOCATION_BYTES_MAX)).unwrap_or_default());
            self.input.by_ref().take(length).read_to_end(&mut arg)?;
            let mut terminator = [0; 2];
            self.input.read_exact(&mut terminator)?;
            if terminator != *b"\r\n" {
                return Err(CORRUPT);
            }
            args.push(arg);
        }
        Ok(Some(args))
    }
}

impl<R: BufRead> Iterator for AofReader<R> {
    type Item = Result<Vec<Vec<u8>>, Error>;

    fn next(&mut self) -> Option<Result<Vec<Vec<u8>>, Error>> {
        if self.is_finished {
            return None;
        }
        let command = self.read_command().transpose();
        self.is_finished = !matches!(command, Some(Ok(_)));
        command
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_all(file: &[u8]) -> (Vec<Vec<Vec<u8>>>, Option<Error>) {
        let (mut commands, mut error) = (Vec::new(), None);
        for command in AofReader::new(file, 999) {
            match command {
                Ok(args) => commands.push(args),
                Err(cause) => error = Some(cause),
            }
        }
        (commands, error)
    }

    #[test]
    fn the_complete_commands_before_a_truncated_command_are_read() {
        let file = b"#TS:1\r\n*1\r\n$4\r\nPING\r\n#TS:2\r\n*2\r\n$3\r\nGET\r\n$2\r\n\r\n\r\n";
        let expected = vec![vec![b"PING".to_vec()], vec![b"GET".to_vec(), b"\r\n".to_vec()]];
        let (commands, error) = read_all(file);
        assert!(commands == expected && error.is_none(), "{commands:?} {error:?}");
        for end in 30..file.len() {
            let (commands, error) = read_all(&file[..end]);
            assert!(commands == expected[..1] && matches!(error, Some(Error::Truncated)), "{end}: {error:?}");
        }
    }

    #[test]
    fn malformed_or_oversized_commands_are_rejected() {
        for file in
            [&b"PING\r\n"[..], b"P", b"*1\r\n$1\r\nab\r\n", b"*x\r\n", b"*1\r\n$9999\r\n", &[b'*'; 99]]
        {
            assert!(!matches!(read_all(file), (_, None | Some(Error::Truncated))), "{file:?}");
        }
    }
}
