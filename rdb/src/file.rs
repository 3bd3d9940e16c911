//! RDB files: a magic string with the version, a sequence of items that each start with a type byte or
//! opcode, and a checksum.

use std::io::{self, Read, Write};

use crc::{Digest, Table};

use crate::encode::{self, VERSION};
use crate::source::{CHECKSUM, Source};
use crate::value::{self, Dialect};
use crate::{Error, Unsupported, Value, payload};

/// The first RDB version whose files end with a checksum.
const SUMMED_VERSION_MIN: u32 = 5;

const SLOT: u8 = 244;
const FUNCTION: u8 = 245;
const MODULE: u8 = 247;
const IDLE: u8 = 248;
const FREQUENCY: u8 = 249;
const ABOUT: u8 = 250;
const SIZES: u8 = 251;
const EXPIRY_MS: u8 = 252;
const EXPIRY_SECONDS: u8 = 253;
const DATABASE: u8 = 254;
const END: u8 = 255;

/// An item of an RDB file.
#[derive(Clone, Debug, PartialEq)]
pub enum Item {
    Entry(Entry),
    /// The source code of a function library.
    Library(Vec<u8>),
}

#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    pub db: u64,
    pub key: Vec<u8>,
    /// The value, or its description if it is unsupported.
    pub value: Result<Value, Unsupported>,
    /// A Unix time in milliseconds.
    pub expiry_ms: Option<u64>,
}

/// A streaming RDB reader that iterates over [`FileItem`]s. Iteration ends after an error.
pub struct File<R> {
    source: Source<R>,
    version: u32,
    dialect: Dialect,
    db: u64,
    is_over: bool,
}

impl<R: Read> File<R> {
    /// Reads the file header from `input`, which should be buffered. Each value may use up to
    /// `value_bytes_max` of memory.
    ///
    /// # Errors
    /// [`Error::NotRdb`] if `input` is not an RDB file.
    pub fn open(input: R, value_bytes_max: u64) -> Result<File<R>, Error> {
        let mut source = Source::new(input, value_bytes_max);
        source.begin_sum();
        let name: [u8; 9] = source.array()?;
        let (dialect, digits) = match &name {
            [b'R', b'E', b'D', b'I', b'S', digits @ ..] => (Dialect::Redis, &digits[..]),
            [b'V', b'A', b'L', b'K', b'E', b'Y', digits @ ..] => (Dialect::Valkey, &digits[..]),
            _ => return Err(Error::NoDump),
        };
        let version = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok());
        Ok(File { source, version: version.ok_or(Error::NoDump)?, dialect, db: 0, is_over: false })
    }

    /// Returns the remaining input. Use it after the last item, to read the commands that follow an
    /// append-only file's RDB preamble.
    pub fn into_input(self) -> R {
        self.source.into_input()
    }

    fn read(&mut self) -> Result<Option<Item>, Error> {
        let mut expiry_ms = None;
        loop {
            let source = &mut self.source;
            source.begin_value();
            match source.byte()? {
                END => return self.finish().map(|()| None),
                DATABASE => self.db = source.length()?,
                // A time before 1970 is clamped to zero, which is expired all the same.
                EXPIRY_MS => expiry_ms = Some(i64::from_le_bytes(source.array()?).try_into().unwrap_or(0)),
                EXPIRY_SECONDS => {
                    let seconds = u64::try_from(i32::from_le_bytes(source.array()?)).unwrap_or(0);
                    expiry_ms = Some(seconds * 1_000);
                }
                SIZES => drop((source.length()?, source.length()?)),
                ABOUT => drop((source.string()?, source.string()?)),
                FREQUENCY => drop(source.byte()?),
                IDLE => drop(source.length()?),
                MODULE => drop(value::module(source)?),
                SLOT => drop((source.length()?, source.length()?, source.length()?)),
                FUNCTION => return Ok(Some(Item::Library(source.string()?))),
                code => {
                    let key = source.string()?;
                    let value = value::read(source, code, self.dialect)?;
                    return Ok(Some(Item::Entry(Entry { db: self.db, key, value, expiry_ms })));
                }
            }
        }
    }

    fn finish(&mut self) -> Result<(), Error> {
        let sum = self.source.end_sum();
        if self.version < SUMMED_VERSION_MIN {
            return Ok(());
        }
        // A writer with checksums disabled writes 0.
        match u64::from_le_bytes(self.source.array()?) {
            written if written != 0 && written != sum => Err(Error::Checksum),
            _ => Ok(()),
        }
    }
}

impl<R: Read> Iterator for File<R> {
    type Item = Result<Item, Error>;

    fn next(&mut self) -> Option<Result<Item, Error>> {
        if self.is_over {
            return None;
        }
        let item = self.read().transpose();
        self.is_over = !matches!(item, Some(Ok(_)));
        item
    }
}

/// A streaming RDB file writer.
pub struct Writer<W> {
    output: W,
    sum: Digest<'static, u64, Table<16>>,
    db: Option<u64>,
}

impl<W: Write> Writer<W> {
    /// Writes the file header to `output`, which should be buffered.
    pub fn new(output: W) -> io::Result<Writer<W>> {
        let mut writer = Writer { output, sum: CHECKSUM.digest(), db: None };
        writer.put(format!("REDIS{VERSION:04}").as_bytes())?;
        Ok(writer)
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.sum.update(bytes);
        self.output.write_all(bytes)
    }

    /// Adds a function library.
    pub fn library(&mut self, source: &[u8]) -> io::Result<()> {
        let mut bytes = vec![FUNCTION];
        encode::put_string(&mut bytes, source);
        self.put(&bytes)
    }

    /// Adds a key from its `DUMP` payload, `dump_payload`. Grouping keys by database makes the file smaller.
    ///
    /// # Errors
    /// [`Error::Checksum`] if the payload is corrupt. Nothing is written in that case.
    pub fn entry(&mut self, db: u64, key: &[u8], expiry_ms: Option<u64>, dumped: &[u8]) -> Result<(), Error> {
        let (content, _) = payload::split(dumped)?;
        let (code, value) = content.split_first().ok_or(Error::Truncated)?;
        let mut head = Vec::new();
        if self.db != Some(db) {
            head.push(DATABASE);
            encode::put_length(&mut head, db);
            self.db = Some(db);
        }
        if let Some(at) = expiry_ms {
            head.push(EXPIRY_MS);
            head.extend_from_slice(&at.to_le_bytes());
        }
        head.push(*code);
        encode::put_string(&mut head, key);
        self.put(&head)?;
        Ok(self.put(value)?)
    }

    /// Writes the end marker and checksum, and returns the output without flushing it.
    pub fn finish(mut self) -> io::Result<W> {
        self.put(&[END])?;
        self.output.write_all(&self.sum.finalize().to_le_bytes())?;
        Ok(self.output)
    }
}
