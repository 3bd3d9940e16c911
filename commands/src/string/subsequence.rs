//! The longest common subsequence (LCS) of two strings, computed by dynamic programming as in Redis.
//!
//! If there are several longest common subsequences, backtracking breaks ties in the same way as in Redis, so
//! Gyre returns the same one as Redis.

/// A run of equal bytes, with its inclusive range in each of the two strings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Match {
    /// First and last index in the first string.
    pub(crate) first: (usize, usize),
    /// First and last index in the second string.
    pub(crate) second: (usize, usize),
}

impl Match {
    /// The length of the run, in bytes.
    pub(crate) fn length(&self) -> usize {
        self.first.1 - self.first.0 + 1
    }
}

/// A common subsequence of two strings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CommonSubsequence {
    pub(crate) bytes: Vec<u8>,
    /// The runs of equal bytes that make up the subsequence, from the last to the first.
    pub(crate) matches: Vec<Match>,
}

/// How many steps [`longest_common`] takes: the number of entries in its dynamic programming table.
pub(crate) fn step_count(first: &[u8], second: &[u8]) -> u64 {
    (first.len() as u64 + 1).saturating_mul(second.len() as u64 + 1)
}

/// Whether the dynamic programming table for these strings would take more than `bytes_max` bytes.
pub(crate) fn is_too_large(first: &[u8], second: &[u8], bytes_max: u64) -> bool {
    step_count(first, second).saturating_mul(4) > bytes_max
}

/// The longest common subsequence of two strings. The caller must check [`is_too_large`] first.
pub(crate) fn longest_common(first: &[u8], second: &[u8]) -> CommonSubsequence {
    let table = LengthTable::new(first, second);
    let mut common = CommonSubsequence::default();
    let mut run: Option<Match> = None;
    let (mut i, mut j) = (first.len(), second.len());
    while let (Some(previous_i), Some(previous_j)) = (i.checked_sub(1), j.checked_sub(1)) {
        match (first.get(previous_i), second.get(previous_j)) {
            (Some(a), Some(b)) if a == b => {
                common.bytes.push(*a);
                // `run` is cleared at every mismatch. If it is set, it is therefore adjacent to this pair of
                // equal bytes, and can be extended.
                let run_ends = run.map_or((previous_i, previous_j), |run| (run.first.1, run.second.1));
                run = Some(Match { first: (previous_i, run_ends.0), second: (previous_j, run_ends.1) });
                (i, j) = (previous_i, previous_j);
            }
            _ => {
                if table.at(previous_i, j) > table.at(i, previous_j) {
                    i = previous_i;
                } else {
                    j = previous_j;
                }
                common.matches.extend(run.take());
            }
        }
    }
    common.matches.extend(run);
    common.bytes.reverse();
    common
}

/// The dynamic programming table. The entry at `(i, j)` is the length of the longest common subsequence of
/// the first `i` bytes of the first string and the first `j` bytes of the second string.
struct LengthTable {
    lengths: Vec<u32>,
    column_count: usize,
}

impl LengthTable {
    fn new(first: &[u8], second: &[u8]) -> LengthTable {
        let column_count = second.len() + 1;
        let mut lengths = vec![0u32; column_count * (first.len() + 1)];
        let mut rows = lengths.chunks_exact_mut(column_count);
        let mut previous_row: &mut [u32] = rows.next().unwrap_or_default();
        for (a, row) in first.iter().zip(rows) {
            let mut left = 0;
            let diagonal_and_up = previous_row.iter().zip(previous_row.iter().skip(1));
            for ((b, cell), (diagonal, up)) in second.iter().zip(row.iter_mut().skip(1)).zip(diagonal_and_up)
            {
                left = if a == b { diagonal + 1 } else { left.max(*up) };
                *cell = left;
            }
            previous_row = row;
        }
        LengthTable { lengths, column_count }
    }

    fn at(&self, i: usize, j: usize) -> u32 {
        self.lengths.get(i * self.column_count + j).copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_example_from_the_redis_manual_gives_the_documented_result() {
        let common = longest_common(b"ohmytext", b"mynewtext");
        assert_eq!(common.bytes, b"mytext");
        assert_eq!(
            common.matches,
            [Match { first: (4, 7), second: (5, 8) }, Match { first: (2, 3), second: (0, 1) },]
        );
        assert_eq!(common.matches[0].length(), 4);
    }

    #[test]
    fn strings_without_common_bytes_have_no_matches_and_equal_strings_have_one() {
        for (first, second) in [("", ""), ("", "a"), ("abc", ""), ("abc", "xyz")] {
            assert_eq!(longest_common(first.as_bytes(), second.as_bytes()), CommonSubsequence::default());
        }
        assert_eq!(longest_common(b"same", b"same").matches, [Match { first: (0, 3), second: (0, 3) }]);
    }

    #[test]
    fn strings_are_too_large_if_their_table_would_exceed_the_memory_limit() {
        let (large, small) = (vec![0; 20_000], vec![0; 100]);
        assert!(is_too_large(&large, &large, 512 << 20));
        assert!(!is_too_large(&large, &small, 512 << 20));
    }

    fn is_subsequence(part: &[u8], whole: &[u8]) -> bool {
        let mut remaining_bytes = whole.iter();
        part.iter().all(|byte| remaining_bytes.any(|other| other == byte))
    }

    /// The length of the LCS by naive recursion, which takes exponential time and is therefore usable only
    /// for short strings.
    fn length(first: &[u8], second: &[u8]) -> usize {
        match (first.split_last(), second.split_last()) {
            (Some((a, first_rest)), Some((b, second_rest))) if a == b => length(first_rest, second_rest) + 1,
            (Some((_, first_rest)), Some((_, second_rest))) => {
                length(first_rest, second).max(length(first, second_rest))
            }
            _ => 0,
        }
    }

    proptest! {
        #[test]
        fn the_result_is_a_longest_common_subsequence(first in "[ab]{0,9}", second in "[abc]{0,9}") {
            let (first, second) = (first.as_bytes(), second.as_bytes());
            let common = longest_common(first, second);
            prop_assert!(is_subsequence(&common.bytes, first) && is_subsequence(&common.bytes, second));
            prop_assert_eq!(common.bytes.len(), length(first, second));
            let joined: Vec<u8> =
                common.matches.iter().rev().flat_map(|run| first[run.first.0..=run.first.1].to_vec()).collect();
            prop_assert_eq!(&joined, &common.bytes);
            let joined: Vec<u8> =
                common.matches.iter().rev().flat_map(|run| second[run.second.0..=run.second.1].to_vec()).collect();
            prop_assert_eq!(&joined, &common.bytes);
        }
    }
}
