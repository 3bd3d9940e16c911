//! The two encodings of a sorted set score: the binary one that is stored, and the text that clients see.

use gyre_storage::encode_score;

/// Encodes `score` as the stored value of a sorted set member.
pub(crate) fn encode(score: f64) -> [u8; 8] {
    encode_score(score).to_be_bytes()
}

/// Formats `score` as Redis 7.2 does: as the shortest text that parses back to the same number.
pub(crate) fn text(score: f64) -> Vec<u8> {
    if score.fract() == 0.0 && score.abs() <= 2f64.powi(62) {
        return format!("{score:.0}").into_bytes();
    }
    // `text` is in scientific notation, such as `-1.25e-7`, unless the score is `inf` or `-inf`.
    let text = format!("{score:e}");
    let Some((digits, exponent)) = text.split_once('e') else { return text.into_bytes() };
    let exponent: i32 = exponent.parse().unwrap_or_default();
    let decimals = digits.split_once('.').map_or(0, |(_, decimals)| decimals.len());
    // The place value of the last digit, as a power of ten. For `-1.25e-7`, this is -9.
    let last_digit_exponent = exponent - i32::try_from(decimals).unwrap_or_default();
    // Choose between plain and scientific notation by the same thresholds as Redis.
    let omits_exponent = if last_digit_exponent < 0 {
        last_digit_exponent > -7 || exponent.abs() < 4
    } else {
        last_digit_exponent < 8
    };
    let text = if omits_exponent { score.to_string() } else { format!("{digits}e{exponent:+}") };
    text.into_bytes()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn scores_are_printed_as_in_redis() {
        include_str!("testdata/scores.txt").lines().filter(|line| !line.starts_with('#')).for_each(|line| {
            assert_eq!(String::from_utf8(text(line.parse().unwrap())).unwrap(), line);
        });
    }

    proptest! {
        #[test]
        fn scores_round_trip_through_text(score in any::<f64>()) {
            let written = String::from_utf8(text(score)).unwrap();
            prop_assert_eq!(written.parse(), Ok(score));
        }
    }
}
