//! Redis's glob patterns (`KEYS`, `SCAN MATCH`, `CONFIG GET`).

use crate::error::CommandError;

/// Maximum length in bytes of a client's pattern, from its first `*` or `[` onward.
const WILDCARD_PART_BYTES_MAX: usize = 512;

/// Checks that a client's pattern is not too expensive to match. Only the bytes from the first `*` or `[`
/// onward are limited, because matching may scan them again for every byte of the text.
///
/// # Errors
/// Fails if the part of the pattern that starts at the first `*` or `[` is too long.
pub fn check_cost(pattern: &[u8]) -> Result<(), CommandError> {
    let mut remaining_pattern = pattern;
    loop {
        remaining_pattern = match remaining_pattern {
            [] | [b'*' | b'[', ..] => break,
            [b'\\', _, after_item @ ..] | [_, after_item @ ..] => after_item,
        };
    }
    if remaining_pattern.len() > WILDCARD_PART_BYTES_MAX {
        return Err(CommandError::text(
            "ERR pattern is too long: the limit is 512 bytes from the first '*' or '['",
        ));
    }
    Ok(())
}

/// Whether all of `text` matches `pattern`.
///
/// `*` matches any sequence of bytes, `?` one byte, and `[abc]`, `[a-z]` or `[^a]` one byte of a class; `\`
/// escapes the next byte. An unclosed class extends to the end of the pattern. Matching is bytewise and
/// case-sensitive.
///
/// This function supports the same pattern syntax as Redis's `stringmatchlen`, but does not recurse. It
/// backtracks only to the latest `*`, so it takes O(pattern × text) time and constant stack space. Redis
/// recurses once for each `*`, and to avoid a stack overflow it reports no match if a pattern needs more than
/// 1,000 levels of recursion (CVE-2024-31228). Such a pattern matches normally here.
///
/// If a client chooses both the pattern and the text, estimate the cost with [`cost_per_byte`] first, or use
/// a [`Matcher`].
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    // Remembering only the latest star suffices: a later star can consume anything that an earlier one could.
    let (mut pattern, mut text) = (pattern, text);
    // Where to resume when backtracking: the pattern after the latest star, and the text after the bytes that
    // this star has consumed so far.
    let mut backtrack_point: Option<(&[u8], &[u8])> = None;
    loop {
        if let [b'*', remaining_pattern @ ..] = pattern {
            let remaining_pattern = skip_stars(remaining_pattern);
            if remaining_pattern.is_empty() {
                return true;
            }
            backtrack_point = Some((remaining_pattern, text));
            pattern = remaining_pattern;
            continue;
        }
        let advanced_inputs = match text {
            [byte, remaining_text @ ..] => {
                match_item(pattern, *byte).map(|remaining_pattern| (remaining_pattern, remaining_text))
            }
            [] if pattern.is_empty() => return true,
            [] => return false,
        };
        (pattern, text) = match (advanced_inputs, &mut backtrack_point) {
            (Some(advanced_inputs), _) => advanced_inputs,
            // Backtrack: the star consumes one more byte.
            (None, Some((remaining_pattern, text_after_star))) => {
                let [_, remaining_text @ ..] = *text_after_star else { return false };
                *text_after_star = remaining_text;
                (*remaining_pattern, remaining_text)
            }
            (None, None) => return false,
        };
    }
}

/// The worst-case cost of [`matches()`] per byte of text: the number of bytes after the first `*` of
/// `pattern`, which backtracking may compare with every byte of the text. The cost is 0 for a pattern such as
/// `news.*`, whose matching time does not grow with the length of the text.
pub fn cost_per_byte(pattern: &[u8]) -> usize {
    pattern.iter().skip_while(|byte| **byte != b'*').skip(1).count()
}

/// A pattern that is compiled to match many texts, or long ones, in linear time. It accepts the same texts as
/// [`matches()`].
///
/// Uses the Shift-And algorithm (Baeza-Yates and Gonnet, "A New Approach to Text Searching", 1992), which
/// simulates a nondeterministic automaton with one bit per state. Bit *n* is set if the text so far matches
/// the first *n* items (literal bytes, `?` or classes) that follow the first star.
#[derive(Debug)]
pub struct Matcher<'a> {
    /// The items before the first star, which are matched directly.
    head: &'a [u8],
    /// For each byte value, the states that this byte can lead to. Empty if the pattern has no star.
    entered_by: Vec<States>,
    /// The states that are followed by a star, and so remain active whatever the next byte is.
    looping: States,
    /// The number of items after the first star, which is also the index of the accepting state.
    item_count: usize,
}

/// A set of states of a [`Matcher`].
type States = [u64; WILDCARD_PART_BYTES_MAX / 64];

fn insert(states: &mut States, state: usize) {
    *states.get_mut(state / 64).expect("the length of the pattern was checked") |= 1 << (state % 64);
}

fn contains(states: &States, state: usize) -> bool {
    states.get(state / 64).is_some_and(|word| word & 1 << (state % 64) != 0)
}

impl<'a> Matcher<'a> {
    /// Compiles `pattern`.
    ///
    /// # Errors
    /// The same as for [`check_cost`].
    pub fn new(pattern: &'a [u8]) -> Result<Matcher<'a>, CommandError> {
        check_cost(pattern)?;
        let mut remaining_pattern = pattern;
        while remaining_pattern.first().is_some_and(|byte| *byte != b'*') {
            remaining_pattern = skip_item(remaining_pattern);
        }
        let (head, _) = pattern.split_at(pattern.len() - remaining_pattern.len());
        let entered_by = vec![States::default(); if remaining_pattern.is_empty() { 0 } else { 256 }];
        let mut matcher = Matcher { head, entered_by, looping: States::default(), item_count: 0 };
        while let Some(&first) = remaining_pattern.first() {
            if first == b'*' {
                insert(&mut matcher.looping, matcher.item_count);
            } else {
                matcher.item_count += 1;
                for (byte, states) in (0..=u8::MAX).zip(&mut matcher.entered_by) {
                    if match_item(remaining_pattern, byte).is_some() {
                        insert(states, matcher.item_count);
                    }
                }
            }
            remaining_pattern = skip_item(remaining_pattern);
        }
        Ok(matcher)
    }

    /// Whether all of `text` matches the pattern.
    pub fn matches(&self, text: &[u8]) -> bool {
        let (mut head, mut text) = (self.head, text.iter());
        while !head.is_empty() {
            let Some(remaining_pattern) = text.next().and_then(|byte| match_item(head, *byte)) else {
                return false;
            };
            head = remaining_pattern;
        }
        if self.entered_by.is_empty() {
            return text.next().is_none();
        }
        let (mut active, ends_with_star) = (States::default(), contains(&self.looping, self.item_count));
        insert(&mut active, 0);
        for entered in text.filter_map(|byte| self.entered_by.get(usize::from(*byte))) {
            if ends_with_star && contains(&active, self.item_count) {
                break;
            }
            let mut carry = 0;
            let words = active.iter_mut().zip(entered).zip(&self.looping).take(self.item_count / 64 + 1);
            for ((word, entered), looping) in words {
                (*word, carry) = ((*word << 1 | carry) & entered | *word & looping, *word >> 63);
            }
        }
        contains(&active, self.item_count)
    }
}

/// `pattern` without its first item or star.
fn skip_item(pattern: &[u8]) -> &[u8] {
    match pattern {
        [] => pattern,
        [b'[', b'^', remaining_pattern @ ..] | [b'[', remaining_pattern @ ..] => {
            match_class(remaining_pattern, 0).1
        }
        [b'\\', _, remaining_pattern @ ..] | [_, remaining_pattern @ ..] => remaining_pattern,
    }
}

/// Whether `pattern` has no special characters, and so matches only itself.
pub fn is_literal(pattern: &[u8]) -> bool {
    !pattern.iter().any(|byte| matches!(byte, b'*' | b'?' | b'[' | b'\\'))
}

fn skip_stars(pattern: &[u8]) -> &[u8] {
    let star_count = pattern.iter().take_while(|byte| **byte == b'*').count();
    pattern.get(star_count..).unwrap_or_default()
}

/// Matches `byte` against the first item of `pattern`: a `?`, a class, or a literal byte that may be escaped.
/// The item must not be a star. Returns the rest of the pattern on success.
fn match_item(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    match pattern {
        [] => None,
        [b'?', remaining_pattern @ ..] => Some(remaining_pattern),
        [b'[', b'^', class @ ..] => {
            let (is_listed, remaining_pattern) = match_class(class, byte);
            (!is_listed).then_some(remaining_pattern)
        }
        [b'[', class @ ..] => {
            let (is_listed, remaining_pattern) = match_class(class, byte);
            is_listed.then_some(remaining_pattern)
        }
        [b'\\', literal, remaining_pattern @ ..] | [literal, remaining_pattern @ ..] => {
            (*literal == byte).then_some(remaining_pattern)
        }
    }
}

/// Matches `byte` against a class, such as `[a-z]`. `remaining_pattern` starts after the `[` or `[^` that
/// opens the class. Returns whether the class lists `byte`, and the remainder of the pattern after the
/// closing `]`.
fn match_class(mut remaining_pattern: &[u8], byte: u8) -> (bool, &[u8]) {
    let mut is_in_class = false;
    loop {
        remaining_pattern = match remaining_pattern {
            [b'\\', literal, after_item @ ..] => {
                is_in_class |= *literal == byte;
                after_item
            }
            [b']', after_item @ ..] => return (is_in_class, after_item),
            [] => return (is_in_class, remaining_pattern),
            [low, b'-', high, after_item @ ..] => {
                is_in_class |= (*low.min(high)..=*low.max(high)).contains(&byte);
                after_item
            }
            [literal, after_item @ ..] => {
                is_in_class |= *literal == byte;
                after_item
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{Matcher, cost_per_byte, is_literal, matches};

    fn check_pattern(pattern: &str, matching: &[&str], non_matching: &[&str]) {
        for text in matching {
            assert!(matches(pattern.as_bytes(), text.as_bytes()), "{pattern} should match {text}");
        }
        for text in non_matching {
            assert!(!matches(pattern.as_bytes(), text.as_bytes()), "{pattern} should not match {text}");
        }
    }

    #[test]
    fn patterns_match_as_in_redis() {
        check_pattern("", &[""], &["a"]);
        check_pattern("*", &["", "a", "abc"], &[]);
        check_pattern("h?llo", &["hello", "hallo"], &["hllo", "heello", "hell"]);
        check_pattern("h*llo", &["hllo", "heeeello"], &["hell", "hllo!"]);
        check_pattern("h[ae]llo", &["hello", "hallo"], &["hillo", "h[llo"]);
        check_pattern("h[^e]llo", &["hallo", "h^llo"], &["hello", "hllo"]);
        check_pattern("h[a-c]llo", &["hallo", "hbllo", "hcllo"], &["hdllo", "h-llo"]);
        check_pattern("h[c-a]llo", &["hbllo"], &["hdllo"]);
        check_pattern(r"h\*llo", &["h*llo"], &["hello"]);
        check_pattern(r"[\]]", &["]"], &["\\"]);
        check_pattern("a[bc", &["ab", "ac"], &["a", "ad", "abc"]);
        check_pattern("a*b*c", &["abc", "aXbXc", "abbcbc"], &["ab", "acb", "abcX"]);
        check_pattern("**a**", &["a", "xay"], &["", "b"]);
        check_pattern(r"a\", &[r"a\"], &["a"]);
        check_pattern("user:*:name", &["user:1:name", "user::name"], &["user:1:names"]);
    }

    #[test]
    fn a_pattern_with_many_stars_does_not_take_exponential_time() {
        let pattern = "*a".repeat(900) + "*b";
        assert!(!matches(pattern.as_bytes(), "a".repeat(20_000).as_bytes()));
        assert!(matches("*a".repeat(2_000).as_bytes(), "a".repeat(5_000).as_bytes()));
    }

    #[test]
    fn literal_patterns_are_detected() {
        assert!(is_literal(b"maxmemory"));
        for pattern in ["a*", "?", "[a]", r"\a"] {
            assert!(!is_literal(pattern.as_bytes()));
        }
    }

    /// Naive reference matcher for `?`, `*` and literals. It takes exponential time, so it is suitable only
    /// for short texts.
    fn reference_matches(pattern: &[u8], text: &[u8]) -> bool {
        match (pattern, text) {
            ([], []) => true,
            ([b'*', remaining_pattern @ ..], _) => (0..=text.len())
                .any(|consumed_len| reference_matches(remaining_pattern, text.split_at(consumed_len).1)),
            ([b'?', remaining_pattern @ ..], [_, remaining_text @ ..]) => {
                reference_matches(remaining_pattern, remaining_text)
            }
            ([literal, remaining_pattern @ ..], [byte, remaining_text @ ..]) => {
                literal == byte && reference_matches(remaining_pattern, remaining_text)
            }
            _ => false,
        }
    }

    #[test]
    fn cost_per_byte_counts_only_the_bytes_after_the_first_star() {
        assert_eq!(
            ["news", "news.*", "*.news", "a*b*"].map(|pattern| cost_per_byte(pattern.as_bytes())),
            [0, 0, 5, 2]
        );
    }

    #[test]
    fn a_pattern_compiles_only_up_to_the_length_limit() {
        let pattern = format!("{}*{}b", "p".repeat(1_000), "a".repeat(510));
        let matcher = Matcher::new(pattern.as_bytes()).unwrap();
        let text = |count| format!("{}{}b", "p".repeat(1_000), "a".repeat(count)).into_bytes();
        assert_eq!([509, 510, 1 << 20].map(|count| matcher.matches(&text(count))), [false, true, true]);
        assert!(Matcher::new(format!("{pattern}c").as_bytes()).is_err());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5_000))]

        #[test]
        fn compiled_and_uncompiled_patterns_match_the_same_texts(
            pattern in r"(\*|\*|a|b|\?|\[|\[\^|\]|-|\\){0,7}",
            texts in prop::collection::vec(r"[ab]{0,5}|[ab*\]\\-]{0,5}", 20),
        ) {
            let matcher = Matcher::new(pattern.as_bytes()).unwrap();
            for text in texts {
                assert_eq!(matcher.matches(text.as_bytes()), matches(pattern.as_bytes(), text.as_bytes()), "{text}");
            }
        }

        #[test]
        fn wildcards_match_as_in_the_reference_matcher(pattern in "[ab*?]{0,8}", text in "[ab]{0,10}") {
            let expected = reference_matches(pattern.as_bytes(), text.as_bytes());
            assert_eq!(matches(pattern.as_bytes(), text.as_bytes()), expected, "{pattern} {text}");
        }

        #[test]
        fn a_text_matches_the_pattern_formed_by_escaping_each_of_its_bytes(
            text in prop::collection::vec(any::<u8>(), 0..30),
        ) {
            let pattern: Vec<u8> = text.iter().flat_map(|byte| [b'\\', *byte]).collect();
            assert!(matches(&pattern, &text));
        }

        #[test]
        fn matching_terminates_for_any_pattern(pattern in "[\\[\\]^*?a-c\\\\-]{0,40}", text in "[a-c]{0,60}") {
            let _ = matches(pattern.as_bytes(), text.as_bytes());
            assert!(matches(b"*", text.as_bytes()));
        }
    }
}
