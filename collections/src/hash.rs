//! Hash commands.

use gyre_storage::{Element, Kind};

use crate::extended::Extended;
use crate::limits::check_repetitions;
use crate::random::draw;
use crate::words::integer;
use crate::{Answer, Command, Draft, Refusal};

pub(crate) const COMMANDS: &[Command] = &[
    Command { name: "hset", run: hset },
    Command { name: "hsetnx", run: hsetnx },
    Command { name: "hmset", run: hmset },
    Command { name: "hget", run: hget },
    Command { name: "hmget", run: hmget },
    Command { name: "hdel", run: hdel },
    Command { name: "hexists", run: hexists },
    Command { name: "hlen", run: hlen },
    Command { name: "hstrlen", run: hstrlen },
    Command { name: "hkeys", run: hkeys },
    Command { name: "hvals", run: hvals },
    Command { name: "hgetall", run: hgetall },
    Command { name: "hincrby", run: hincrby },
    Command { name: "hincrbyfloat", run: hincrbyfloat },
    Command { name: "hrandfield", run: hrandfield },
];

const KIND: Kind = Kind::Hash;

/// `HSET key field value …`: the number of fields added.
fn hset(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    put_all(key, words, "ERR wrong number of arguments for 'hset' command").map(Answer::count)
}

/// `HMSET key field value …`.
fn hmset(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    put_all(key, words, "ERR wrong number of arguments for 'hmset' command").map(|_| Answer::Ok)
}

/// Sets field-value pairs, and returns the number of fields added. `arity_error` is the error for a field without a
/// value.
fn put_all(key: &mut Draft, words: &[&[u8]], odd: &'static str) -> Result<usize, Refusal> {
    let (pairs, rest) = words.as_chunks::<2>();
    if pairs.is_empty() || !rest.is_empty() {
        return Err(Refusal::text(odd));
    }
    key.require(KIND)?;
    Ok(pairs.iter().filter(|[field, value]| key.put(KIND, field, value)).count())
}

/// `HSETNX key field value`: whether the field was added. An existing field is left unchanged.
fn hsetnx(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    let &[field, value] = words else { return Err(Refusal::SYNTAX) };
    Ok(Answer::flag(key.get(KIND, field).is_none() && key.put(KIND, field, value)))
}

/// `HGET key field`.
fn hget(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    Ok(words.first().map_or(Answer::Nil, |field| value_of(key, field)))
}

/// `HMGET key field …`.
fn hmget(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    let fields: Vec<Option<&Element>> = words.iter().map(|field| key.get(KIND, field)).collect();
    check_repetitions(fields.iter().copied().flatten(), |field| field.value().len())?;
    Ok(Answer::Array(fields.into_iter().map(|field| field.map_or(Answer::Nil, value)).collect()))
}

fn value_of(key: &Draft, field: &[u8]) -> Answer {
    key.get(KIND, field).map_or(Answer::Nil, value)
}

/// `HDEL key field …`: the number of fields removed.
fn hdel(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    Ok(Answer::count(words.iter().filter(|field| key.remove(KIND, field)).count()))
}

/// `HEXISTS key field`.
fn hexists(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    Ok(Answer::flag(words.first().is_some_and(|field| key.get(KIND, field).is_some())))
}

/// `HLEN key`: the number of fields.
fn hlen(key: &mut Draft, _: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    Ok(Answer::count(key.len(KIND)))
}

/// `HSTRLEN key field`: the length of the value in bytes.
fn hstrlen(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    let field = words.first().and_then(|field| key.get(KIND, field));
    Ok(Answer::count(field.map_or(0, |field| field.value().len())))
}

/// `HKEYS key`.
fn hkeys(key: &mut Draft, _: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    Ok(Answer::Array(key.iter(KIND, 0).map(name).collect()))
}

/// `HVALS key`.
fn hvals(key: &mut Draft, _: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    Ok(Answer::Array(key.iter(KIND, 0).map(value).collect()))
}

/// `HGETALL key`.
fn hgetall(key: &mut Draft, _: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    let mut all = Vec::with_capacity(2 * key.len(KIND));
    key.iter(KIND, 0).for_each(|field| all.extend([name(field), value(field)]));
    Ok(Answer::Map(all))
}

fn name(field: &Element) -> Answer {
    Answer::bytes(field.name())
}

fn value(field: &Element) -> Answer {
    Answer::bytes(field.value())
}

/// `HINCRBY key field increment`.
fn hincrby(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let &[field, increment] = words else { return Err(Refusal::SYNTAX) };
    let increment = integer(increment)?;
    key.require(KIND)?;
    let present = key.get(KIND, field).map_or(Ok(0), |field| integer(field.value()));
    let present = present.map_err(|_| Refusal::text("ERR hash value is not an integer"))?;
    let sum = present.checked_add(increment);
    let sum = sum.ok_or(Refusal::text("ERR increment or decrement would overflow"))?;
    key.put(KIND, field, sum.to_string().as_bytes());
    Ok(Answer::Integer(sum))
}

/// `HINCRBYFLOAT key field increment`.
fn hincrbyfloat(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let &[field, increment] = words else { return Err(Refusal::SYNTAX) };
    let increment = Extended::parse(increment).ok_or(Refusal::NOT_A_FLOAT)?;
    let increment = increment.plus(Extended::ZERO).ok_or(Refusal::text("ERR value is NaN or Infinity"))?;
    key.require(KIND)?;
    let present = key.get(KIND, field).map_or(Some(Extended::ZERO), |field| Extended::parse(field.value()));
    let present = present.ok_or(Refusal::text("ERR hash value is not a float"))?;
    let sum = present.plus(increment).ok_or(Refusal::text("ERR increment would produce NaN or Infinity"))?;
    let sum = sum.to_text().into_bytes();
    key.put(KIND, field, &sum);
    Ok(Answer::Bytes(sum))
}

/// `HRANDFIELD key [count [WITHVALUES]]`.
fn hrandfield(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    draw(key, KIND, words, "withvalues", value)
}

#[cfg(test)]
mod tests {
    use crate::testing::Keys;

    #[test]
    fn answers_are_those_of_redis() {
        let lines = "
            hget key a                   = nil
            hgetall key                  = {}
            hrandfield key               = nil
            hrandfield key -5            = []
            hset key a 1 b 2 a 3         = 2
            hset key a                   = ERR wrong number of arguments for 'hset' command
            hmset key a 1 b              = ERR wrong number of arguments for 'hmset' command
            hmset key c '' a 4           = OK
            hsetnx key a 5               = 0
            hsetnx key d text            = 1
            hmget key a x c              = [4 nil '']
            hgetall key                  = {a: 4, b: 2, c: '', d: text}
            hlen key                     = 4
            hstrlen key d                = 4
            hstrlen key x                = 0
            hexists key d                = 1
            hexists key x                = 0
            hincrby key a -5             = -1
            hincrby key new 5            = 5
            hincrby key a x              = ERR value is not an integer or out of range
            hincrby key d 1              = ERR hash value is not an integer
            hincrby key a -9223372036854775808 = ERR increment or decrement would overflow
            hincrbyfloat key a 1.1       = 0.1
            hincrbyfloat key a 0.2       = 0.3
            hincrbyfloat key a x         = ERR value is not a valid float
            hincrbyfloat key a inf       = ERR value is NaN or Infinity
            hincrbyfloat key d 1         = ERR hash value is not a float
            hdel key a b c x a           = 3
            hdel key new                 = 1
            hkeys key                    = [d]
            hvals key                    = [text]
            hrandfield key               = d
            hrandfield key 5             = [d]
            hrandfield key -2            = [d d]
            hrandfield key -1 withValues = [d: text]
            hrandfield key 0 withvalues  = []
            hrandfield key 1 x           = ERR syntax error
            hrandfield key x x           = ERR value is not an integer or out of range
            hrandfield key 4611686018427387904 withvalues = ERR value is out of range
            sadd key a                   = WRONGTYPE Operation against a key holding the wrong kind of value
            hdel key d                   = 1
            sadd key a                   = 1
            hlen key                     = WRONGTYPE Operation against a key holding the wrong kind of value";
        Keys::default().check(lines);
    }
}
