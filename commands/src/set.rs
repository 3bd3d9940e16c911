//! The commands on a single set, and `SMOVE`. Union, intersection and difference are in `algebra.rs`.

use gyre_protocol::{OwnedArgs, Reply};
use gyre_storage::{Element, ElementKind};

use crate::args;
use crate::collection::{CollectionCommand, NameArgs};
use crate::error::{CommandError, CommandResult};
use crate::key_view::KeyView;
use crate::keyspace::DynKeyspace;
use crate::random::{sample_distinct, sample_reply};
use crate::range_reply::RangeFormat;
use crate::spec::key_spec::{key, keys};
use crate::spec::{CommandSpec, Group, Handler};
use crate::value::{collection_of, write};

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Set.command("sadd", -3, Handler::Collection(sadd))
        .flags("write denyoom fast").key_specs(&[key("RW insert")]).named_elements(KIND, NameArgs::All)
        .events('s', |log| log.updated("sadd"))
        .arguments("key member...").since("1.0.0")
        .complexity("O(M log N) for M members given and a set of N members")
        .summary("Add members to a set, and report how many are new"),
    Group::Set.command("srem", -3, Handler::Collection(srem))
        .flags("write fast").key_specs(&[key("RW delete")]).named_elements(KIND, NameArgs::All)
        .events('s', |log| log.updated("srem"))
        .arguments("key member...").since("1.0.0")
        .complexity("O(M log N) for M members given and a set of N members")
        .summary("Remove members from a set, and report how many were present"),
    Group::Set.command("sismember", 3, Handler::Collection(sismember))
        .flags("readonly fast").key_specs(&[key("RO")]).named_elements(KIND, NameArgs::One(0))
        .arguments("key member").since("1.0.0").complexity("O(log N) for N members")
        .summary("Reply 1 if the set contains this value, and 0 otherwise"),
    Group::Set.command("smismember", -3, Handler::Collection(smismember))
        .flags("readonly fast").key_specs(&[key("RO access")]).named_elements(KIND, NameArgs::All)
        .arguments("key member...").since("6.2.0")
        .complexity("O(M log N) for M members given and a set of N members")
        .summary("Like SISMEMBER, for several values at once"),
    Group::Set.command("scard", 2, Handler::Collection(scard))
        .flags("readonly fast").key_specs(&[key("RO")]).arguments("key").since("1.0.0")
        .summary("Report a set's size"),
    Group::Set.command("smembers", 2, Handler::Collection(smembers))
        .flags("readonly").key_specs(&[key("RO access")]).tips(&["nondeterministic_output_order"])
        .arguments("key").since("1.0.0").complexity("O(N) for N members")
        .summary("Read an entire set, in unspecified order"),
    Group::Set.command("spop", -2, Handler::Collection(spop))
        .flags("write fast").key_specs(&[key("RW access delete")]).events('s', |log| log.updated("spop"))
        .tips(&["nondeterministic_output"])
        .arguments("key [count:integer]").since("1.0.0")
        .complexity("O(M log N) for M members removed and a set of N members")
        .summary("Pick up to a given number of members of a set (one by default) uniformly at random, and remove them"),
    Group::Set.command("srandmember", -2, Handler::Collection(srandmember))
        .flags("readonly").key_specs(&[key("RO access")]).random_elements()
        .tips(&["nondeterministic_output"])
        .arguments("key [count:integer]").since("1.0.0")
        .complexity("O(M log N) for M members returned and a set of N members")
        .summary("Pick members of a set uniformly at random, without removing them; a negative count allows repeats"),
    Group::Set.command("smove", 4, Handler::Keys(|cx, args| Box::pin(smove(cx, args))))
        .flags("write fast").key_specs(&[key("RW access delete"), keys(2, 0, 1, "RW insert")])
        .events('s', |log| log.member_moved())
        .arguments("source:key destination:key member").since("1.0.0")
        .complexity("O(log N) for N members in the larger set")
        .summary("Transfer one member atomically from the source set to the destination set"),
];

const KIND: ElementKind = ElementKind::Set;

/// `SADD key member …`: returns the number of members added.
fn sadd(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    Ok(Reply::count(args.iter().filter(|member| key.add(KIND, member)).count()))
}

/// `SREM key member …`: returns the number of members removed.
fn srem(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    Ok(Reply::count(args.iter().filter(|member| key.remove(KIND, member)).count()))
}

/// `SISMEMBER key member`.
fn sismember(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    Ok(Reply::flag(args.first().is_some_and(|member| key.get(KIND, member).is_some())))
}

/// `SMISMEMBER key member …`.
fn smismember(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    Ok(Reply::Array(args.iter().map(|member| Reply::flag(key.get(KIND, member).is_some())).collect()))
}

/// `SCARD key`: returns the number of members.
fn scard(key: &mut KeyView, _: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    Ok(Reply::count(key.len(KIND)))
}

/// `SMEMBERS key`.
fn smembers(key: &mut KeyView, _: &[&[u8]]) -> CommandResult {
    key.check_kind(KIND)?;
    key.list_visible(KIND, RangeFormat::Set(name_reply))
}

/// `member` as a reply. A set member's string is stored as the name of its element.
fn name_reply(member: &Element) -> Reply {
    Reply::bulk(member.name())
}

/// `SPOP key [count]`: removes and returns random members.
fn spop(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    let count = match args {
        [] => None,
        [count] => Some(args::parse_element_count(count)?),
        _ => return Err(CommandError::SYNTAX),
    };
    key.check_kind(KIND)?;
    let Some(count) = count else {
        let member = key.random_element(KIND);
        key.remove_all(member.iter().map(|member| member.id));
        return Ok(member.as_ref().map_or(Reply::Null, name_reply));
    };
    let (is_bulk, popped) = (key.is_bulk_pop(KIND, count)?, sample_distinct(key, KIND, count));
    if is_bulk {
        key.remove_scanned(popped.clone())?;
    } else {
        key.remove_all(popped.clone().map(|member| member.id));
    }
    key.reply_with(popped, RangeFormat::Set(name_reply))
}

/// `SRANDMEMBER key [count]`.
fn srandmember(key: &mut KeyView, args: &[&[u8]]) -> CommandResult {
    if args.len() > 1 {
        return Err(CommandError::SYNTAX);
    }
    // Set members have no values, so `SRANDMEMBER` has no option like the `WITHVALUES` of `HRANDFIELD`. The
    // last two arguments of this call describe that option, and are therefore never used.
    sample_reply(key, KIND, args, "", name_reply)
}

/// `SMOVE source destination member`.
async fn smove(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    let (from, to, member) = (args.get(1), args.get(2), args.get(3));
    // Only existence and type are checked here, so a summary (a record without its elements) is enough.
    let source = collection_of(&cx.read_summary(cx.db(), from).await?, cx);
    if source.is_absent() {
        return Ok(Reply::Integer(0));
    }
    source.check_kind(ElementKind::Set)?;
    collection_of(&cx.read_summary(cx.db(), to).await?, cx).check_kind(ElementKind::Set)?;
    let sismember = CollectionCommand::internal("sismember", sismember);
    let is_member = cx.query(sismember, from, &[member]).await? == Reply::Integer(1);
    if is_member && from != to {
        write(cx, from, b"srem", &[member]).await?;
        write(cx, to, b"sadd", &[member]).await?;
    }
    Ok(Reply::Integer(is_member.into()))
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
