//! Reads and writes RDB files. A file consists of a magic string that includes the RDB version, a sequence of
//! items, and a checksum. An item that holds a key starts with the type code of the key's value, and every
//! other item starts with an opcode.

use std::io::{self, Read, Write};

use crc::{Digest, Table};

use crate::encode::{self, VERSION};
use crate::field_expiry::{self, VALKEY_EXPIRING_HASH};
use crate::payload::FUNCTION;
use crate::primitives;
use crate::recorder::{Payload, Recorder};
use crate::source::{CHECKSUM, Source};
use crate::value::{self, Dialect};
use crate::{Error, Unsupported, Value, payload};

/// The first RDB version whose files end with a checksum.
const CHECKSUM_VERSION_MIN: u32 = 5;

/// A collection that takes more memory than this stays encoded, however well its payload is compressed.
const SMALL_COLLECTION_BYTES_MAX: u64 = 8 << 20;

/// The size of the pieces in which a payload is copied to a file.
const COPY_BYTES: u64 = 64 << 10;

// The opcodes. Each one identifies a kind of item that does not hold a key.
const SLOT_INFO: u8 = 244;
const MODULE_AUX: u8 = 247;
const LRU_IDLE_TIME: u8 = 248;
const LFU_FREQUENCY: u8 = 249;
const AUX: u8 = 250;
const RESIZE_DB: u8 = 251;
const EXPIRY_MS: u8 = 252;
const EXPIRY_SECONDS: u8 = 253;
const SELECT_DB: u8 = 254;
const END: u8 = 255;

/// An item that [`RdbReader`] returns: a key or a function library.
#[derive(Clone, Debug, PartialEq)]
pub enum FileItem<W = Vec<u8>> {
    Entry(DumpEntry),
    /// A collection of at least [`LARGE_PAYLOAD_BYTES_MIN`](crate::LARGE_PAYLOAD_BYTES_MIN), or of eight times
    /// that once decoded, as a validated `DUMP` payload.
    LargeEntry(DumpEntry<W>),
    /// The source code of a function library.
    Library(Vec<u8>),
}

/// A key in an RDB file, with its value and expiry.
#[derive(Clone, Debug, PartialEq)]
pub struct DumpEntry<V = Result<Value, Unsupported>> {
    pub db: u64,
    pub key: Vec<u8>,
    /// The value, or a description of it if Gyre does not support it.
    pub value: V,
    /// The time at which the key expires, as a Unix time in milliseconds.
    pub expiry_ms: Option<u64>,
}

/// A streaming RDB reader that iterates over [`FileItem`]s. Iteration ends after an error. The payload of each large
/// collection is written to a new `W`, so the caller decides whether it takes memory.
pub struct RdbReader<R, W = Vec<u8>> {
    source: Source<Recorder<R, W>>,
    version: u32,
    dialect: Dialect,
    db: u64,
    is_finished: bool,
}

impl<R: Read, W: Write + Default> RdbReader<R, W> {
    /// Reads the file header from `input`, which should be buffered. Each value may use up to
    /// `value_bytes_max` bytes of memory.
    ///
    /// # Errors
    /// [`Error::NotRdb`] if `input` is not an RDB file.
    pub fn open(input: R, value_bytes_max: u64) -> Result<RdbReader<R, W>, Error> {
        let mut source = Source::new(Recorder::new(input), value_bytes_max);
        source.start_checksum();
        let magic: [u8; 9] = source.array()?;
        let (dialect, digits) = match &magic {
            [b'R', b'E', b'D', b'I', b'S', digits @ ..] => (Dialect::Redis, &digits[..]),
            [b'V', b'A', b'L', b'K', b'E', b'Y', digits @ ..] => (Dialect::Valkey, &digits[..]),
            _ => return Err(Error::NotRdb),
        };
        let version = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok());
        Ok(RdbReader { source, version: version.ok_or(Error::NotRdb)?, dialect, db: 0, is_finished: false })
    }

    /// Returns the remaining input. Call this method after the last item, to read the commands that follow an
    /// append-only file's RDB preamble.
    pub fn into_input(self) -> R {
        self.source.input.input
    }

    fn read_item(&mut self) -> Result<Option<FileItem<W>>, Error> {
        let mut expiry_ms = None;
        loop {
            let source = &mut self.source;
            source.begin_value();
            match source.byte()? {
                END => return self.verify_checksum().map(|()| None),
                SELECT_DB => self.db = source.length()?,
                // A time before 1970 is clamped to zero, so the key still counts as expired.
                EXPIRY_MS => expiry_ms = Some(i64::from_le_bytes(source.array()?).try_into().unwrap_or(0)),
                EXPIRY_SECONDS => {
                    let seconds = u64::try_from(i32::from_le_bytes(source.array()?)).unwrap_or(0);
                    expiry_ms = Some(seconds * 1_000);
                }
                RESIZE_DB => drop((source.length()?, source.length()?)),
                AUX => drop((source.string()?, source.string()?)),
                LFU_FREQUENCY => drop(source.byte()?),
                LRU_IDLE_TIME => drop(source.length()?),
                MODULE_AUX => source.length().and_then(|_| crate::modules::skip_items(source))?,
                SLOT_INFO => drop((source.length()?, source.length()?, source.length()?)),
                FUNCTION => return Ok(Some(FileItem::Library(source.string()?))),
                type_code => return self.read_entry(type_code, expiry_ms).map(Some),
            }
        }
    }

    fn read_entry(&mut self, type_code: u8, expiry_ms: Option<u64>) -> Result<FileItem<W>, Error> {
        let (db, key, source) = (self.db, self.source.string()?, &mut self.source);
        let value = if value::is_unbounded_collection(type_code, self.dialect) {
            source.input.start(type_code);
            let mut is_whole = true;
            let last_part = value::read(source, type_code, self.dialect, Some(&mut |_| is_whole = false))?;
            match source.input.finish(self.dialect, source.charged_bytes() > SMALL_COLLECTION_BYTES_MAX)? {
                Payload::Large(value) => {
                    return Ok(FileItem::LargeEntry(DumpEntry { db, key, value, expiry_ms }));
                }
                Payload::Small(_) if is_whole => last_part,
                // The first pass has checked the size.
                Payload::Small(payload) => Ok(payload::restore(&payload, u64::MAX)?),
            }
        } else {
            value::read(source, type_code, self.dialect, None)?
        };
        Ok(FileItem::Entry(DumpEntry { db, key, value, expiry_ms }))
    }

    fn verify_checksum(&mut self) -> Result<(), Error> {
        let checksum = self.source.finish_checksum();
        if self.version < CHECKSUM_VERSION_MIN {
            return Ok(());
        }
        // Redis stores 0 if checksums are disabled (`rdbchecksum no`).
        match u64::from_le_bytes(self.source.array()?) {
            stored_checksum if stored_checksum != 0 && stored_checksum != checksum => Err(Error::Checksum),
            _ => Ok(()),
        }
    }
}

impl<R: Read, W: Write + Default> Iterator for RdbReader<R, W> {
    type Item = Result<FileItem<W>, Error>;

    fn next(&mut self) -> Option<Result<FileItem<W>, Error>> {
        if self.is_finished {
            return None;
        }
        let item = self.read_item().transpose();
        self.is_finished = !matches!(item, Some(Ok(_)));
        item
    }
}

/// A streaming RDB file writer.
pub struct RdbWriter<W> {
    output: W,
    checksum: Digest<'static, u64, Table<16>>,
    db: Option<u64>,
    dialect: Dialect,
}

impl<W: Write> RdbWriter<W> {
    /// Writes the file header to `output`, which should be buffered.
    pub fn new(output: W, dialect: Dialect) -> io::Result<RdbWriter<W>> {
        let mut writer = RdbWriter { output, checksum: CHECKSUM.digest(), db: None, dialect };
        let magic =
            if dialect == Dialect::Valkey { "VALKEY080".into() } else { format!("REDIS{VERSION:04}") };
        writer.put(magic.as_bytes())?;
        Ok(writer)
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.checksum.update(bytes);
        self.output.write_all(bytes)
    }

    /// Adds a function library.
    pub fn add_library(&mut self, source: &[u8]) -> io::Result<()> {
        let mut bytes = vec![FUNCTION];
        primitives::put_string(&mut bytes, source);
        self.put(&bytes)
    }

    /// Adds a key whose value is given as a `DUMP` payload. The database number is written whenever it
    /// differs from that of the previous key, so the file is smaller if the keys are grouped by database.
    ///
    /// # Errors
    /// [`Error::Checksum`] if the payload is corrupt. Nothing is written in that case.
    pub fn add_entry(
        &mut self,
        db: u64,
        key: &[u8],
        expiry_ms: Option<u64>,
        dump_payload: &[u8],
    ) -> Result<(), Error> {
        self.add_large_entry(db, key, expiry_ms, || dump_payload, dump_payload.len() as u64)
    }

    /// Like [`RdbWriter::add_entry`], for a payload that is not in memory. `open` and `payload_bytes` are as for
    /// [`restore_in_parts`](crate::restore_in_parts).
    pub fn add_large_entry<R: Read>(
        &mut self,
        db: u64,
        key: &[u8],
        expiry_ms: Option<u64>,
        open: impl Fn() -> R,
        payload_bytes: u64,
    ) -> Result<(), Error> {
        let mut content = open().take(payload::verify(open(), payload_bytes)?.0);
        let mut type_code = [0];
        content.read_exact(&mut type_code)?;
        let needs_conversion = self.dialect == Dialect::Valkey && type_code == [encode::EXPIRING_HASH];
        let mut header = Vec::new();
        if self.db != Some(db) {
            header.push(SELECT_DB);
            primitives::put_length(&mut header, db);
            self.db = Some(db);
        }
        if let Some(expiry_ms) = expiry_ms {
            header.push(EXPIRY_MS);
            header.extend_from_slice(&expiry_ms.to_le_bytes());
        }
        header.push(if needs_conversion { VALKEY_EXPIRING_HASH } else { type_code[0] });
        primitives::put_string(&mut header, key);
        self.put(&header)?;
        if needs_conversion {
            let put = |bytes: &[u8]| self.put(bytes);
            return field_expiry::encode_hash(&open, payload_bytes, Dialect::Valkey, |at_ms| at_ms, put);
        }
        let mut piece = Vec::new();
        while content.by_ref().take(COPY_BYTES).read_to_end(&mut piece)? > 0 {
            self.put(&piece)?;
            piece.clear();
        }
        Ok(())
    }

    /// Writes the end marker and checksum, and returns the output without flushing it.
    pub fn finish(mut self) -> io::Result<W> {
        self.put(&[END])?;
        self.output.write_all(&self.checksum.finalize().to_le_bytes())?;
        Ok(self.output)
    }
}
