//! `ZPOPMIN`, `ZPOPMAX` and `ZRANDMEMBER`.

use crate::random::draw;
use crate::{Answer, Draft, End, Refusal, words};

use super::{KIND, members, scored};

/// `ZPOPMIN key [count]`, or `ZPOPMAX`: removes the members with the lowest or the highest scores.
pub(super) fn pop(key: &mut Draft, words: &[&[u8]], is_max: bool) -> Result<Answer, Refusal> {
    let count = match words {
        [] => None,
        [count] => Some(words::count(count)?),
        _ => return Err(Refusal::SYNTAX),
    };
    key.require(KIND)?;
    let popped = key.pop(KIND, if is_max { End::Right } else { End::Left }, count.unwrap_or(1));
    Ok(match (members(popped.iter().map(scored), true), count) {
        // Without a count, the member and its score form a flat array.
        (Answer::Pairs(pair), None) => Answer::Array(pair),
        (pairs, _) => pairs,
    })
}

/// `ZRANDMEMBER key [count [WITHSCORES]]`.
pub(super) fn zrandmember(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    draw(key, KIND, words, "withscores", |member| Answer::Double(member.score()))
}
