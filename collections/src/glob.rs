//! Redis's glob patterns (`KEYS`, `SCAN MATCH`, `CONFIG GET`).

use crate::CollectionError;

/// Maximum length in bytes of a client's pattern, from its first `*` or `[` onward.
const WILDCARD_PART_BYTES_MAX: usize = 512;

/// Checks that a client's pattern is not too expensive to match. Only the bytes from the first `*` or `[`
/// onward are limited, because matching may scan them again for every byte of the text.
///
/// # Errors
/// Fails if the part of the pattern that starts at the first `*` or `[` is too long.
pub fn check(pattern: &[u8]) -> Result<(), CollectionError> {
    let mut rest = pattern;
    loop {
        rest = match rest {
            [] | [b'*' | b'[', ..] => break,
            [b'\\', _, after @ ..] | [_, after @ ..] => after,
        };
    }
    if rest.len() > WILDCARD_PART_BYTES_MAX {
        return Err(CollectionError::text(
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
pub fn matches(pattern: &[u8], text: &[u8]) -> bool {
    // Remembering only the latest star suffices: a later star can consume anything that an earlier one could.
    let (mut pattern, mut text) = (pattern, text);
    // Where to resume when backtracking: the pattern after the latest star, and the text after the bytes that
    // this star has consumed so far.
    let mut star: Option<(&[u8], &[u8])> = None;
    loop {
        if let [b'*', rest @ ..] = pattern {
            let rest = skip_stars(rest);
            if rest.is_empty() {
                return true;
            }
            star = Some((rest, text));
            pattern = rest;
            continue;
        }
        let step = match text {
            [byte, after @ ..] => match_item(pattern, *byte).map(|rest| (rest, after)),
            [] if pattern.is_empty() => return true,
            [] => return false,
        };
        (pattern, text) = match (step, &mut star) {
            (Some(step), _) => step,
            // Backtrack: the star consumes one more byte.
            (None, Some((rest, from))) => {
                let [_, after @ ..] = *from else { return false };
                *from = after;
                (*rest, after)
            }
            (None, None) => return false,
        };
    }
}

/// Whether `pattern` has no special characters, and so matches only itself.
pub fn is_literal(pattern: &[u8]) -> bool {
    !pattern.iter().any(|byte| matches!(byte, b'*' | b'?' | b'[' | b'\\'))
}

fn skip_stars(pattern: &[u8]) -> &[u8] {
    let stars = pattern.iter().take_while(|byte| **byte == b'*').count();
    pattern.get(stars..).unwrap_or_default()
}

/// Matches `byte` against the first item of `pattern`: a `?`, a class, or a literal byte that may be escaped.
/// The item must not be a star. Returns the rest of the pattern on success.
fn match_item(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    match pattern {
        [] => None,
        [b'?', rest @ ..] => Some(rest),
        [b'[', b'^', rest @ ..] => {
            match_class(rest, byte).and_then(|(inside, rest)| (!inside).then_some(rest))
        }
        [b'[', rest @ ..] => match_class(rest, byte).and_then(|(inside, rest)| inside.then_some(rest)),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => (*literal == byte).then_some(rest),
    }
}

/// Matches `byte` against a class, such as `[a-z]`. `remaining_pattern` starts after the `[` or `[^` that
/// opens the class. Returns whether the class lists `byte`, and the remainder of the pattern after the
/// closing `]`.
fn match_class(mut rest: &[u8], byte: u8) -> Option<(bool, &[u8])> {
    let mut inside = false;
    loop {
        rest = match rest {
            [b'\\', literal, after @ ..] => {
                inside |= *literal == byte;
                after
            }
            [b']', after @ ..] => return Some((inside, after)),
            [] => return Some((inside, rest)),
            [low, b'-', high, after @ ..] => {
                inside |= (*low.min(high)..=*low.max(high)).contains(&byte);
                after
            }
            [literal, after @ ..] => {
                inside |= *literal == byte;
                after
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{is_literal, matches};

    fn check(pattern: &str, matching: &[&str], non_matching: &[&str]) {
        for text in matching {
            assert!(matches(pattern.as_bytes(), text.as_bytes()), "{pattern} matches {text}");
        }
        for text in non_matching {
            assert!(!matches(pattern.as_bytes(), text.as_bytes()), "{pattern} does not match {text}");
        }
    }

    #[test]
    fn patterns_match_as_in_redis() {
        check("", &[""], &["a"]);
        check("*", &["", "a", "abc"], &[]);
        check("h?llo", &["hello", "hallo"], &["hllo", "heello", "hell"]);
        check("h*llo", &["hllo", "heeeello"], &["hell", "hllo!"]);
        check("h[ae]llo", &["hello", "hallo"], &["hillo", "h[llo"]);
        check("h[^e]llo", &["hallo", "h^llo"], &["hello", "hllo"]);
        check("h[a-c]llo", &["hallo", "hbllo", "hcllo"], &["hdllo", "h-llo"]);
        check("h[c-a]llo", &["hbllo"], &["hdllo"]);
        check(r"h\*llo", &["h*llo"], &["hello"]);
        check(r"[\]]", &["]"], &["\\"]);
        check("a[bc", &["ab", "ac"], &["a", "ad", "abc"]);
        check("a*b*c", &["abc", "aXbXc", "abbcbc"], &["ab", "acb", "abcX"]);
        check("**a**", &["a", "xay"], &["", "b"]);
        check(r"a\", &[r"a\"], &["a"]);
        check("user:*:name", &["user:1:name", "user::name"], &["user:1:names"]);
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
            ([b'*', rest @ ..], _) => {
                (0..=text.len()).any(|taken| reference_matches(rest, text.split_at(taken).1))
            }
            ([b'?', rest @ ..], [_, after @ ..]) => reference_matches(rest, after),
            ([literal, rest @ ..], [byte, after @ ..]) => literal == byte && reference_matches(rest, after),
            _ => false,
        }
    }

    proptest! {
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
