//! Set commands.

use gyre_storage::{Element, Kind};

use crate::random::{different, draw};
use crate::{Answer, Command, Draft, Refusal, words};

pub(crate) const COMMANDS: &[Command] = &[
    Command { name: "sadd", run: sadd },
    Command { name: "srem", run: srem },
    Command { name: "sismember", run: sismember },
    Command { name: "smismember", run: smismember },
    Command { name: "scard", run: scard },
    Command { name: "smembers", run: smembers },
    Command { name: "spop", run: spop },
    Command { name: "srandmember", run: srandmember },
];

const KIND: Kind = Kind::Set;

/// `SADD key member …`: returns the number of members added.
fn sadd(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    Ok(Answer::count(words.iter().filter(|member| key.add(KIND, member)).count()))
}

/// `SREM key member …`: returns the number of members removed.
fn srem(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    Ok(Answer::count(words.iter().filter(|member| key.remove(KIND, member)).count()))
}

/// `SISMEMBER key member`.
fn sismember(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    Ok(Answer::flag(words.first().is_some_and(|member| key.get(KIND, member).is_some())))
}

/// `SMISMEMBER key member …`.
fn smismember(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    Ok(Answer::Array(words.iter().map(|member| Answer::flag(key.get(KIND, member).is_some())).collect()))
}

/// `SCARD key`: returns the number of members.
fn scard(key: &mut Draft, _: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    Ok(Answer::count(key.len(KIND)))
}

/// `SMEMBERS key`.
fn smembers(key: &mut Draft, _: &[&[u8]]) -> Result<Answer, Refusal> {
    key.require(KIND)?;
    Ok(Answer::Set(key.iter(KIND, 0).map(name).collect()))
}

fn name(member: &Element) -> Answer {
    Answer::bytes(member.name())
}

/// `SPOP key [count]`: removes and returns random members.
fn spop(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    let count = match words {
        [] => None,
        [count] => Some(words::count(count)?),
        _ => return Err(Refusal::SYNTAX),
    };
    key.require(KIND)?;
    let popped = different(key, KIND, count.unwrap_or(1));
    for member in &popped {
        key.remove_at(member.place);
    }
    let mut names = popped.iter().map(name);
    Ok(if count.is_some() { Answer::Set(names.collect()) } else { names.next().unwrap_or(Answer::Nil) })
}

/// `SRANDMEMBER key [count]`.
fn srandmember(key: &mut Draft, words: &[&[u8]]) -> Result<Answer, Refusal> {
    if words.len() > 1 {
        return Err(Refusal::SYNTAX);
    }
    draw(key, KIND, words, "", name)
}

#[cfg(test)]
mod tests {
    use crate::testing::Keys;

    #[test]
    fn answers_are_those_of_redis() {
        let lines = "
            spop key                     = nil
            spop key 3                   = {}
            srandmember key              = nil
            srandmember key 3            = []
            smembers key                 = {}
            sadd key a b a c             = 3
            sadd key a d                 = 1
            sismember key a              = 1
            sismember key x              = 0
            smismember key a x b         = [1 0 1]
            srem key a x a               = 1
            scard key                    = 3
            smembers key                 = {b c d}
            spop key 0                   = {}
            spop key -1                  = ERR value is out of range, must be positive
            spop key x                   = ERR value is out of range, must be positive
            spop key 1 2                 = ERR syntax error
            srandmember key x 2          = ERR syntax error
            srandmember key x            = ERR value is not an integer or out of range
            srandmember key -9223372036854775808 = ERR value is out of range, \
                value must between -9223372036854775807 and 9223372036854775807
            spop key 9223372036854775807 = {b c d}
            scard key                    = 0
            sadd key a                   = 1
            srandmember key              = a
            srandmember key -3           = [a a a]
            spop key                     = a
            hset key a b                 = 1
            spop key                     = WRONGTYPE Operation against a key holding the wrong kind of value";
        Keys::default().check(lines);
    }
}
