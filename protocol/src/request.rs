//! The arguments of one request: either borrowed from the read buffer, or copied out of it.

use std::fmt;
use std::io::Read;
use std::iter::FusedIterator;
use std::sync::Arc;

/// The byte range of one argument within its request.
///
/// 32 bits suffice, because [`crate::Limits::request_bytes_max`] is capped at `u32::MAX`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) start: u32,
    pub(crate) end: u32,
}

/// The arguments of one request, starting with the command name.
///
/// A borrowed view, which is cheap to copy and never allocates.
#[derive(Clone, Copy)]
pub struct Args<'a> {
    bytes: &'a [u8],
    spans: &'a [Span],
}

impl<'a> Args<'a> {
    pub(crate) fn new(bytes: &'a [u8], spans: &'a [Span]) -> Self {
        Self { bytes, spans }
    }

    /// The number of arguments, including the command name.
    #[inline]
    pub fn len(&self) -> usize {
        self.spans.len()
    }

    /// Whether there are no arguments.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// The argument at `index`, or `None` if it is out of range.
    #[inline]
    pub fn get(&self, index: usize) -> Option<&'a [u8]> {
        self.spans.get(index).map(|span| self.slice(*span))
    }

    /// The argument at `index`, or an empty slice if it is out of range. Use it when the number of arguments
    /// has already been checked.
    #[inline]
    pub fn arg(&self, index: usize) -> &'a [u8] {
        self.get(index).unwrap_or_default()
    }

    /// The arguments from `index` onward. The result is empty if `index` is out of range.
    #[inline]
    pub fn from(&self, index: usize) -> Self {
        Self { bytes: self.bytes, spans: self.spans.get(index..).unwrap_or_default() }
    }

    /// The arguments in order.
    #[inline]
    pub fn iter(&self) -> ArgsIter<'a> {
        ArgsIter { bytes: self.bytes, spans: self.spans.iter() }
    }

    /// A copy that outlives the read buffer.
    pub fn to_owned(&self) -> OwnedArgs {
        // The arguments lie in one buffer, in order. Copying them together with the few bytes between them is
        // faster than copying each.
        let (Some(first), Some(last)) = (self.spans.first(), self.spans.last()) else {
            return OwnedArgs::default();
        };
        let shift = |span: &Span| Span { start: span.start - first.start, end: span.end - first.start };
        let bytes = self.slice(Span { start: first.start, end: last.end }).to_vec();
        OwnedArgs { bytes, spans: self.spans.iter().map(shift).collect(), spilled_prefix: None }
    }

    /// The total size of all arguments, in bytes.
    pub fn bytes(&self) -> usize {
        self.iter().map(<[u8]>::len).sum()
    }

    #[inline]
    fn slice(&self, span: Span) -> &'a [u8] {
        slice(self.bytes, span)
    }
}

/// The part of `bytes` that `span` covers. The result is empty if the span is out of range, which happens
/// only if [`crate::Parser::args`] was given a different buffer than the one that was parsed.
#[inline]
fn slice(bytes: &[u8], span: Span) -> &[u8] {
    bytes.get(span.start as usize..span.end as usize).unwrap_or_default()
}

impl<'a> IntoIterator for Args<'a> {
    type Item = &'a [u8];
    type IntoIter = ArgsIter<'a>;

    #[inline]
    fn into_iter(self) -> ArgsIter<'a> {
        self.iter()
    }
}

impl fmt::Debug for Args<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter().map(|arg| arg.escape_ascii().to_string())).finish()
    }
}

/// Iterator over [`Args`].
#[derive(Clone)]
pub struct ArgsIter<'a> {
    bytes: &'a [u8],
    spans: std::slice::Iter<'a, Span>,
}

impl<'a> Iterator for ArgsIter<'a> {
    type Item = &'a [u8];

    #[inline]
    fn next(&mut self) -> Option<&'a [u8]> {
        self.spans.next().map(|span| slice(self.bytes, *span))
    }

    #[inline]
    fn size_hint(&self) -> (usize, Option<usize>) {
        self.spans.size_hint()
    }
}

impl DoubleEndedIterator for ArgsIter<'_> {
    #[inline]
    fn next_back(&mut self) -> Option<Self::Item> {
        self.spans.next_back().map(|span| slice(self.bytes, *span))
    }
}

impl ExactSizeIterator for ArgsIter<'_> {}
impl FusedIterator for ArgsIter<'_> {}

/// An owned copy of a request's arguments, for a command that still needs them after the read buffer has been
/// reused.
///
/// ```
/// let owned: gyre_protocol::OwnedArgs = ["SET", "key", "value"].into_iter().collect();
/// assert_eq!(owned.args().arg(1), b"key");
/// ```
#[derive(Debug, Clone, Default)]
pub struct OwnedArgs {
    bytes: Vec<u8>,
    spans: Vec<Span>,
    /// If set, the command's payload argument has only the bytes after these. The request cannot move to another node.
    pub spilled_prefix: Option<Arc<dyn SpilledPrefix>>,
}

/// The first bytes of a long argument, which are not in memory.
pub trait SpilledPrefix: fmt::Debug + Send + Sync {
    /// The number of bytes.
    fn bytes(&self) -> usize;

    /// A reader that starts at the first byte, and may block.
    fn open(&self) -> Box<dyn Read>;
}

impl Eq for OwnedArgs {}

impl PartialEq for OwnedArgs {
    fn eq(&self, other: &OwnedArgs) -> bool {
        self.from(0).eq(other.from(0))
    }
}

impl OwnedArgs {
    /// Copies `items`. Unlike `collect`, this allocates the exact capacity up front.
    pub fn from_slices<'a>(items: impl ExactSizeIterator<Item = &'a [u8]> + Clone) -> Self {
        let bytes = Vec::with_capacity(items.clone().map(<[u8]>::len).sum());
        Self { bytes, spans: Vec::with_capacity(items.len()), spilled_prefix: None }.extended_with(items)
    }

    fn extended_with(mut self, items: impl IntoIterator<Item: AsRef<[u8]>>) -> Self {
        for item in items {
            let fits = self.push(item.as_ref());
            debug_assert!(fits, "the arguments of one request must total less than 4 GiB");
        }
        self
    }

    /// The borrowed view that command handlers take.
    pub fn args(&self) -> Args<'_> {
        Args::new(&self.bytes, &self.spans)
    }

    /// The number of arguments, including the command name.
    pub fn len(&self) -> usize {
        self.spans.len()
    }

    /// Whether there are no arguments.
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// The argument at `index`, or an empty slice if it is out of range. Use it when the number of arguments
    /// has already been checked.
    pub fn get(&self, index: usize) -> &[u8] {
        self.args().arg(index)
    }

    /// The arguments from `index` onward.
    pub fn from(&self, index: usize) -> ArgsIter<'_> {
        self.args().from(index).iter()
    }

    /// Appends an argument. Returns `false`, without appending, if the total size would exceed 4 GiB.
    pub fn push(&mut self, arg: &[u8]) -> bool {
        let start = self.bytes.len();
        let (Ok(start), Ok(end)) = (u32::try_from(start), u32::try_from(start.saturating_add(arg.len())))
        else {
            return false;
        };
        self.bytes.extend_from_slice(arg);
        self.spans.push(Span { start, end });
        true
    }
}

impl<A: AsRef<[u8]>> FromIterator<A> for OwnedArgs {
    fn from_iter<I: IntoIterator<Item = A>>(items: I) -> Self {
        Self::default().extended_with(items)
    }
}

#[cfg(test)]
mod tests {
    use super::OwnedArgs;

    #[test]
    fn an_index_past_the_last_argument_yields_an_empty_result() {
        let owned: OwnedArgs = ["GET", "k"].into_iter().collect();
        let args = owned.args();
        assert_eq!(args.get(2), None);
        assert_eq!(args.arg(2), b"");
        assert!(args.from(7).is_empty());
        assert_eq!(args.from(1).arg(0), b"k");
    }

    #[test]
    fn an_owned_copy_equals_its_source() {
        let owned: OwnedArgs = ["MSET", "a", "", "b", "2"].into_iter().collect();
        assert_eq!(owned.args().to_owned(), owned);
        assert_eq!(owned.args().bytes(), 7);
        assert_eq!(owned.args().iter().next_back(), Some(b"2".as_slice()));
    }
}
