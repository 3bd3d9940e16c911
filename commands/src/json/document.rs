//! A JSON document, which is stored as compact text in one element, and the limits on its size.

use std::io;

use gyre_storage::{Element, ElementId, ElementKind, Version};
use serde_json::Value;

use crate::error::{CommandError, text_error};
use crate::key_view::KeyView;

const ID: ElementId = ElementId { kind: ElementKind::Json, raw: 0 };
const BYTES_MAX: usize = 32 << 20;
/// A parsed value takes about a hundred bytes, however short its text is.
const VALUES_MAX: usize = 1 << 20;
/// The limit of `serde_json`.
const DEPTH_MAX: usize = 127;
/// A larger document is modified outside the event loop.
const INLINE_BYTES_MAX: usize = 256 << 10;
const REPLY_BYTES_MAX: usize = 2 * BYTES_MAX;

const TOO_LARGE: CommandError =
    CommandError::text("ERR a JSON document may have at most 32 MiB, 1048576 values and 127 levels");
pub(super) const REPLY_TOO_LARGE: CommandError =
    CommandError::text("ERR the reply is too large: use a more specific path");

/// The dimensions of a JSON text, which are measured without parsing it.
#[derive(Clone, Copy, Default)]
pub(super) struct Size {
    pub(super) bytes: usize,
    /// An upper bound on the number of values.
    pub(super) values: usize,
    pub(super) depth: usize,
}

impl Size {
    pub(super) fn of(text: &[u8]) -> Size {
        let (mut size, mut depth, mut is_in_string, mut bytes) =
            (Size { bytes: text.len(), values: 1, depth: 0 }, 0, false, text.iter());
        while let Some(byte) = bytes.next() {
            match byte {
                b'"' => is_in_string = !is_in_string,
                b'\\' => _ = bytes.next(),
                _ if is_in_string => {}
                b',' => size.values += 1,
                b'[' | b'{' => {
                    (size.values, size.depth, depth) =
                        (size.values + 1, size.depth.max(depth + 1), depth + 1);
                }
                b']' | b'}' => depth = depth.saturating_sub(1),
                _ => {}
            }
        }
        size
    }

    /// The total size of `texts`.
    pub(super) fn of_all(texts: &[&[u8]]) -> Size {
        texts.iter().map(|text| Size::of(text)).fold(Size::default(), |sum, size| Size {
            bytes: sum.bytes + size.bytes,
            values: sum.values + size.values,
            depth: sum.depth.max(size.depth),
        })
    }

    /// Fails if `count` copies exceed the limits of a document.
    pub(super) fn check(self, count: usize) -> Result<(), CommandError> {
        let fits = self.bytes.saturating_mul(count) <= BYTES_MAX
            && self.values.saturating_mul(count) <= VALUES_MAX
            && self.depth <= DEPTH_MAX;
        fits.then_some(()).ok_or(TOO_LARGE)
    }
}

/// Parses text from a client.
pub(crate) fn parse(text: &[u8]) -> Result<Value, CommandError> {
    Size::of(text).check(1).and_then(|()| parse_unchecked(text))
}

fn parse_unchecked(text: &[u8]) -> Result<Value, CommandError> {
    serde_json::from_slice(text).map_err(|error| text_error(format!("ERR {error}")))
}

/// The element for the document `text`, if that is valid.
pub(crate) fn to_element(text: &[u8]) -> Option<Element> {
    Some(Element::new(ID, Version::ZERO, b"", parse(text).ok()?.to_string().as_bytes()))
}

/// The text of the document in `key`, if the key exists.
pub(super) fn text(key: &KeyView) -> Result<Option<&[u8]>, CommandError> {
    key.check_kind(ID.kind).map(|()| key.get_by_id(ID).map(Element::value))
}

pub(super) fn store(key: &mut KeyView, root: &Value) -> Result<(), CommandError> {
    let text = root.to_string().into_bytes();
    Size::of(&text).check(1).map(|()| key.put_by_id(ID, b"", &text))
}

pub(super) fn delete(key: &mut KeyView) -> Result<bool, CommandError> {
    key.check_kind(ID.kind).map(|()| key.remove_by_id(ID))
}

/// Moves a write off the event loop if the document or `args` are large.
pub(super) fn offload_if_large(key: &KeyView, args: &[&[u8]]) -> Result<(), CommandError> {
    let bytes: usize = args.iter().copied().chain(text(key)?).map(<[u8]>::len).sum();
    if bytes > INLINE_BYTES_MAX { key.require_offload() } else { Ok(()) }
}

/// A parsed document.
pub(super) struct Document {
    pub(super) root: Value,
    pub(super) size: Size,
}

impl Document {
    pub(super) fn load(key: &KeyView) -> Result<Option<Document>, CommandError> {
        text(key)?.map(|text| Ok(Document { root: parse_unchecked(text)?, size: Size::of(text) })).transpose()
    }

    pub(super) fn load_existing(key: &KeyView) -> Result<Document, CommandError> {
        Document::load(key)?
            .ok_or(CommandError::text("ERR could not perform this operation on a key that doesn't exist"))
    }
}

/// Writes JSON with the formatting options of `JSON.GET`, up to a limit.
#[derive(Default)]
pub(super) struct Printer<'a> {
    pub(super) indent: &'a [u8],
    pub(super) newline: &'a [u8],
    pub(super) space: &'a [u8],
    pub(super) out: Vec<u8>,
    depth: usize,
}

impl io::Write for Printer<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.out.len() + bytes.len() > REPLY_BYTES_MAX {
            Err(io::ErrorKind::OutOfMemory.into())
        } else {
            self.out.write(bytes)
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Printer<'_> {
    pub(super) fn value(&mut self, value: &Value) -> Result<(), CommandError> {
        match value {
            Value::Array(items) => self.array(items),
            Value::Object(members) => {
                self.object(members.iter().map(|(name, value)| (name.as_str(), value)), Printer::value)
            }
            scalar => serde_json::to_writer(self, scalar).map_err(|_| REPLY_TOO_LARGE),
        }
    }

    pub(super) fn array<'v>(
        &mut self,
        items: impl IntoIterator<Item = &'v Value>,
    ) -> Result<(), CommandError> {
        self.sequence(*b"[]", items.into_iter(), Printer::value)
    }

    pub(super) fn object<'n, T>(
        &mut self,
        members: impl Iterator<Item = (&'n str, T)>,
        render: impl Fn(&mut Self, T) -> Result<(), CommandError>,
    ) -> Result<(), CommandError> {
        self.sequence(*b"{}", members, |printer, (name, value)| {
            serde_json::to_writer(&mut *printer, name).map_err(|_| REPLY_TOO_LARGE)?;
            printer.put(b":").and(printer.put(printer.space))?;
            render(printer, value)
        })
    }

    fn sequence<T>(
        &mut self,
        [open, close]: [u8; 2],
        items: impl Iterator<Item = T>,
        render: impl Fn(&mut Self, T) -> Result<(), CommandError>,
    ) -> Result<(), CommandError> {
        let mut separator = open;
        self.depth += 1;
        for item in items {
            self.put(&[std::mem::replace(&mut separator, b',')]).and(self.break_line())?;
            render(self, item)?;
        }
        self.depth -= 1;
        if separator == open { self.put(&[open]) } else { self.break_line() }.and(self.put(&[close]))
    }

    fn break_line(&mut self) -> Result<(), CommandError> {
        self.put(self.newline)?;
        (0..self.depth).try_for_each(|_| self.put(self.indent))
    }

    fn put(&mut self, bytes: &[u8]) -> Result<(), CommandError> {
        io::Write::write_all(self, bytes).map_err(|_| REPLY_TOO_LARGE)
    }
}
