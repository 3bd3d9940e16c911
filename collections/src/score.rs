//! Encodings of sorted set scores: in rows, and as text.

use gyre_storage::score_key;

/// The element value that stores `score`.
pub(crate) fn encode(score: f64) -> [u8; 8] {
    score_key(score).to_be_bytes()
}

/// Formats `score` as Redis 7.2 does: the shortest text that round-trips.
pub(crate) fn text(score: f64) -> Vec<u8> {
    if score.fract() == 0.0 && score.abs() <= 2f64.powi(62) {
        return format!("{score:.0}").into_bytes();
    }
    // Such as `-1.25e-7`, or `inf`.
    let text = format!("{score:e}");
    let Some((digits, exponent)) = text.split_once('e') else { return text.into_bytes() };
    let exponent: i32 = exponent.parse().unwrap_or_default();
    let decimals = digits.split_once('.').map_or(0, |(_, decimals)| decimals.len());
    // The exponent of the last digit.
    let last_digit_exponent = exponent - i32::try_from(decimals).unwrap_or_default();
    let is_plain = if last_digit_exponent < 0 {
        last_digit_exponent > -7 || exponent.abs() < 4
    } else {
        last_digit_exponent < 8
    };
    let text = if is_plain { score.to_string() } else { format!("{digits}e{exponent:+}") };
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
