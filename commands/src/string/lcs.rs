//! The `LCS` command, which finds the longest common subsequence of two strings.

use gyre_protocol::{OwnedArgs, Reply};
use gyre_storage::Record;

use super::subsequence::{CommonSubsequence, is_too_large, longest_common, step_count};
use crate::args::{is_keyword, parse_i64};
use crate::environment::offload;
use crate::error::{CommandError, CommandResult};
use crate::footprint::Footprint;
use crate::keyspace::DynKeyspace;
use crate::records::Records;
use crate::spec::key_spec::keys;
use crate::spec::{CommandSpec, Group, Handler, Lookups};
use crate::value::string_of;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::String.command("lcs", -3, Handler::Keys(|cx, args| Box::pin(lcs(cx, args))))
        .flags("readonly").key_specs(&[keys(1, 1, 1, "RO access")])
        .lookups(Lookups::FIRST)
        .arguments("key1:key key2:key [LEN] [IDX] [MINMATCHLEN len:integer] [WITHMATCHLEN]").since("7.0.0")
        .complexity("O(A * B) for strings of A and B bytes")
        .summary("Find the longest subsequence that two strings share, and report its text, its length or its positions"),
];

const LEN_IDX_CONFLICT: CommandError =
    CommandError::text("ERR If you want both the length and indexes, please just use IDX.");
const TABLE_TOO_LARGE: CommandError =
    CommandError::text("ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len");

/// A computation with more steps than this runs on another thread, so that it does not hold up
/// the worker. A step fills one entry of the dynamic programming table. 100,000 steps take about 0.1 ms.
const STEPS_INLINE_MAX: u64 = 100_000;

/// The options of `LCS`, which select the form of the reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct LcsOptions {
    /// `LEN`: reply with only the length of the subsequence.
    is_length_only: bool,
    /// `IDX`: reply with the positions of the matches, which are runs of bytes that both strings contain.
    with_indexes: bool,
    /// `MINMATCHLEN`: omit matches that are shorter than this.
    match_bytes_min: usize,
    /// `WITHMATCHLEN`: include the length of each match.
    with_match_lengths: bool,
}

/// `LCS key1 key2 [LEN] [IDX] [MINMATCHLEN n] [WITHMATCHLEN]`.
async fn lcs(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    let footprint = Footprint::default();
    let records = Records::read(cx, args.from(1).take(2), &footprint).await?;
    let (assembled_bytes, stored_bytes) =
        (records.iter().map(Record::assembled_bytes).sum(), records.iter().map(Record::bytes).sum());
    let _expansion = Footprint::for_expansion(cx, assembled_bytes, stored_bytes)?;
    let strings = records
        .iter()
        .map(|record| string_of(record, cx.now()))
        .collect::<Result<Vec<_>, _>>()
        .map_err(|_| CommandError::text("ERR The specified keys must contain string values"))?;
    let lcs_options = parse(args)?;
    let string_at = |index: usize| strings.get(index).and_then(Option::as_deref).unwrap_or_default();
    let (first, second) = (string_at(0), string_at(1));
    if is_too_large(first, second, cx.string_bytes_max()) {
        return Err(TABLE_TOO_LARGE);
    }
    let table_bytes =
        usize::try_from(step_count(first, second)).unwrap_or(usize::MAX).saturating_mul(size_of::<u32>());
    footprint.add_value(cx, table_bytes)?;
    let (first, second) = (first.to_vec(), second.to_vec());
    let is_short = step_count(&first, &second) <= STEPS_INLINE_MAX;
    let compute = move || render(longest_common(&first, &second), lcs_options);
    if is_short { Ok(compute()) } else { offload(cx, move || Ok(compute())).await }
}

fn parse(args: &OwnedArgs) -> Result<LcsOptions, CommandError> {
    let mut lcs_options = LcsOptions::default();
    let mut options = args.from(3);
    while let Some(option) = options.next() {
        match () {
            () if is_keyword(option, "len") => lcs_options.is_length_only = true,
            () if is_keyword(option, "idx") => lcs_options.with_indexes = true,
            () if is_keyword(option, "withmatchlen") => lcs_options.with_match_lengths = true,
            () if is_keyword(option, "minmatchlen") => {
                let minimum = parse_i64(options.next().ok_or(CommandError::SYNTAX)?)?;
                lcs_options.match_bytes_min = usize::try_from(minimum).unwrap_or(0);
            }
            () => return Err(CommandError::SYNTAX),
        }
    }
    if lcs_options.is_length_only && lcs_options.with_indexes {
        Err(LEN_IDX_CONFLICT)
    } else {
        Ok(lcs_options)
    }
}

fn render(subsequence: CommonSubsequence, lcs_options: LcsOptions) -> Reply {
    if lcs_options.is_length_only {
        return Reply::count(subsequence.bytes.len());
    }
    if !lcs_options.with_indexes {
        return Reply::Bulk(subsequence.bytes);
    }
    let range_reply = |(from, to): (usize, usize)| Reply::Array(vec![Reply::count(from), Reply::count(to)]);
    let matches = subsequence.matches.iter().filter(|run| run.length() >= lcs_options.match_bytes_min);
    let match_replies = matches.map(|run| {
        let mut match_reply = vec![range_reply(run.first), range_reply(run.second)];
        match_reply.extend(lcs_options.with_match_lengths.then(|| Reply::count(run.length())));
        Reply::Array(match_reply)
    });
    Reply::map([
        ("matches", Reply::Array(match_replies.collect())),
        ("len", Reply::count(subsequence.bytes.len())),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lcs_options(line: &str) -> Result<LcsOptions, CommandError> {
        parse(&line.split(' ').map(str::as_bytes).collect())
    }

    #[test]
    fn valid_options_are_parsed_and_invalid_ones_are_rejected() {
        assert_eq!(lcs_options("LCS a b"), Ok(LcsOptions::default()));
        assert_eq!(lcs_options("LCS a b MINMATCHLEN -1"), Ok(LcsOptions::default()));
        assert_eq!(lcs_options("LCS a b LEN IDX"), Err(LEN_IDX_CONFLICT));
        assert_eq!(lcs_options("LCS a b MINMATCHLEN"), Err(CommandError::SYNTAX));
        assert_eq!(lcs_options("LCS a b MINMATCHLEN x"), Err(CommandError::NOT_AN_INTEGER));
        assert_eq!(lcs_options("LCS a b foo"), Err(CommandError::SYNTAX));
    }

    #[test]
    fn the_options_select_the_form_of_the_reply() {
        let subsequence = longest_common(b"ohmytext", b"mynewtext");
        let reply = |line| render(subsequence.clone(), lcs_options(line).unwrap());
        assert_eq!(reply("LCS a b"), Reply::bulk(&b"mytext"[..]));
        assert_eq!(reply("LCS a b len"), Reply::Integer(6));
        let range_reply = |a, b| Reply::Array(vec![Reply::Integer(a), Reply::Integer(b)]);
        let match_reply = Reply::Array(vec![range_reply(4, 7), range_reply(5, 8), Reply::Integer(4)]);
        let expected = Reply::map([("matches", Reply::Array(vec![match_reply])), ("len", Reply::Integer(6))]);
        assert_eq!(reply("LCS a b idx minmatchlen 4 withmatchlen"), expected);
    }
}
