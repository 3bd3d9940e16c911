//! Set commands.

use gyre_storage::{Element, ElementKind};

use crate::random::{sample_distinct, sample_reply};
use crate::{CollectionError, CollectionReply, KeyView, SingleKeyCommand, args};

pub(crate) const COMMANDS: &[SingleKeyCommand] = &[
    SingleKeyCommand { name: "sadd", run: sadd },
    SingleKeyCommand { name: "srem", run: srem },
    SingleKeyCommand { name: "sismember", run: sismember },
    SingleKeyCommand { name: "smismember", run: smismember },
    SingleKeyCommand { name: "scard", run: scard },
    SingleKeyCommand { name: "smembers", run: smembers },
    SingleKeyCommand { name: "spop", run: spop },
    SingleKeyCommand { name: "srandmember", run: srandmember },
];

const KIND: ElementKind = ElementKind::Set;

/// `SADD key member …`: returns the number of members added.
fn sadd(key: &mut KeyView, args: &[&[u8]]) -> Result<CollectionReply, CollectionError> {
    key.check_kind(KIND)?;
    Ok(CollectionReply::count(args.iter().filter(|member| key.add(KIND, member)).count()))
}

/// `SREM key member …`: returns the number of members removed.
fn srem(key: &mut KeyView, args: &[&[u8]]) -> Result<CollectionReply, CollectionError> {
    key.check_kind(KIND)?;
    Ok(CollectionReply::count(args.iter().filter(|member| key.remove(KIND, member)).count()))
}

/// `SISMEMBER key member`.
fn sismember(key: &mut KeyView, args: &[&[u8]]) -> Result<CollectionReply, CollectionError> {
    key.check_kind(KIND)?;
    Ok(CollectionReply::flag(args.first().is_some_and(|member| key.get(KIND, member).is_some())))
}

/// `SMISMEMBER key member …`.
fn smismember(key: &mut KeyView, args: &[&[u8]]) -> Result<CollectionReply, CollectionError> {
    key.check_kind(KIND)?;
    Ok(CollectionReply::Array(
        args.iter().map(|member| CollectionReply::flag(key.get(KIND, member).is_some())).collect(),
    ))
}

/// `SCARD key`: returns the number of members.
fn scard(key: &mut KeyView, _: &[&[u8]]) -> Result<CollectionReply, CollectionError> {
    key.check_kind(KIND)?;
    Ok(CollectionReply::count(key.len(KIND)))
}

/// `SMEMBERS key`.
fn smembers(key: &mut KeyView, _: &[&[u8]]) -> Result<CollectionReply, CollectionError> {
    key.check_kind(KIND)?;
    Ok(CollectionReply::Set(key.iter(KIND, 0).map(name_reply).collect()))
}

/// `member` as a reply. A set member's string is stored as the name of its element.
fn name_reply(member: &Element) -> CollectionReply {
    CollectionReply::bytes(member.name())
}

/// `SPOP key [count]`: removes and returns random members.
fn spop(key: &mut KeyView, args: &[&[u8]]) -> Result<CollectionReply, CollectionError> {
    let count = match args {
        [] => None,
        [count] => Some(args::parse_element_count(count)?),
        _ => return Err(CollectionError::SYNTAX),
    };
    key.check_kind(KIND)?;
    let popped = sample_distinct(key, KIND, count.unwrap_or(1));
    for member in &popped {
        key.remove_by_id(member.id);
    }
    let mut names = popped.iter().map(name_reply);
    Ok(if count.is_some() {
        CollectionReply::Set(names.collect())
    } else {
        names.next().unwrap_or(CollectionReply::Nil)
    })
}

/// `SRANDMEMBER key [count]`.
fn srandmember(key: &mut KeyView, args: &[&[u8]]) -> Result<CollectionReply, CollectionError> {
    if args.len() > 1 {
        return Err(CollectionError::SYNTAX);
    }
    // Set members have no values, so `SRANDMEMBER` has no option like the `WITHVALUES` of `HRANDFIELD`. The
    // last two arguments of this call describe that option, and are therefore never used.
    sample_reply(key, KIND, args, "", name_reply)
}

#[cfg(test)]
mod tests {
    use crate::testing::Keyspace;

    #[test]
    fn replies_match_redis() {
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
        Keyspace::default().check(lines);
    }
}
