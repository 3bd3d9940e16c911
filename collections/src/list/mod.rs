//! List commands.

use std::ops::Range;

use gyre_storage::{Element, Kind, Place};

use crate::words::{at_least, integer, is, magnitude, negatable};
use crate::{Answer, Command, Draft, End, Refusal, words};

pub(crate) const COMMANDS: &[Command] = &[
    Command { name: "lpush", run: lpush },
    Command { name: "rpush", run: rpush },
    Command { name: "lpushx", run: lpushx },
    Command { name: "rpushx", run: rpushx },
    Command { name: "lpop", run: lpop },
    Command { name: "rpop", run: rpop },
    Command { name: "llen", run: llen },
    Command { name: "lindex", run: lindex },
    Command { name: "lrange", run: lrange },
    Command { name: "lset", run: lset },
    Command { name: "linsert", run: linsert },
    Command { name: "lrem", run: lrem },
    Command { name: "ltrim", run: ltrim },
    Command { name: "lpos", run: lpos },
];

const KIND: Kind = Kind::List;

impl End {
    /// Parses `LEFT` or `RIGHT`.
    pub fn parse(word: &[u8]) -> Result<End, Refusal> {
        match word {
            _ if is(word, "left") => Ok(End::Left),
            _ if is(word, "right") => Ok(End::Right),
            _ => Err(Refusal::SYNTAX),
        }
    }
}

/// `LPUSH key element …`: returns the new length.
fn lpush(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    push(key, words, End::Left)
}

/// `RPUSH key element …`: returns the new length.
fn rpush(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    push(key, words, End::Right)
}

/// `LPUSHX key element …`: `LPUSH`, but only if the list exists.
fn lpushx(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    push(key, if key.len(KIND) == 0 { &[] } else { words }, End::Left)
}

/// `RPUSHX key element …`: `RPUSH`, but only if the list exists.
fn rpushx(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    push(key, if key.len(KIND) == 0 { &[] } else { words }, End::Right)
}

fn push(key: &mut Draft, elements: &[&[u8]], end: End) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    elements.iter().for_each(|element| key.push(end, element));
    Ok(Answer::count(key.len(KIND)))
}

/// `LPOP key [count]`: returns the removed elements.
fn lpop(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    pop(key, words, End::Left, "ERR wrong number of arguments for 'lpop' command")
}

/// `RPOP key [count]`: returns the removed elements, last first.
fn rpop(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    pop(key, words, End::Right, "ERR wrong number of arguments for 'rpop' command")
}

fn pop(key: &mut Draft, words: &[&[u8]], end: End, too_many: &'static str) -> Result<Answer, Refusal> {
    let count = match words {
        [] => None,
        [count] => Some(words::count(count)?),
        _ => return Err(Refusal::text(too_many)),
    };
    key.require(KIND)?;
    if key.len(KIND) == 0 {
        return Ok(if count.is_some() { Answer::NilArray } else { Answer::Nil });
    }
    let popped = key.pop(KIND, end, count.unwrap_or(1));
    let mut values = popped.iter().map(|element| Answer::bytes(element.value()));
    Ok(match count {
        Some(_) => Answer::Array(values.collect()),
        None => values.next().unwrap_or(Answer::Nil),
    })
}

/// `LLEN key`.
fn llen(key: &mut Draft, _: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    Ok(Answer::count(key.len(KIND)))
}

/// `LINDEX key index`.
fn lindex(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    if key.len(KIND) == 0 {
        return Ok(Answer::Nil);
    }
    let &[index] = words else { return Err(Refusal::SYNTAX) };
    let rank = words::rank(integer(index)?, key.len(KIND));
    let element = rank.and_then(|rank| key.iter(KIND, rank).next());
    Ok(element.map_or(Answer::Nil, |element| Answer::bytes(element.value())))
}

/// `LRANGE key start stop`.
fn lrange(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let range = range(key, words)?;
    let elements = key.iter(KIND, range.start).take(range.len());
    Ok(Answer::Array(elements.map(|element| Answer::bytes(element.value())).collect()))
}

/// `LTRIM key start stop`: keeps the elements that `LRANGE` would return.
fn ltrim(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let range = range(key, words)?;
    let (left, right) = (key.iter(KIND, 0).take(range.start), key.iter(KIND, range.end));
    let places: Vec<Place> = left.chain(right).map(|element| element.place).collect();
    key.remove_all(places);
    Ok(Answer::Ok)
}

/// `LSET key index element`.
fn lset(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    if key.len(KIND) == 0 {
        return Err(Refusal::text("ERR no such key"));
    }
    let &[index, element] = words else { return Err(Refusal::SYNTAX) };
    let rank = words::rank(integer(index)?, key.len(KIND));
    if rank.is_some_and(|rank| key.set(rank, element)) {
        Ok(Answer::Ok)
    } else {
        Err(Refusal::text("ERR index out of range"))
    }
}

/// `LINSERT key BEFORE|AFTER pivot element`: returns the new length, or -1 if the pivot is not found.
fn linsert(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let &[side, pivot, element] = words else { return Err(Refusal::SYNTAX) };
    let is_after = is(side, "after");
    if !is_after && !is(side, "before") {
        return Err(Refusal::SYNTAX);
    }
    key.require(KIND)?;
    let rank = key.iter(KIND, 0).position(|other| other.value() == pivot);
    let Some(rank) = rank else {
        return Ok(Answer::Integer(if key.len(KIND) == 0 { 0 } else { -1 }));
    };
    key.insert(rank + usize::from(is_after), element);
    Ok(Answer::count(key.len(KIND)))
}

/// `LREM key count element`: removes the first `count` matches, the last ones if `count` is negative, or all
/// if it is 0. Returns the number removed.
fn lrem(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let &[count, element] = words else { return Err(Refusal::SYNTAX) };
    let count = integer(count)?;
    key.require(KIND)?;
    let (end, most) = (if count < 0 { End::Right } else { End::Left }, magnitude(count));
    let most = if most == 0 { usize::MAX } else { most };
    let alike = ranked(key, end).filter(|(_, other)| other.value() == element).take(most);
    let places: Vec<Place> = alike.map(|(_, other)| other.place).collect();
    let removed = places.len();
    key.remove_all(places);
    Ok(Answer::count(removed))
}

/// `LPOS key element [RANK rank] [COUNT count] [MAXLEN length]`: returns the indexes of the matches.
fn lpos(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let Some((element, options)) = words.split_first() else { return Err(Refusal::SYNTAX) };
    let (mut first, mut count, mut compared) = (1, None, 0);
    for option in options.chunks(2) {
        match option {
            [name, value] if is(name, "rank") => first = match_rank(value)?,
            [name, value] if is(name, "count") => {
                count = Some(at_least(0, value, "ERR COUNT can't be negative")?);
            }
            [name, value] if is(name, "maxlen") => {
                compared = at_least(0, value, "ERR MAXLEN can't be negative")?;
            }
            _ => return Err(Refusal::SYNTAX),
        }
    }
    key.require(KIND)?;
    let compared = if compared == 0 { usize::MAX } else { compared };
    let found = ranked(key, if first < 0 { End::Right } else { End::Left })
        .take(compared)
        .filter(|(_, other)| other.value() == *element)
        .skip(magnitude(first) - 1);
    let mut ranks = found.map(|(rank, _)| Answer::count(rank));
    Ok(match count {
        None => ranks.next().unwrap_or(Answer::Nil),
        Some(0) => Answer::Array(ranks.collect()),
        Some(count) => Answer::Array(ranks.take(count).collect()),
    })
}

/// Parses the `RANK` of `LPOS`: the first match to return, counted from 1 at the head or from -1 at the tail.
fn match_rank(word: &[u8]) -> Result<i64, Refusal> {
    match negatable(word)? {
        0 => Err(Refusal::text(
            "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start \
             from the end of the list",
        )),
        rank => Ok(rank),
    }
}

/// The indexes from `start` to `stop`, inclusive.
fn range(key: &Draft, words: &[&[u8]]) -> Result<Range<usize>, Refusal> {
    let &[start, stop] = words else { return Err(Refusal::SYNTAX) };
    let (start, stop) = (integer(start)?, integer(stop)?);
    key.require(KIND)?;
    Ok(words::ranks(start, stop, key.len(KIND)))
}

/// All elements with their indexes, starting at `end`.
fn ranked(key: &Draft, end: End) -> Box<dyn Iterator<Item = (usize, &Element)> + '_> {
    match end {
        End::Left => Box::new(key.iter(KIND, 0).enumerate()),
        End::Right => Box::new((0..key.len(KIND)).rev().zip(key.iter_back(KIND))),
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::Keys;

    #[test]
    fn answers_are_those_of_redis() {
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
            rpop l 9                  = no array
            hset l a b                = 1
            llen l                    = WRONGTYPE Operation against a key holding the wrong kind of value";
        Keys::default().check(lines);
    }
}
