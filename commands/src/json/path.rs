//! Paths into a document. `serde_json_path` evaluates RFC 9535. This module translates Redis's dialect to it, and bounds
//! the cost of an evaluation in advance.

use hashbrown::HashMap;
use serde_json::Value;
use serde_json_path::JsonPath;

use super::document::{Document, Size};
use crate::args::printable;
use crate::error::{CommandError, text_error};

const BYTES_MAX: usize = 16 << 10;
/// The parser backtracks, so its time is exponential in the nesting of brackets and parentheses.
const NESTING_MAX: usize = 6;
/// The limit on the values that an evaluation may visit in the worst case.
const COST_MAX: usize = 16 << 20;
/// A regular expression is compiled for each value.
const REGEX_COST: usize = 256;
/// The cost of the largest expression that the `regex` crate compiles.
const REGEX_COST_MAX: usize = COST_MAX / 32;
const TOO_COMPLEX: CommandError = CommandError::text(
    "ERR the path is too complex for this document: use fewer recursive descents, unions and nested filters",
);

pub(super) struct Path<'a> {
    pub(super) text: &'a str,
    /// A legacy path does not start with `$`. Commands reply with one result for it, instead of an array.
    pub(super) is_legacy: bool,
    translation: Translation,
    query: JsonPath,
}

impl<'a> Path<'a> {
    pub(super) fn parse(arg: &'a [u8]) -> Result<Path<'a>, CommandError> {
        let invalid =
            |reason: &str| text_error(format!("ERR invalid JSON path '{}': {reason}", printable(arg)));
        let text = str::from_utf8(arg)
            .ok()
            .filter(|text| text.len() <= BYTES_MAX)
            .ok_or_else(|| invalid("too long, or not UTF-8"))?;
        let segments = text.strip_prefix('$').filter(|rest| rest.is_empty() || rest.starts_with(['.', '[']));
        let translation = match segments.unwrap_or(text) {
            "" | "." => Translation::of(""),
            segments if segments.starts_with(['.', '[']) => Translation::of(segments),
            name => Translation::of(&format!(".{name}")),
        }
        .ok_or_else(|| invalid("unbalanced, or nested too deeply"))?;
        let query = JsonPath::parse(&translation.text).map_err(|error| invalid(error.message()))?;
        Ok(Path { text, is_legacy: segments.is_none(), translation, query })
    }

    /// Parses a path that is the only argument, and defaults to the legacy root.
    pub(super) fn optional(args: &[&'a [u8]]) -> Result<Path<'a>, CommandError> {
        match args {
            [] => Path::parse(b"."),
            [path] => Path::parse(path),
            _ => Err(CommandError::SYNTAX),
        }
    }

    pub(super) fn is_root(&self) -> bool {
        self.translation.text == "$"
    }

    pub(super) fn not_found(&self) -> CommandError {
        text_error(format!("ERR Path '{}' does not exist", printable(self.text.as_bytes())))
    }

    pub(super) fn select<'d>(&self, document: &'d Document) -> Result<Vec<&'d Value>, CommandError> {
        (self.translation.cost(document.size) <= COST_MAX)
            .then(|| self.query.query(&document.root).all())
            .ok_or(TOO_COMPLEX)
    }

    /// The path without its last segment, and the name that this segment selects. Fails unless it is a single name.
    pub(super) fn split_last_name(&self) -> Result<(Path<'_>, String), CommandError> {
        let (parent, last) = self.translation.text.split_at(self.translation.last_segment_start);
        match serde_json::from_str::<[Value; 1]>(last) {
            Ok([Value::String(name)]) if !parent.ends_with('.') => {
                Ok((Path::parse(parent.as_bytes())?, name))
            }
            Ok([Value::Number(_)]) => Err(CommandError::text("ERR array index out of range")),
            _ => Err(CommandError::text("ERR wrong static path")),
        }
    }

    /// Calls `change` once for each selected value, innermost first, and returns the results in the order of selection.
    /// Each call may add data of the size `growth`.
    pub(super) fn update<T>(
        &self,
        document: &mut Document,
        growth: Size,
        mut change: impl FnMut(&mut Value) -> T,
    ) -> Result<Vec<T>, CommandError> {
        let (ranks, mut results) = (self.ranks(document)?, Vec::new());
        growth.check(ranks.len())?;
        visit(&mut document.root, &mut |value| {
            results.extend(ranks.get(&address(value)).map(|rank| (*rank, change(value))));
        });
        results.sort_unstable_by_key(|(rank, _)| *rank);
        Ok(results.into_iter().map(|(_, result)| result).collect())
    }

    /// Removes the selected values. Returns their number, not counting those within others.
    pub(super) fn remove(&self, document: &mut Document) -> Result<usize, CommandError> {
        self.ranks(document).map(|ranks| remove_below(&mut document.root, &ranks))
    }

    /// The position of each selected value in the selection, by address. Changing a value moves only its descendants.
    fn ranks(&self, document: &Document) -> Result<HashMap<usize, usize>, CommandError> {
        let mut ranks = HashMap::new();
        self.select(document)?
            .into_iter()
            .enumerate()
            .for_each(|(rank, value)| _ = ranks.entry(address(value)).or_insert(rank));
        Ok(ranks)
    }
}

fn address(value: &Value) -> usize {
    std::ptr::from_ref(value).addr()
}

fn children(value: &mut Value) -> impl Iterator<Item = &mut Value> {
    let (items, members) = match value {
        Value::Array(items) => (Some(items), None),
        other => (None, other.as_object_mut()),
    };
    items.into_iter().flatten().chain(members.into_iter().flat_map(serde_json::Map::values_mut))
}

fn visit(value: &mut Value, visitor: &mut impl FnMut(&mut Value)) {
    children(value).for_each(|child| visit(child, visitor));
    visitor(value);
}

fn remove_below(value: &mut Value, selected: &HashMap<usize, usize>) -> usize {
    let mut count = 0;
    let mut kept = Vec::from_iter(children(value).map(|child| {
        let is_kept = !selected.contains_key(&address(child));
        count += if is_kept { remove_below(child, selected) } else { 1 };
        is_kept
    }))
    .into_iter();
    match value {
        Value::Array(items) => items.retain(|_| kept.next() == Some(true)),
        Value::Object(members) => members.retain(|_, _| kept.next() == Some(true)),
        _ => {}
    }
    count
}

/// A path in the syntax of RFC 9535, and the features that multiply its cost.
#[derive(Default)]
struct Translation {
    text: String,
    last_segment_start: usize,
    descent_count: u32,
    /// The number of queries within filters that start at the root again, and may select several values.
    root_query_count: u32,
    /// The product of the numbers of selectors in all brackets that may select a value repeatedly.
    union_factor: usize,
    has_regex: bool,
    /// The cost of compiling all operands that may be regular expressions.
    pattern_cost: usize,
    /// Whether a filter has an operand that starts at the root. It may be as large as the document.
    has_root_operand: bool,
}

impl Translation {
    /// Quotes all names, and rewrites `a =~ b` as `search(a, b)`. Returns `None` if `rest` is unbalanced or too deep.
    fn of(mut rest: &str) -> Option<Translation> {
        let mut path = Translation { text: "$".into(), union_factor: 1, ..Translation::default() };
        // For each open bracket, its start and the start of its current operand.
        let (mut open, mut regex_depth, mut root_depth) = (Vec::<(usize, usize)>::new(), None, None);
        while let Some(next) = rest.chars().next() {
            rest = rest.strip_prefix(next)?;
            if matches!(next, ')' | ']' | '&' | '|') {
                path.text.extend(regex_depth.take_if(|depth| *depth == open.len()).map(|_| ')'));
                root_depth.take_if(|depth| *depth == open.len());
            }
            let (start, is_descent) = (path.text.len(), next == '.' && rest.starts_with('.'));
            path.root_query_count +=
                u32::from(root_depth.take_if(|_| is_descent || matches!(next, '*' | '?' | ':')).is_some());
            if open.is_empty() {
                path.last_segment_start = start;
            }
            match next {
                '.' if is_descent => {
                    path.descent_count += 1;
                    path.text += "..";
                }
                '.' if !open.is_empty() && path.text.ends_with(|last: char| last.is_ascii_digit()) => {
                    path.text.push(next);
                }
                '.' => {
                    let end = rest.find(|letter| {
                        matches!(letter, '.' | '[') || !open.is_empty() && " \t()],=!<>&|".contains(letter)
                    });
                    let name;
                    (name, rest) = rest.split_at(end.unwrap_or(rest.len()));
                    match name {
                        "" => rest.strip_prefix('[').map(drop)?,
                        "*" => {
                            path.root_query_count += u32::from(root_depth.take().is_some());
                            path.text += "[*]";
                        }
                        _ => path.text += &format!("[{}]", Value::from(name)),
                    }
                }
                '"' | '\'' => {
                    let string = take_string(&mut rest, next)?;
                    path.pattern_cost = path.pattern_cost.saturating_add(compilation_cost(&string));
                    path.text += &string;
                }
                '=' if rest.starts_with('~') && regex_depth.is_none() => {
                    path.text.insert_str(open.last()?.1, "search(");
                    (rest, regex_depth, path.has_regex) = (rest.strip_prefix('~')?, Some(open.len()), true);
                    path.text.push(',');
                }
                _ => {
                    path.has_regex |= next == '(' && path.text.ends_with("ch");
                    path.has_root_operand |= next == '$';
                    if matches!(next, '@' | '$' | 'v') && path.text.trim_end().ends_with(',') {
                        // The pattern comes from the document, directly or through `value()`.
                        path.pattern_cost = path.pattern_cost.saturating_add(REGEX_COST_MAX);
                    }
                    path.text.push(next);
                    match next {
                        '[' | '(' => (open.len() < NESTING_MAX).then(|| open.push((start, start + 1)))?,
                        ']' | ')' => {
                            path.union_factor = path
                                .union_factor
                                .saturating_mul(repetitions(path.text.get(open.pop()?.0..)?));
                        }
                        '?' | '&' | '|' => open.last_mut()?.1 = start + 1,
                        '$' => root_depth = Some(open.len()),
                        _ => {}
                    }
                }
            }
        }
        Some(path)
    }

    fn cost(&self, size: Size) -> usize {
        let factors = [
            size.values.saturating_pow(1 + self.root_query_count),
            size.depth.max(1).saturating_pow(self.descent_count.saturating_sub(1)),
            if self.has_regex { self.pattern_cost.max(REGEX_COST) } else { 1 },
            if self.has_root_operand { 1 + size.values / 8 + size.bytes / 256 } else { 1 },
        ];
        factors.into_iter().fold(self.union_factor, usize::saturating_mul)
    }
}

/// Estimates the cost of compiling `pattern`. Unicode classes are large, and counted repetitions are expanded.
fn compilation_cost(pattern: &str) -> usize {
    let class_count = pattern.split('\\').filter(|rest| rest.starts_with(['w', 'W', 'p', 'P', 'u'])).count();
    let counts = pattern.split('{').skip(1).filter_map(|rest| {
        rest.split('}').next()?.split(',').filter_map(|count| count.trim().parse::<usize>().ok()).max()
    });
    let cost =
        counts.fold(16 * pattern.len() + 4096 * class_count, |cost, count| cost.saturating_mul(count.max(1)));
    // An escaped code point may hide a repetition.
    if pattern.contains("\\u00") { REGEX_COST_MAX } else { cost.min(REGEX_COST_MAX) }
}

/// An upper bound on how often the bracketed `selectors` select one value.
fn repetitions(selectors: &str) -> usize {
    match serde_json::from_str::<Vec<String>>(selectors) {
        Ok(names) if itertools::Itertools::all_unique(&mut names.iter()) => 1,
        _ if selectors.starts_with('(') => 1,
        _ => selectors.split(',').count(),
    }
}

/// Takes the rest of a string that ends with `quote`, and returns it as a JSON string.
fn take_string(rest: &mut &str, quote: char) -> Option<String> {
    let (mut letters, mut string) = (rest.chars(), String::from('"'));
    loop {
        match letters.next()? {
            letter if letter == quote => break,
            '"' => string += "\\\"",
            '\\' => match letters.next()? {
                '\'' => string.push('\''),
                letter if "\"\\/bfnrtu".contains(letter) => string.extend(['\\', letter]),
                letter => string.extend(['\\', '\\', letter]),
            },
            letter if letter.is_ascii_control() => string += &format!("\\u{:04x}", u32::from(letter)),
            letter => string.push(letter),
        }
    }
    *rest = letters.as_str();
    Some(string + "\"")
}
