//! `SORT` and `SORT_RO`. They can read other keys, which this crate cannot do, so they run in steps:
//!
//! 1. [`SortOptions::parse`] parses the arguments.
//! 2. [`SortOptions::lookups`] lists the values to sort by (`BY`). The caller reads them.
//! 3. [`SortOptions::run`] sorts, and determines the values to return (`GET`) for the elements within `LIMIT`.
//!    The caller reads them.
//! 4. [`SortResult::values`] builds the reply, or the list to store ([`SortOptions::store`]).

use std::cmp::Ordering;

use gyre_storage::Kind;

use crate::words::{self, integer, is};
use crate::{Answer, Draft, Refusal};

/// The parsed arguments of `SORT`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sorting {
    by: By,
    descending: bool,
    alpha: bool,
    /// The offset and count of `LIMIT`.
    limit: Option<(i64, i64)>,
    get: Vec<Get>,
    /// The `STORE` destination. It becomes a list of the values, or is deleted if there are none. Missing
    /// values are stored as empty strings.
    pub store: Option<Vec<u8>>,
    /// Whether a script runs the command. If so, a set that would stay unsorted is returned in lexicographic
    /// order.
    pub is_for_script: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum By {
    #[default]
    Element,
    /// Do not sort.
    Nothing,
    Value(Pattern),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Get {
    Element,
    /// A pattern without `*`, which always yields nil.
    Nothing,
    Value(Pattern),
}

/// A key name in which `*` stands for the element, optionally followed by `->` and a hash field.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Pattern {
    before: Vec<u8>,
    after: Vec<u8>,
    field: Option<Vec<u8>>,
}

/// A value for the caller to read: a string, or a hash field. A key of another type counts as missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lookup {
    pub key: Vec<u8>,
    pub field: Option<Vec<u8>>,
}

/// The sorted elements within `LIMIT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sorted {
    elements: Vec<Vec<u8>>,
    get: Vec<Get>,
}

impl Sorting {
    /// Parses the arguments after the key. `may_store` is false for `SORT_RO`.
    pub fn parse(words: &[&[u8]], may_store: bool) -> Result<Sorting, Refusal> {
        let (mut sorting, mut rest) = (Sorting::default(), words);
        while let Some((option, arguments)) = rest.split_first() {
            rest = arguments;
            match (option, arguments) {
                _ if is(option, "asc") => sorting.descending = false,
                _ if is(option, "desc") => sorting.descending = true,
                _ if is(option, "alpha") => sorting.alpha = true,
                (_, [first, count, after @ ..]) if is(option, "limit") => {
                    sorting.limit = Some((integer(first)?, integer(count)?));
                    rest = after;
                }
                (_, [key, after @ ..]) if may_store && is(option, "store") => {
                    sorting.store = Some(key.to_vec());
                    rest = after;
                }
                (_, [pattern, after @ ..]) if is(option, "by") => {
                    // Any `BY` pattern without `*` disables sorting.
                    sorting.by = match Pattern::parse(pattern) {
                        Some(pattern) if sorting.by != By::Nothing => By::Value(pattern),
                        _ => By::Nothing,
                    };
                    rest = after;
                }
                (_, [pattern, after @ ..]) if is(option, "get") => {
                    sorting.get.push(match Pattern::parse(pattern) {
                        _ if *pattern == b"#" => Get::Element,
                        Some(pattern) => Get::Value(pattern),
                        None => Get::Nothing,
                    });
                    rest = after;
                }
                _ => return Err(Refusal::SYNTAX),
            }
        }
        Ok(sorting)
    }

    /// The values to sort by, one for each element of the list, set or sorted set. Empty if none are needed.
    pub fn lookups(&self, source: &Draft) -> Vec<Lookup> {
        match (&self.by, kind(source)) {
            (By::Value(pattern), Ok(kind)) => {
                elements(source, kind, 0, usize::MAX).map(|element| pattern.fill(element)).collect()
            }
            _ => Vec::new(),
        }
    }

    /// The memory that [`SortOptions::lookups`] allocates, in bytes, excluding the values that are looked up.
    pub fn lookups_bytes(&self, source: &Draft) -> usize {
        match (&self.by, kind(source)) {
            (By::Value(pattern), Ok(kind)) => {
                let element_bytes = elements(source, kind, 0, usize::MAX).map(<[u8]>::len).sum();
                pattern.lookups_bytes(source.len(kind), element_bytes)
            }
            _ => 0,
        }
    }

    /// Sorts `source`. `weights` are the values of [`SortOptions::lookups`], in the same order.
    pub fn run(&self, source: &Draft, weights: &[Option<Vec<u8>>]) -> Result<Sorted, Refusal> {
        let kind = kind(source)?;
        let length = source.len(kind);
        let (first, count) = self.limit.unwrap_or((0, -1));
        let first = usize::try_from(first).unwrap_or(0).min(length);
        let count = usize::try_from(count).unwrap_or(usize::MAX).min(length - first);
        let all = || elements(source, kind, 0, usize::MAX);
        // Stored results and results for scripts must be deterministic.
        let is_ordered_set = kind == Kind::Set && (self.store.is_some() || self.is_for_script);
        let sorted: Vec<&[u8]> = match &self.by {
            By::Nothing if is_ordered_set => self.sort(all().map(|element| (element, element)), Ord::cmp),
            By::Nothing => {
                let from = if self.descending { length - first - count } else { first };
                let mut range: Vec<&[u8]> = elements(source, kind, from, count).collect();
                if self.descending {
                    range.reverse();
                }
                return Ok(self.sorted(range.into_iter()));
            }
            By::Element if self.alpha => self.sort(all().map(|element| (element, element)), Ord::cmp),
            By::Value(_) if self.alpha => self.sort(weights.iter().zip(all()), Ord::cmp),
            By::Element => self.sort_by_number(all().map(|element| (Some(element), element)))?,
            By::Value(_) => self.sort_by_number(weights.iter().map(Option::as_deref).zip(all()))?,
        };
        Ok(self.sorted(sorted.into_iter().skip(first).take(count)))
    }

    fn sorted<'a>(&self, elements: impl Iterator<Item = &'a [u8]>) -> Sorted {
        Sorted { elements: elements.map(<[u8]>::to_vec).collect(), get: self.get.clone() }
    }

    /// Sorts by numeric weight, then by element. A missing weight counts as 0.
    fn sort_by_number<'a>(
        &self,
        pairs: impl Iterator<Item = (Option<&'a [u8]>, &'a [u8])>,
    ) -> Result<Vec<&'a [u8]>, Refusal> {
        let weigh = |(weight, element): (Option<&[u8]>, &'a [u8])| {
            Some(((weight.map_or(Some(0.0), words::weight)?, element), element))
        };
        let pairs: Option<Vec<_>> = pairs.map(weigh).collect();
        let pairs = pairs.ok_or(Refusal::text("ERR One or more scores can't be converted into double"))?;
        Ok(self.sort(pairs.into_iter(), |one, other| {
            one.0.partial_cmp(&other.0).unwrap_or(Ordering::Equal).then_with(|| one.1.cmp(other.1))
        }))
    }

    /// Sorts the elements by weight. The sort is stable.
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

impl Sorted {
    /// The memory that `GET` options add to [`SortResult::lookups`] and [`SortResult::values`], in bytes, excluding
    /// the values that are looked up.
    pub fn get_bytes(&self) -> usize {
        let (count, element_bytes) = (self.elements.len(), self.elements.iter().map(Vec::len).sum());
        let bytes = self.get.iter().map(|get| match get {
            Get::Element => element_bytes,
            Get::Nothing => 0,
            Get::Value(pattern) => pattern.lookups_bytes(count, element_bytes),
        });
        bytes.fold(0, |sum: usize, bytes| {
            sum.saturating_add(bytes).saturating_add(count * size_of::<Answer>())
        })
    }

    /// The values that the caller must read for the `GET` options.
    pub fn lookups(&self) -> Vec<Lookup> {
        let patterns = |element| {
            self.get.iter().filter_map(move |get| match get {
                Get::Value(pattern) => Some(pattern.fill(element)),
                Get::Element | Get::Nothing => None,
            })
        };
        self.elements.iter().flat_map(|element| patterns(element)).collect()
    }

    /// The values to return or store. `looked_up` are the values of [`SortResult::lookups`], in the same order.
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
    pub fn answer(self, looked_up: Vec<Option<Vec<u8>>>) -> Answer {
        let values = self.values(looked_up).into_iter();
        Answer::Array(values.map(|value| value.map_or(Answer::Nil, Answer::Bytes)).collect())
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

    /// The memory for the lookups of `count` elements with a total length of `element_bytes`.
    fn lookups_bytes(&self, count: usize, element_bytes: usize) -> usize {
        let own = self.before.len() + self.after.len() + self.field.as_ref().map_or(0, Vec::len);
        count.saturating_mul(size_of::<Lookup>() + own).saturating_add(element_bytes)
    }

    fn fill(&self, element: &[u8]) -> Lookup {
        Lookup { key: [&self.before, element, &self.after].concat(), field: self.field.clone() }
    }
}

/// The type of `source`. A missing key counts as a list.
fn kind(source: &Draft) -> Result<Kind, Refusal> {
    let kinds = [Kind::List, Kind::Set, Kind::SortedSet];
    kinds.into_iter().find(|kind| source.require(*kind).is_ok()).ok_or(Refusal::WRONG_TYPE)
}

/// Up to `count` elements from index `first`; those of a sorted set in score order.
fn elements(source: &Draft, kind: Kind, first: usize, count: usize) -> impl Iterator<Item = &[u8]> {
    let (by_place, by_score) = match kind {
        Kind::SortedSet => (None, Some(source.by_score(first))),
        _ => (Some(source.iter(kind, first)), None),
    };
    let elements = by_place.into_iter().flatten().chain(by_score.into_iter().flatten());
    elements.take(count).map(move |element| if kind == Kind::List { element.value() } else { element.name() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Keys, show, words};

    /// The reply to `SORT key options`, where key `w_b` has the value `b` and so on, but `w_c` is missing.
    fn sort(keys: &Keys, line: &str) -> String {
        let words = words(line);
        let read = |lookups: Vec<Lookup>| {
            let value = |lookup: Lookup| {
                let name = [lookup.key, lookup.field.unwrap_or_default()].concat();
                name.strip_prefix(b"w_").filter(|name| *name != b"c").map(<[u8]>::to_vec)
            };
            lookups.into_iter().map(value).collect::<Vec<_>>()
        };
        let source = keys.draft(words[0]);
        let sorted = Sorting::parse(&words[1..], true)
            .and_then(|sorting| sorting.run(&source, &read(sorting.lookups(&source))));
        show(sorted.map(|sorted| {
            let values = read(sorted.lookups());
            sorted.answer(values)
        }))
    }

    #[test]
    fn answers_are_those_of_redis() {
        let mut keys = Keys::default();
        keys.ask("rpush numbers 10 9 -1 0x10 9.0 1e1");
        keys.ask("rpush texts b c a b");
        keys.ask("hset hash a b");
        for (line, answer) in [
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
            assert_eq!(sort(&keys, line), answer, "{line}");
        }
        assert_eq!(Sorting::parse(&[b"store", b"key"], false), Err(Refusal::SYNTAX));
    }

    #[test]
    fn patterns_name_keys_and_fields() {
        for (pattern, key, field) in [
            ("w_*", "w_E", None),
            ("w_*_x->f", "w_E_x", Some("f")),
            ("*->", "E->", None),
            ("x->*", "x->E", None),
            ("*->f->*", "E", Some("f->*")),
        ] {
            let lookup = Pattern::parse(pattern.as_bytes()).unwrap().fill(b"E");
            let field = field.map(|field| field.as_bytes().to_vec());
            assert_eq!(lookup, Lookup { key: key.as_bytes().to_vec(), field }, "{pattern}");
        }
        assert_eq!(Pattern::parse(b"w_->f"), None);
    }
}
