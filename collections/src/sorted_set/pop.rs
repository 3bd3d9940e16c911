//! `ZPOPMIN`, `ZPOPMAX` and `ZRANDMEMBER`.

use crate::random::sample_reply;
use crate::{CollectionError, CollectionReply, End, KeyView, args};

use super::{KIND, members_reply, name_and_score};

/// `ZPOPMIN key [count]`: removes and returns the members with the lowest scores. If `is_zpopmax` is true,
/// the command is `ZPOPMAX`, which takes the members with the highest scores instead.
pub(super) fn pop(
    key: &mut KeyView,
    args: &[&[u8]],
    is_zpopmax: bool,
) -> Result<CollectionReply, CollectionError> {
    let count = match args {
        [] => None,
        [count] => Some(args::parse_element_count(count)?),
        _ => return Err(CollectionError::SYNTAX),
    };
    key.check_kind(KIND)?;
    let popped = key.pop(KIND, if is_zpopmax { End::Right } else { End::Left }, count.unwrap_or(1));
    Ok(match (members_reply(popped.iter().map(name_and_score), true), count) {
        // Without a count, the member and its score form a flat array.
        (CollectionReply::Pairs(pair), None) => CollectionReply::Array(pair),
        (pairs, _) => pairs,
    })
}

/// `ZRANDMEMBER key [count [WITHSCORES]]`.
pub(super) fn zrandmember(key: &mut KeyView, args: &[&[u8]]) -> Result<CollectionReply, CollectionError> {
    sample_reply(key, KIND, args, "withscores", |member| CollectionReply::Double(member.score()))
}
