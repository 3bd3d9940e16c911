//! `SORT` and `SORT_RO`. Their `BY` and `GET` options refer to other keys, which this module does not read. The
//! commands therefore run in steps, and the caller reads those keys between the steps:
//!
//! 1. [`SortOptions::parse`] parses the arguments.
//! 2. The caller applies [`SortOptions::weight_option`] to each element, which yields the values to sort by (`BY`).
//! 3. [`SortOptions::run`] sorts the elements and applies `LIMIT`.
//! 4. The caller applies the `GET` options to each remaining element.

use std::cmp::Ordering;
use std::ops::Range;

use gyre_storage::{Element, ElementKind, ElementScan, Sorter, Version, encode_score};

use crate::args::{self, is_keyword, parse_i64};
use crate::error::CommandError;
use crate::key_view::KeyView;
use crate::multi_key::list_element;

/// The parsed arguments of `SORT`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SortOptions {
    by: SortBy,
    is_descending: bool,
    /// `ALPHA`: sort lexicographically instead of numerically.
    is_alpha: bool,
    /// The offset and count of `LIMIT`.
    limit: Option<(i64, i64)>,
    /// The `GET` options, in the order in which they were given.
    pub(crate) get_options: Vec<GetOption>,
    /// The destination key of `STORE`. The key is set to a list of the resulting values, or is deleted if the
    /// result is empty. Missing values are stored as empty strings.
    pub destination: Option<Vec<u8>>,
    /// Whether the command was called by a script. If so, the members of a set are returned in lexicographic
    /// order even if `BY` disables sorting, so that the script is deterministic.
    pub is_for_script: bool,
}

/// What the elements are sorted by.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum SortBy {
    /// The element itself. This applies if there is no `BY` option.
    #[default]
    Element,
    /// The elements are not sorted, because the `BY` pattern has no `*`.
    Unsorted,
    /// The value that is looked up for the element with this pattern.
    Lookup(Pattern),
}

/// What one `GET` option returns for each element.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum GetOption {
    /// The element itself (`GET #`).
    Element,
    /// Always nil, because the pattern has no `*`.
    Nil,
    /// The value that is looked up for the element with this pattern.
    Lookup(Pattern),
}

/// A key name in which `*` stands for the element, optionally followed by `->` and a hash field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pattern {
    /// The part of the key name before the `*`.
    key_prefix: Vec<u8>,
    /// The part of the key name after the `*`.
    key_suffix: Vec<u8>,
    field: Option<Vec<u8>>,
}

/// A *lookup*, which identifies a value that the caller must read: the string at `key`, or `field` of the
/// hash at `key`. A key of another type counts as missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SortLookup {
    pub key: Vec<u8>,
    pub field: Option<Vec<u8>>,
}

impl SortOptions {
    /// Parses the arguments after the key. `may_store` is false for `SORT_RO`.
    pub fn parse(args: &[&[u8]], may_store: bool) -> Result<SortOptions, CommandError> {
        let (mut options, mut unparsed_args) = (SortOptions::default(), args);
        while let Some((option, operands)) = unparsed_args.split_first() {
            unparsed_args = operands;
            match (option, operands) {
                _ if is_keyword(option, "asc") => options.is_descending = false,
                _ if is_keyword(option, "desc") => options.is_descending = true,
                _ if is_keyword(option, "alpha") => options.is_alpha = true,
                (_, [offset, count, following_args @ ..]) if is_keyword(option, "limit") => {
                    options.limit = Some((parse_i64(offset)?, parse_i64(count)?));
                    unparsed_args = following_args;
                }
                (_, [key, following_args @ ..]) if may_store && is_keyword(option, "store") => {
                    options.destination = Some(key.to_vec());
                    unparsed_args = following_args;
                }
                (_, [pattern, following_args @ ..]) if is_keyword(option, "by") => {
                    // Any `BY` pattern without `*` disables sorting.
                    options.by = match Pattern::parse(pattern) {
                        Some(pattern) if options.by != SortBy::Unsorted => SortBy::Lookup(pattern),
                        _ => SortBy::Unsorted,
                    };
                    unparsed_args = following_args;
                }
                (_, [pattern, following_args @ ..]) if is_keyword(option, "get") => {
                    options.get_options.push(match Pattern::parse(pattern) {
                        _ if *pattern == b"#" => GetOption::Element,
                        Some(pattern) => GetOption::Lookup(pattern),
                        None => GetOption::Nil,
                    });
                    unparsed_args = following_args;
                }
                _ => return Err(CommandError::SYNTAX),
            }
        }
        Ok(options)
    }

    /// The option that yields the *weight* by which an element is sorted, if the order depends on other keys.
    pub(crate) fn weight_option(&self) -> Option<GetOption> {
        if let SortBy::Lookup(pattern) = &self.by { Some(GetOption::Lookup(pattern.clone())) } else { None }
    }

    /// Sorts `source`. With a [weight option](SortOptions::weight_option), `weights` has an [`optional_element`] for each
    /// of [`all_elements`]. The result consists of list elements.
    pub(crate) fn run(
        &self,
        source: &KeyView,
        mut weights: ElementScan,
    ) -> Result<ElementScan, CommandError> {
        let kind = kind(source)?;
        let length = source.len(kind);
        let (offset, count) = self.limit.unwrap_or((0, -1));
        let offset = usize::try_from(offset).unwrap_or(0).min(length);
        let count = usize::try_from(count).unwrap_or(usize::MAX).min(length - offset);
        // A set has no defined order, but a result that is stored or returned to a script must be
        // deterministic.
        let must_sort_set = kind == ElementKind::Set && (self.destination.is_some() || self.is_for_script);
        let space = &source.spill_space();
        if self.by == SortBy::Unsorted && !must_sort_set {
            let start = if self.is_descending { length - offset - count } else { offset };
            let range = elements(source, kind, start..start + count).reversed_if(self.is_descending);
            return Ok(ElementScan::spool(space, range.map(|element| list_element(text(&element)))));
        }
        // The sorted items have their encoded weight as their name.
        let mut sorter = Sorter::new(space, self.order());
        for element in elements(source, kind, 0..usize::MAX) {
            let weight =
                self.encode_weight(weights.next().as_ref().map_or(Some(text(&element)), optional_value))?;
            sorter.push(Element::new(element.id, element.version, &weight, text(&element)));
        }
        Ok(ElementScan::spool(
            space,
            sorter.sort([]).skip(offset).take(count).map(|item| list_element(item.value())),
        ))
    }

    /// Encodes `weight` as bytes that sort in ascending order. A missing weight counts as 0, or precedes all strings.
    fn encode_weight(&self, weight: Option<&[u8]>) -> Result<Vec<u8>, CommandError> {
        match (&self.by, self.is_alpha) {
            (SortBy::Unsorted, _) | (SortBy::Element, true) => Ok(Vec::new()),
            (SortBy::Lookup(_), true) => Ok(weight.map_or_else(Vec::new, |weight| [b"+", weight].concat())),
            (_, false) => match weight.map_or(Some(0.0), args::parse_sort_weight) {
                Some(number) => Ok(encode_score(number).to_be_bytes().into()),
                None => Err(CommandError::text("ERR One or more scores can't be converted into double")),
            },
        }
    }

    /// Elements with equal weights are ordered lexicographically, except with both `BY` and `ALPHA`.
    fn order(&self) -> fn(&Element, &Element) -> Ordering {
        match (self.has_external_weights() && self.is_alpha, self.is_descending) {
            (true, false) => |one, other| one.name().cmp(other.name()),
            (true, true) => |one, other| other.name().cmp(one.name()),
            (false, false) => |one, other| (one.name(), one.value()).cmp(&(other.name(), other.value())),
            (false, true) => |one, other| (other.name(), other.value()).cmp(&(one.name(), one.value())),
        }
    }

    /// Whether the order depends on other keys.
    pub(crate) fn has_external_weights(&self) -> bool {
        matches!(self.by, SortBy::Lookup(_))
    }
}

/// Represents a value that may be missing as a list element.
pub(crate) fn optional_element(value: Option<&[u8]>) -> Element {
    value.map_or_else(|| Element::new(list_element(b"").id, Version::ZERO, b"nil", b""), list_element)
}

/// The inverse of [`optional_element`].
pub(crate) fn optional_value(element: &Element) -> Option<&[u8]> {
    element.name().is_empty().then(|| element.value())
}

/// The elements of `source` before sorting.
pub(crate) fn all_elements(source: &KeyView) -> Result<ElementScan, CommandError> {
    Ok(elements(source, kind(source)?, 0..usize::MAX))
}

impl Pattern {
    /// Returns `None` if the pattern has no `*`.
    fn parse(pattern: &[u8]) -> Option<Pattern> {
        let star = pattern.iter().position(|&byte| byte == b'*')?;
        let (key_prefix, remaining_pattern) = pattern.split_at_checked(star)?;
        let remaining_pattern = remaining_pattern.get(1..)?;
        let arrow = remaining_pattern.windows(2).position(|bytes| bytes == b"->");
        let field =
            arrow.and_then(|arrow| remaining_pattern.get(arrow + 2..)).filter(|field| !field.is_empty());
        let key_suffix = if field.is_some() { remaining_pattern.get(..arrow?)? } else { remaining_pattern };
        Some(Pattern {
            key_prefix: key_prefix.to_vec(),
            key_suffix: key_suffix.to_vec(),
            field: field.map(<[u8]>::to_vec),
        })
    }

    /// The lookup that results from replacing `*` with `element`.
    pub(crate) fn substitute(&self, element: &[u8]) -> SortLookup {
        SortLookup { key: [&self.key_prefix, element, &self.key_suffix].concat(), field: self.field.clone() }
    }
}

/// The type of `source`. A missing key counts as an empty list.
fn kind(source: &KeyView) -> Result<ElementKind, CommandError> {
    let kinds = [ElementKind::List, ElementKind::Set, ElementKind::SortedSet];
    kinds.into_iter().find(|kind| source.check_kind(*kind).is_ok()).ok_or(CommandError::WRONG_TYPE)
}

/// The elements at `indexes`. A sorted set is traversed in score order.
fn elements(source: &KeyView, kind: ElementKind, indexes: Range<usize>) -> ElementScan {
    if kind == ElementKind::SortedSet {
        source.elements().scan_by_score(indexes)
    } else {
        source.scan(kind, indexes)
    }
}

/// The string that clients see for `element`.
pub(crate) fn text(element: &Element) -> &[u8] {
    if element.id.kind == ElementKind::List { element.value() } else { element.name() }
}

#[cfg(test)]
mod tests {
    use gyre_protocol::Reply;

    use super::*;
    use crate::testing::{Keyspace, format_reply, split_args};

    /// The reply to `SORT` with the arguments in `line`. A lookup of the key `w_<name>` yields `<name>`,
    /// followed by the hash field if the lookup has one. The exception is the key `w_c`, which does not
    /// exist.
    fn sort(keys: &Keyspace, line: &str) -> String {
        let args = split_args(line);
        let apply = |option: &GetOption, element: &Element| match option {
            GetOption::Element => element.clone(),
            GetOption::Nil => optional_element(None),
            GetOption::Lookup(pattern) => {
                let lookup = pattern.substitute(text(element));
                let name = [lookup.key, lookup.field.unwrap_or_default()].concat();
                optional_element(name.strip_prefix(b"w_").filter(|name| *name != b"c"))
            }
        };
        let source = keys.key_view(args[0]);
        format_reply(SortOptions::parse(&args[1..], true).and_then(|options| {
            let weights =
                all_elements(&source)?.filter_map(|element| Some(apply(&options.weight_option()?, &element)));
            let sorted = options.run(&source, Vec::from_iter(weights).into())?;
            let get_options =
                if options.get_options.is_empty() { vec![GetOption::Element] } else { options.get_options };
            let values =
                sorted.flat_map(|element| get_options.iter().map(move |option| apply(option, &element)));
            Ok(Reply::Array(
                values.map(|value| optional_value(&value).map_or(Reply::Null, Reply::bulk)).collect(),
            ))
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
        assert_eq!(SortOptions::parse(&[b"store", b"key"], false), Err(CommandError::SYNTAX));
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
