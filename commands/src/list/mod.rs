//! Commands on a single list, such as `LPUSH` and `LRANGE`. A handler works on a `KeyView`, which holds the
//! key's elements and buffers changes to them. `LMOVE` is in `moves`, and `BLPOP` is in `multi_pop`.

pub(crate) mod moves;

use std::ops::Range;

use gyre_protocol::Reply;
use gyre_storage::{Element, ElementKind};

use crate::args;
use crate::args::{is_keyword, magnitude, parse_at_least, parse_i64, parse_negatable_i64};
use crate::error::{CommandError, CommandResult};
use crate::key_view::{End, KeyView};
use crate::range_reply::RangeFormat;
use crate::spec::key_spec::key;
use crate::spec::{CommandSpec, Group, Handler, Traits};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::List.command("lpush", -3, Handler::Collection(lpush))
        .flags("write denyoom fast").key_specs(&[key("RW insert")]).with(Traits::SIGNALS)
        .events('l', |log| log.updated("lpush"))
        .arguments("key element...").since("1.0.0")
        .complexity("O(M log N) for M elements given and a list of N elements")
        .summary("Insert values at the head of a list, and report its new length"),
    Group::List.command("rpush", -3, Handler::Collection(rpush))
        .flags("write denyoom fast").key_specs(&[key("RW insert")]).with(Traits::SIGNALS)
        .events('l', |log| log.updated("rpush"))
        .arguments("key element...").since("1.0.0")
        .complexity("O(M log N) for M elements given and a list of N elements")
        .summary("Insert values at the tail of a list, and report its new length"),
    Group::List.command("lpushx", -3, Handler::Collection(lpushx))
        .flags("write denyoom fast").key_specs(&[key("RW insert")]).with(Traits::SIGNALS)
        .events('l', |log| log.updated("lpush"))
        .arguments("key element...").since("2.2.0")
        .complexity("O(M log N) for M elements given and a list of N elements")
        .summary("Like LPUSH, but never create the key"),
    Group::List.command("rpushx", -3, Handler::Collection(rpushx))
        .flags("write denyoom fast").key_specs(&[key("RW insert")]).with(Traits::SIGNALS)
        .events('l', |log| log.updated("rpush"))
        .arguments("key element...").since("2.2.0")
        .complexity("O(M log N) for M elements given and a list of N elements")
        .summary("Like RPUSH, but never create the key"),
    Group::List.command("lpop", -2, Handler::Collection(lpop))
        .flags("write fast").key_specs(&[key("RW access delete")]).events('l', |log| log.updated("lpop"))
        .arguments("key [count:integer]").since("1.0.0")
        .complexity("O(M log N) for M elements removed and a list of N elements")
        .summary("Remove and return one or more elements from the head of a list"),
    Group::List.command("rpop", -2, Handler::Collection(rpop))
        .flags("write fast").key_specs(&[key("RW access delete")]).events('l', |log| log.updated("rpop"))
        .arguments("key [count:integer]").since("1.0.0")
        .complexity("O(M log N) for M elements removed and a list of N elements")
        .summary("Remove and return one or more elements from the tail of a list"),
    Group::List.command("llen", 2, Handler::Collection(llen))
        .flags("readonly fast").key_specs(&[key("RO")]).arguments("key").since("1.0.0")
        .summary("Report a list's element count"),
    Group::List.command("lindex", 3, Handler::Collection(lindex))
        .flags("readonly").key_specs(&[key("RO access")])
        .arguments("key index:integer").since("1.0.0").complexity("O(log N) for N elements")
        .summary("Read the value at one position; negative positions count from the tail"),
    Group::List.command("lrange", 4, Handler::Collection(lrange))
        .flags("readonly").key_specs(&[key("RO access")])
        .arguments("key start:integer stop:integer").since("1.0.0")
        .complexity("O(log N + M) for M elements returned and a list of N elements")
        .summary("Read the values between two positions, inclusive; negative positions count from the tail"),
    Group::List.command("lset", 4, Handler::Collection(lset))
        .flags("write denyoom").key_specs(&[key("RW update")]).events('l', |log| log.touched("lset"))
        .arguments("key index:integer element").since("1.0.0").complexity("O(log N) for N elements")
        .summary("Overwrite the value at an existing position of a list"),
    Group::List.command("linsert", 5, Handler::Collection(linsert))
        .flags("write denyoom").key_specs(&[key("RW insert")]).with(Traits::SIGNALS)
        .events('l', |log| log.updated("linsert"))
        .arguments("key where:<BEFORE|AFTER> pivot element").since("2.2.0").complexity("O(N) for N elements")
        .summary("Search a list for a pivot value, and add a new value next to the pivot's first occurrence"),
    Group::List.command("lrem", 4, Handler::Collection(lrem))
        .flags("write").key_specs(&[key("RW delete")]).events('l', |log| log.updated("lrem"))
        .arguments("key count:integer element").since("1.0.0")
        .complexity("O(N + M log N) for M elements removed and a list of N elements")
        .summary("Delete all occurrences of a value, or up to a given number of them, starting at the head or the tail"),
    Group::List.command("ltrim", 4, Handler::Collection(ltrim))
        .flags("write").key_specs(&[key("RW delete")]).events('l', |log| log.touched("ltrim"))
        .arguments("key start:integer stop:integer").since("1.0.0")
        .complexity("O(M log N) for M elements removed and a list of N elements")
        .summary("Keep only the values between two positions of a list, and discard the rest"),
    Group::List.command("lpos", -3, Handler::Collection(lpos))
        .flags("readonly").key_specs(&[key("RO access")])
        .arguments("key element [RANK rank:integer] [COUNT num-matches:integer] [MAXLEN len:integer]")
        .since("6.0.6")
        .complexity("O(N) for N elements; with MAXLEN, at most that many elements are examined")
        .summary("Search a list for a value, and report where it occurs"),
];

const KIND: ElementKind = ElementKind::List;

impl End {
    /// Parses `LEFT` or `RIGHT`.
    pub fn parse(arg: &[u8]) -> Result<End, CommandError> {
        match arg {
            _ if is_keyword(arg, "left") => Ok(End::Left),
            _ if is_keyword(arg, "right") => Ok(End::Right),
            _ => Err(CommandError::SYNTAX),
        }
    }
}

/// `LPUSH key element …`: returns the new length.
fn lpush(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    push(key, args, End::Left)
}

/// `RPUSH key element …`: returns the new length.
fn rpush(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    push(key, args, End::Right)
}

/// `LPUSHX key element …`: `LPUSH`, but only if the list exists.
fn lpushx(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    push(key, if key.len(KIND) == 0 { &[] } else { args }, End::Left)
}

/// `RPUSHX key element …`: `RPUSH`, but only if the list exists.
fn rpushx(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    push(key, if key.len(KIND) == 0 { &[] } else { args }, End::Right)
}

/// Pushes each of `elements` onto the given `end` of the list, and returns the new length.
fn push(key: &mut KeyView, elements: &[&[u8]], end: End) -> CommandResult {
    key.check_kind(KIND)?;
    elements.iter().for_each(|element| key.push(end, element));
    Ok(Reply::count(key.len(KIND)))
}

/// `LPOP key [count]`: returns the removed elements.
fn lpop(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    pop(key, args, End::Left, "ERR wrong number of arguments for 'lpop' command")
}

/// `RPOP key [count]`: returns the removed elements, starting with the last element of the list.
fn rpop(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    pop(key, args, End::Right, "ERR wrong number of arguments for 'rpop' command")
}

/// Implements `LPOP` and `RPOP`. `arity_error` is the error text for a call with too many arguments.
fn pop(key: &mut KeyView, args: &[&[u8]], end: End, arity_error: &'static str) -> CommandResult {
    let count = match args {
        [] => None,
        [count] => Some(args::parse_element_count(count)?),
        _ => return Err(CommandError::text(arity_error)),
    };
    key.check_kind(KIND)?;
    if key.len(KIND) == 0 {
        return Ok(if count.is_some() { Reply::NullArray } else { Reply::Null });
    }
    match count {
        Some(count) => key.pop_reply(KIND, end, count, RangeFormat::Array(value_reply)),
        None => Ok(key.pop(KIND, end, 1).first().map_or(Reply::Null, value_reply)),
    }
}

fn value_reply(element: &Element) -> Reply {
    Reply::bulk(element.value())
}

/// `LLEN key`.
fn llen(key: &mut KeyView, _: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    Ok(Reply::count(key.len(KIND)))
}

/// `LINDEX key index`.
fn lindex(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    if key.len(KIND) == 0 {
        return Ok(Reply::Null);
    }
    let &[index] = args else { return Err(CommandError::SYNTAX) };
    let resolved_index = args::index_to_rank(parse_i64(index)?, key.len(KIND));
    let element = resolved_index.and_then(|resolved_index| key.iter(KIND, resolved_index).next());
    Ok(element.map_or(Reply::Null, |element| Reply::bulk(element.value())))
}

/// `LRANGE key start stop`.
fn lrange(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let range = parse_index_range(key, args)?;
    key.reply_with(key.scan(KIND, range), RangeFormat::Array(value_reply))
}

/// `LTRIM key start stop`: keeps only the elements that `LRANGE key start stop` would return.
fn ltrim(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let range = parse_index_range(key, args)?;
    // As in Redis, the key counts as modified for `WATCH` even if no element is removed.
    key.touch();
    key.remove_scanned(key.scan(KIND, 0..range.start).chain(key.scan(KIND, range.end..usize::MAX)))?;
    Ok(Reply::Ok)
}

/// `LSET key index element`.
fn lset(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    if key.len(KIND) == 0 {
        return Err(CommandError::text("ERR no such key"));
    }
    let &[index, element] = args else { return Err(CommandError::SYNTAX) };
    let resolved_index = args::index_to_rank(parse_i64(index)?, key.len(KIND));
    if resolved_index.is_some_and(|resolved_index| key.set_in_list(resolved_index, element)) {
        Ok(Reply::Ok)
    } else {
        Err(CommandError::text("ERR index out of range"))
    }
}

/// `LINSERT key BEFORE|AFTER pivot element`: returns the new length, or -1 if the pivot is not found.
fn linsert(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let &[position_keyword, pivot, element] = args else { return Err(CommandError::SYNTAX) };
    let is_after = is_keyword(position_keyword, "after");
    if !is_after && !is_keyword(position_keyword, "before") {
        return Err(CommandError::SYNTAX);
    }
    key.check_kind(KIND)?;
    let pivot_index = key.search(|| key.scan_all(KIND).position(|candidate| candidate.value() == pivot))?;
    let Some(pivot_index) = pivot_index else {
        return Ok(Reply::Integer(if key.len(KIND) == 0 { 0 } else { -1 }));
    };
    key.insert_in_list(pivot_index + usize::from(is_after), element);
    Ok(Reply::count(key.len(KIND)))
}

/// `LREM key count element`: removes the first `count` occurrences of `element`. If `count` is negative, it
/// removes the last `-count` occurrences instead, and if `count` is 0, it removes all occurrences. Returns
/// the number of elements removed.
fn lrem(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let &[count, element] = args else { return Err(CommandError::SYNTAX) };
    let count = parse_negatable_i64(count)?;
    key.check_kind(KIND)?;
    let (end, limit) = (if count < 0 { End::Right } else { End::Left }, magnitude(count));
    let limit = if limit == 0 { usize::MAX } else { limit };
    let matching = enumerate_from(key, end).filter(|(_, candidate)| candidate.value() == element).take(limit);
    Ok(Reply::count(key.remove_scanned(matching.map(|(_, candidate)| candidate))?))
}

/// `LPOS key element [RANK rank] [COUNT count] [MAXLEN length]`: returns the index of an occurrence of
/// `element` or, with `COUNT`, the indexes of several occurrences.
fn lpos(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let Some((element, options)) = args.split_first() else { return Err(CommandError::SYNTAX) };
    let (mut start_rank, mut count, mut max_len) = (1, None, 0);
    for option in options.chunks(2) {
        match option {
            [name, value] if is_keyword(name, "rank") => start_rank = parse_match_rank(value)?,
            [name, value] if is_keyword(name, "count") => {
                count = Some(parse_at_least(0, value, "ERR COUNT can't be negative")?);
            }
            [name, value] if is_keyword(name, "maxlen") => {
                max_len = parse_at_least(0, value, "ERR MAXLEN can't be negative")?;
            }
            _ => return Err(CommandError::SYNTAX),
        }
    }
    key.check_kind(KIND)?;
    let max_len = if max_len == 0 { usize::MAX } else { max_len };
    let matches = enumerate_from(key, if start_rank < 0 { End::Right } else { End::Left })
        .take(max_len)
        .filter(|(_, candidate)| candidate.value() == *element)
        .skip(magnitude(start_rank) - 1);
    let mut indexes = matches.map(|(index, _)| Reply::count(index));
    Ok(match count {
        None => indexes.next().unwrap_or(Reply::Null),
        Some(0) => Reply::Array(indexes.collect()),
        Some(count) => Reply::Array(indexes.take(count).collect()),
    })
}

/// Parses the `RANK` option of `LPOS`, which selects the first match to return: 1 is the match nearest to the
/// head of the list, and -1 is the match nearest to the tail.
fn parse_match_rank(arg: &[u8]) -> Result<i64, CommandError> {
    match parse_negatable_i64(arg)? {
        0 => Err(CommandError::text(
            "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start \
             from the end of the list",
        )),
        rank => Ok(rank),
    }
}

/// Parses the arguments `start stop`, and returns the list indexes that they select. `start` and `stop` are
/// both inclusive.
fn parse_index_range(key: &KeyView, args: &[&[u8]]) -> Result<Range<usize>, CommandError> {
    let &[start, stop] = args else { return Err(CommandError::SYNTAX) };
    let (start, stop) = (parse_i64(start)?, parse_i64(stop)?);
    key.check_kind(KIND)?;
    Ok(args::indexes_to_rank_range(start, stop, key.len(KIND)))
}

/// Iterates over all elements with their indexes, from the given `end` of the list to the opposite one.
fn enumerate_from(key: &KeyView, end: End) -> impl Iterator<Item = (usize, Element)> + use<> {
    let (len, is_reversed) = (key.len(KIND), end == End::Right);
    let indexes = (0..len).map(move |offset| if is_reversed { len - 1 - offset } else { offset });
    indexes.zip(key.scan_all(KIND).reversed_if(is_reversed))
}

#[cfg(test)]
mod tests {
    use crate::testing::Keyspace;

    #[test]
    fn replies_match_redis() {
        let lines = "
            lpushx l a                = 0
            lset l 0 a                = ERR no such key
            lpop l                    = nil
            rpush l c d e             = 3
            LPUSH l b a               = 5
            lrange l 0 -1             = [a b c d e]
            lrange l -3 3             = [c d]
            lrange l 3 1              = []
            lindex l -2               = d
            lindex l 5                = nil
            lset l -6 x               = ERR index out of range
            linsert l before a x      = 6
            linsert l AFTER e x       = 7
            linsert l after y x       = -1
            lpos l x                  = 0
            lpos l x rank -1          = 6
            lpos l x count 0 maxlen 6 = [0]
            lpos l x rank -1 count 0  = [6 0]
            lrem l -1 x               = 1
            lpop l 2                  = [x a]
            rpop l 0                  = []
            rpop l -1                 = ERR value is out of range, must be positive
            lrange l 0 -1             = [b c d e]
            ltrim l 1 -2              = OK
            rpop l 9                  = [d c]
            rpop l 9                  = nil array
            hset l a b                = 1
            llen l                    = WRONGTYPE Operation against a key holding the wrong kind of value";
        Keyspace::default().check(lines);
    }
}
