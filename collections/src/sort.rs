//! `SORT` and `SORT_RO`. Their `BY` and `GET` options refer to other keys, which this crate cannot read. The
//! commands therefore run in steps, and the caller reads those keys between the steps:
//!
//! 1. [`SortOptions::parse`] parses the arguments.
//! 2. [`SortOptions::lookups`] lists the keys that hold the values to sort by (`BY`). The caller reads those
//!    keys.
//! 3. [`SortOptions::run`] sorts the elements and applies `LIMIT`. [`SortResult::lookups`] then lists the
//!    keys that hold the values to return (`GET`), and the caller reads those keys too.
//! 4. [`SortResult::values`] yields the values to reply with, or to store at [`SortOptions::destination`].

use std::cmp::Ordering;

use gyre_storage::ElementKind;

use crate::args::{self, integer, is};
use crate::{CollectionError, CollectionReply, KeyWriteSet};

/// The parsed arguments of `SORT`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SortOptions {
    by: By,
    descending: bool,
    /// `ALPHA`: sort lexicographically instead of numerically.
    alpha: bool,
    /// The offset and count of `LIMIT`.
    limit: Option<(i64, i64)>,
    /// The `GET` options, in the order in which they were given.
    get: Vec<Get>,
    /// The destination key of `STORE`. The key is set to a list of the resulting values, or is deleted if the
    /// result is empty. Missing values are stored as empty strings.
    pub store: Option<Vec<u8>>,
    /// Whether the command was called by a script. If so, the members of a set are returned in lexicographic
    /// order even if `BY` disables sorting, so that the script is deterministic.
    pub is_for_script: bool,
}

/// What the elements are sorted by.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum By {
    /// The element itself. This applies if there is no `BY` option.
    #[default]
    Element,
    /// The elements are not sorted, because the `BY` pattern has no `*`.
    Nothing,
    /// The value that is looked up for the element with this pattern.
    Value(Pattern),
}

/// What one `GET` option returns for each element.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Get {
    /// The element itself (`GET #`).
    Element,
    /// Always nil, because the pattern has no `*`.
    Nothing,
    /// The value that is looked up for the element with this pattern.
    Value(Pattern),
}

/// A key name in which `*` stands for the element, optionally followed by `->` and a hash field.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Pattern {
    /// The part of the key name before the `*`.
    before: Vec<u8>,
    /// The part of the key name after the `*`.
    after: Vec<u8>,
    field: Option<Vec<u8>>,
}

/// A *lookup*, which identifies a value that the caller must read: the string at `key`, or `field` of the
/// hash at `key`. A key of another type counts as missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SortLookup {
    pub key: Vec<u8>,
    pub field: Option<Vec<u8>>,
}

/// The sorted elements that remain after `LIMIT` has been applied, and the `GET` options to apply to them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SortResult {
    elements: Vec<Vec<u8>>,
    get: Vec<Get>,
}

impl SortOptions {
    /// Parses the arguments after the key. `may_store` is false for `SORT_RO`.
    pub fn parse(args: &[&[u8]], may_store: bool) -> Result<SortOptions, CollectionError> {
        let (mut options, mut rest) = (SortOptions::default(), args);
        while let Some((option, operands)) = rest.split_first() {
            rest = operands;
            match (option, operands) {
                _ if is(option, "asc") => options.descending = false,
                _ if is(option, "desc") => options.descending = true,
                _ if is(option, "alpha") => options.alpha = true,
                (_, [first, count, after @ ..]) if is(option, "limit") => {
                    options.limit = Some((integer(first)?, integer(count)?));
                    rest = after;
                }
                (_, [key, after @ ..]) if may_store && is(option, "store") => {
                    options.store = Some(key.to_vec());
                    rest = after;
                }
                (_, [pattern, after @ ..]) if is(option, "by") => {
                    // Any `BY` pattern without `*` disables sorting.
                    options.by = match Pattern::parse(pattern) {
                        Some(pattern) if options.by != By::Nothing => By::Value(pattern),
                        _ => By::Nothing,
                    };
                    rest = after;
                }
                (_, [pattern, after @ ..]) if is(option, "get") => {
                    options.get.push(match Pattern::parse(pattern) {
                        _ if *pattern == b"#" => Get::Element,
                        Some(pattern) => Get::Value(pattern),
                        None => Get::Nothing,
                    });
                    rest = after;
                }
                _ => return Err(CollectionError::SYNTAX),
            }
        }
        Ok(options)
    }

    /// Returns one lookup for each element of `source`. The lookup identifies the value to sort that element
    /// by. The result is empty unless the command has a `BY` pattern with `*`.
    pub fn lookups(&self, source: &KeyWriteSet) -> Vec<SortLookup> {
        match (&self.by, kind(source)) {
            (By::Value(pattern), Ok(kind)) => {
                elements(source, kind, 0, usize::MAX).map(|element| pattern.substitute(element)).collect()
            }
            _ => Vec::new(),
        }
    }

    /// The memory that [`SortOptions::lookups`] allocates, in bytes, excluding the values that are looked up.
    pub fn lookups_bytes(&self, source: &KeyWriteSet) -> usize {
        match (&self.by, kind(source)) {
            (By::Value(pattern), Ok(kind)) => {
                let element_bytes = elements(source, kind, 0, usize::MAX).map(<[u8]>::len).sum();
                pattern.lookups_bytes(source.len(kind), element_bytes)
            }
            _ => 0,
        }
    }

    /// Sorts `source`. The value by which an element is sorted is called its *weight*. `weights` are the
    /// values that the caller has read for [`SortOptions::lookups`], in the order of those lookups.
    pub fn run(
        &self,
        source: &KeyWriteSet,
        weights: &[Option<Vec<u8>>],
    ) -> Result<SortResult, CollectionError> {
        let kind = kind(source)?;
        let length = source.len(kind);
        let (first, count) = self.limit.unwrap_or((0, -1));
        let first = usize::try_from(first).unwrap_or(0).min(length);
        let count = usize::try_from(count).unwrap_or(usize::MAX).min(length - first);
        let all = || elements(source, kind, 0, usize::MAX);
        // A set has no defined order, but a result that is stored or returned to a script must be
        // deterministic.
        let must_sort_set = kind == ElementKind::Set && (self.store.is_some() || self.is_for_script);
        let sorted: Vec<&[u8]> = match &self.by {
            By::Nothing if must_sort_set => self.sort(all().map(|element| (element, element)), Ord::cmp),
            By::Nothing => {
                let from = if self.descending { length - first - count } else { first };
                let mut range: Vec<&[u8]> = elements(source, kind, from, count).collect();
                if self.descending {
                    range.reverse();
                }
                return Ok(self.to_result(range.into_iter()));
            }
            By::Element if self.alpha => self.sort(all().map(|element| (element, element)), Ord::cmp),
            By::Value(_) if self.alpha => self.sort(weights.iter().zip(all()), Ord::cmp),
            By::Element => self.sort_by_number(all().map(|element| (Some(element), element)))?,
            By::Value(_) => self.sort_by_number(weights.iter().map(Option::as_deref).zip(all()))?,
        };
        Ok(self.to_result(sorted.into_iter().skip(first).take(count)))
    }

    fn to_result<'a>(&self, elements: impl Iterator<Item = &'a [u8]>) -> SortResult {
        SortResult { elements: elements.map(<[u8]>::to_vec).collect(), get: self.get.clone() }
    }

    /// Sorts `(weight, element)` pairs by the numeric value of the weight, and returns the elements. Elements
    /// with equal weights are ordered lexicographically. A missing weight counts as 0.
    fn sort_by_number<'a>(
        &self,
        pairs: impl Iterator<Item = (Option<&'a [u8]>, &'a [u8])>,
    ) -> Result<Vec<&'a [u8]>, CollectionError> {
        let with_weight = |(weight, element): (Option<&[u8]>, &'a [u8])| {
            Some(((weight.map_or(Some(0.0), args::weight)?, element), element))
        };
        let pairs: Option<Vec<_>> = pairs.map(with_weight).collect();
        let pairs =
            pairs.ok_or(CollectionError::text("ERR One or more scores can't be converted into double"))?;
        Ok(self.sort(pairs.into_iter(), |one, other| {
            one.0.partial_cmp(&other.0).unwrap_or(Ordering::Equal).then_with(|| one.1.cmp(other.1))
        }))
    }

    /// Sorts `(weight, element)` pairs by weight, and returns the elements. The sort is stable.
    fn sort<'a, W>(
        &self,
        pairs: impl Iterator<Item = (W, &'a [u8])>,
        compare: impl Fn(&W, &W) -> Ordering,
    ) -> Vec<&'a [u8]> {
        let mut pairs: Vec<(W, &[u8])> = pairs.collect();
        pairs.sort_by(|(one, _), (other, _)| {
            let ordering = compare(one, other);
            if self.descending { ordering.reverse() } else { ordering }
        });
        pairs.into_iter().map(|(_, element)| element).collect()
    }
}

impl SortResult {
    /// The additional memory that [`SortResult::lookups`] and [`SortResult::values`] allocate because of the
    /// `GET` options, in bytes, excluding the values that are looked up.
    pub fn bytes_for_get_options(&self) -> usize {
        let (count, element_bytes) = (self.elements.len(), self.elements.iter().map(Vec::len).sum());
        let bytes = self.get.iter().map(|get| match get {
            Get::Element => element_bytes,
            Get::Nothing => 0,
            Get::Value(pattern) => pattern.lookups_bytes(count, element_bytes),
        });
        bytes.fold(0, |sum: usize, bytes| {
            sum.saturating_add(bytes).saturating_add(count * size_of::<CollectionReply>())
        })
    }

    /// The lookups that the caller must perform for the `GET` options.
    pub fn lookups(&self) -> Vec<SortLookup> {
        let patterns = |element| {
            self.get.iter().filter_map(move |get| match get {
                Get::Value(pattern) => Some(pattern.substitute(element)),
                Get::Element | Get::Nothing => None,
            })
        };
        self.elements.iter().flat_map(|element| patterns(element)).collect()
    }

    /// The values to return or store. `looked_up_values` are the values that the caller has read for
    /// [`SortResult::lookups`], in the order of those lookups.
    pub fn values(self, looked_up: Vec<Option<Vec<u8>>>) -> Vec<Option<Vec<u8>>> {
        if self.get.is_empty() {
            return self.elements.into_iter().map(Some).collect();
        }
        let mut looked_up = looked_up.into_iter();
        let mut values = Vec::new();
        for element in &self.elements {
            values.extend(self.get.iter().map(|get| match get {
                Get::Element => Some(element.clone()),
                Get::Nothing => None,
                Get::Value(_) => looked_up.next().flatten(),
            }));
        }
        values
    }

    /// [`SortResult::values`] as a reply.
    pub fn into_reply(self, looked_up: Vec<Option<Vec<u8>>>) -> CollectionReply {
        let values = self.values(looked_up).into_iter();
        CollectionReply::Array(
            values.map(|value| value.map_or(CollectionReply::Nil, CollectionReply::Bytes)).collect(),
        )
    }
}

impl Pattern {
    /// Returns `None` if the pattern has no `*`.
    fn parse(pattern: &[u8]) -> Option<Pattern> {
        let star = pattern.iter().position(|&byte| byte == b'*')?;
        let (before, rest) = pattern.split_at_checked(star)?;
        let rest = rest.get(1..)?;
        let arrow = rest.windows(2).position(|bytes| bytes == b"->");
        let field = arrow.and_then(|arrow| rest.get(arrow + 2..)).filter(|field| !field.is_empty());
        let after = if field.is_some() { rest.get(..arrow?)? } else { rest };
        Some(Pattern { before: before.to_vec(), after: after.to_vec(), field: field.map(<[u8]>::to_vec) })
    }

    /// The number of bytes needed to hold the [`SortLookup`]s for `count` elements whose lengths add up to
    /// `element_bytes`.
    fn lookups_bytes(&self, count: usize, element_bytes: usize) -> usize {
        let pattern_bytes = self.before.len() + self.after.len() + self.field.as_ref().map_or(0, Vec::len);
        count.saturating_mul(size_of::<SortLookup>() + pattern_bytes).saturating_add(element_bytes)
    }

    /// The lookup that results from replacing `*` with `element`.
    fn substitute(&self, element: &[u8]) -> SortLookup {
        SortLookup { key: [&self.before, element, &self.after].concat(), field: self.field.clone() }
    }
}

/// The type of `source`. A missing key counts as a list.
fn kind(source: &KeyWriteSet) -> Result<ElementKind, CollectionError> {
    let kinds = [ElementKind::List, ElementKind::Set, ElementKind::SortedSet];
    kinds.into_iter().find(|kind| source.check_kind(*kind).is_ok()).ok_or(CollectionError::WRONG_TYPE)
}

/// Iterates over up to `count` elements, starting at `start_index`. A sorted set is traversed in score order.
fn elements(
    source: &KeyWriteSet,
    kind: ElementKind,
    first: usize,
    count: usize,
) -> impl Iterator<Item = &[u8]> {
    let (by_id, by_score) = match kind {
        ElementKind::SortedSet => (None, Some(source.by_score(first))),
        _ => (Some(source.iter(kind, first)), None),
    };
    let elements = by_id.into_iter().flatten().chain(by_score.into_iter().flatten());
    elements
        .take(count)
        .map(move |element| if kind == ElementKind::List { element.value() } else { element.name() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Keyspace, format_reply, split_args};

    /// The reply to `SORT` with the arguments in `line`. A lookup of the key `w_<name>` yields `<name>`,
    /// followed by the hash field if the lookup has one. The exception is the key `w_c`, which does not
    /// exist.
    fn sort(keys: &Keyspace, line: &str) -> String {
        let args = split_args(line);
        let read = |lookups: Vec<SortLookup>| {
            let value = |lookup: SortLookup| {
                let name = [lookup.key, lookup.field.unwrap_or_default()].concat();
                name.strip_prefix(b"w_").filter(|name| *name != b"c").map(<[u8]>::to_vec)
            };
            lookups.into_iter().map(value).collect::<Vec<_>>()
        };
        let source = keys.write_set(args[0]);
        let sorted = SortOptions::parse(&args[1..], true)
            .and_then(|options| options.run(&source, &read(options.lookups(&source))));
        format_reply(sorted.map(|sorted| {
            let values = read(sorted.lookups());
            sorted.into_reply(values)
        }))
    }

    #[test]
    fn replies_match_redis() {
        let mut keys = Keyspace::default();
        keys.query("rpush numbers 10 9 -1 0x10 9.0 1e1");
        keys.query("rpush texts b c a b");
        keys.query("hset hash a b");
        for (line, expected) in [
            ("numbers", "[-1 9 9.0 10 1e1 0x10]"),
            ("numbers desc limit 1 2", "[1e1 10]"),
            ("numbers alpha", "[-1 0x10 10 1e1 9 9.0]"),
            ("numbers by w_*", "[-1 9 9.0 10 1e1 0x10]"),
            ("numbers by none desc limit 1 2", "[9.0 0x10]"),
            ("numbers by none limit 5 9 get # get none get w_*->f", "[1e1 nil 1e1f]"),
            ("texts", "ERR One or more scores can't be converted into double"),
            ("texts by w_* alpha", "[c a b b]"),
            ("texts alpha get w_* limit 2 -1", "[b nil]"),
            ("none limit 0 1", "[]"),
            ("hash", "WRONGTYPE Operation against a key holding the wrong kind of value"),
            ("hash limit 1", "ERR syntax error"),
            ("hash limit 1 a", "ERR value is not an integer or out of range"),
        ] {
            assert_eq!(sort(&keys, line), expected, "{line}");
        }
        assert_eq!(SortOptions::parse(&[b"store", b"key"], false), Err(CollectionError::SYNTAX));
    }

    #[test]
    fn patterns_expand_to_a_key_and_an_optional_field() {
        for (pattern, key, field) in [
            ("w_*", "w_E", None),
            ("w_*_x->f", "w_E_x", Some("f")),
            ("*->", "E->", None),
            ("x->*", "x->E", None),
            ("*->f->*", "E", Some("f->*")),
        ] {
            let lookup = Pattern::parse(pattern.as_bytes()).unwrap().substitute(b"E");
            let field = field.map(|field| field.as_bytes().to_vec());
            assert_eq!(lookup, SortLookup { key: key.as_bytes().to_vec(), field }, "{pattern}");
        }
        assert_eq!(Pattern::parse(b"w_->f"), None);
    }
}
