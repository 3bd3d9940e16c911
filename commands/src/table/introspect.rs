//! The replies of `COMMAND` and its subcommands, in the format of Redis 7.2.

use gyre_protocol::{Args, Reply};

use super::{CommandSpec, all, in_category, lookup, resolve, top_level};
use crate::glob;
use crate::spec::Flags;
use crate::spec::key_spec::{KeyLocation, KeySpec};

/// The maximum number of command names in one `COMMAND INFO` or `COMMAND DOCS` request. A limit is needed
/// because each name adds kilobytes to the reply. The limit is higher than the number of commands, so a
/// client can still name every command in one request.
pub(super) const NAMES_MAX: usize = 1_024;
pub(super) const TOO_MANY_NAMES: &str = "ERR too many command names: the limit is 1024";

/// `COMMAND`.
pub fn commands() -> Reply {
    Reply::Array(top_level().map(info).collect())
}

/// `COMMAND COUNT`.
pub fn count() -> Reply {
    Reply::count(top_level().count())
}

/// Finds a command by its full name, such as `get` or `config|get`, ignoring case.
pub fn by_full_name(name: &[u8]) -> Option<&'static CommandSpec> {
    match name.iter().position(|byte| *byte == b'|') {
        None => lookup(name),
        Some(separator) => lookup(name.get(..separator)?)?.subcommand(name.get(separator + 1..)?),
    }
}

/// `COMMAND INFO [name …]`.
pub fn info_by_names(names: Args<'_>) -> Reply {
    if names.is_empty() {
        return commands();
    }
    if names.len() > NAMES_MAX {
        return Reply::error(TOO_MANY_NAMES);
    }
    Reply::Array(names.iter().map(|name| by_full_name(name).map_or(Reply::Null, info)).collect())
}

/// One command as `COMMAND INFO` shows it.
fn info(command: &CommandSpec) -> Reply {
    let (first, last, step) = legacy_range(command.keys);
    let category = |name: String| Reply::simple(format!("@{name}"));
    Reply::Array(vec![
        Reply::text(command.name),
        integer_reply(command.arity),
        Reply::Set(command.flags.names().map(Reply::simple).collect()),
        integer_reply(first),
        integer_reply(last),
        integer_reply(step),
        Reply::Set(command.categories().names().map(category).collect()),
        Reply::Array(command.tips.iter().map(|tip| Reply::text(*tip)).collect()),
        Reply::Array(command.keys.iter().map(key_spec).collect()),
        Reply::Array(command.subcommands().iter().map(info).collect()),
    ])
}

/// The position of the first key, the position of the last key, and the step between keys. Redis described a
/// command's keys with only these three numbers before it had key specs ([`KeySpec`]). If a command has
/// several ranges of keys, the ranges are always adjacent, so they can be merged into one.
fn legacy_range(specs: &[KeySpec]) -> (isize, isize, isize) {
    let to_signed = |index: usize| isize::try_from(index).unwrap_or(0);
    let mut merged_range = (0, 0, 0);
    for spec in specs {
        if let KeyLocation::Range { start, last, step } = spec.location {
            let first = if merged_range.0 == 0 { to_signed(start) } else { merged_range.0 };
            merged_range = (first, if last < 0 { last } else { to_signed(start) + last }, to_signed(step));
        }
    }
    merged_range
}

/// One key spec as `COMMAND INFO` shows it.
fn key_spec(spec: &KeySpec) -> Reply {
    let typed_map = |kind: &'static str, fields: Vec<(&str, Reply)>| {
        Reply::map([("type", Reply::text(kind)), ("spec", Reply::map(fields))])
    };
    let index = |index: usize| typed_map("index", vec![("index", Reply::count(index))]);
    let range_with_limit = |last: isize, step: usize, limit: i64| {
        let fields = vec![
            ("lastkey", integer_reply(last)),
            ("keystep", Reply::count(step)),
            ("limit", Reply::Integer(limit)),
        ];
        typed_map("range", fields)
    };
    let range = |last, step| range_with_limit(last, step, 0);
    let (begin_search, find_keys) = match spec.location {
        KeyLocation::Range { start, last, step } => (index(start), range(last, step)),
        KeyLocation::Counted { count_index, step } => {
            let fields = [("keynumidx", 0), ("firstkey", 1), ("keystep", step)];
            let fields = fields.map(|(name, value)| (name, Reply::count(value)));
            (index(count_index), typed_map("keynum", fields.into()))
        }
        KeyLocation::AfterKeyword { keyword, from } => {
            let fields = vec![("keyword", Reply::text(keyword)), ("startfrom", Reply::count(from))];
            (typed_map("keyword", fields), range(0, 1))
        }
        KeyLocation::FirstHalfAfterKeyword { keyword, from } => {
            let fields = vec![("keyword", Reply::text(keyword)), ("startfrom", Reply::count(from))];
            (typed_map("keyword", fields), range_with_limit(-1, 1, 2))
        }
        KeyLocation::AfterKeywordAnywhere { .. } | KeyLocation::Derived | KeyLocation::Migrate => {
            (typed_map("unknown", Vec::new()), typed_map("unknown", Vec::new()))
        }
    };
    Reply::map([
        ("flags", Reply::Set(spec.flags.names().map(Reply::simple).collect())),
        ("begin_search", begin_search),
        ("find_keys", find_keys),
    ])
}

/// `COMMAND LIST [FILTERBY MODULE name | ACLCAT category | PATTERN pattern]`.
pub fn list(args: Args<'_>) -> Reply {
    let is_keyword = |index: usize, keyword: &[u8]| args.arg(index).eq_ignore_ascii_case(keyword);
    let filter_value = args.arg(2);
    let matching_commands: Vec<&CommandSpec> = match args.len() {
        0 => all().iter().collect(),
        3 if is_keyword(0, b"FILTERBY") && is_keyword(1, b"MODULE") => Vec::new(),
        3 if is_keyword(0, b"FILTERBY") && is_keyword(1, b"ACLCAT") => {
            in_category(filter_value).into_iter().flatten().collect()
        }
        3 if is_keyword(0, b"FILTERBY") && is_keyword(1, b"PATTERN") => {
            if let Err(error) = glob::check_cost(filter_value) {
                return error.into();
            }
            let pattern = filter_value.to_ascii_lowercase();
            all().iter().filter(|command| glob::matches(&pattern, command.name.as_bytes())).collect()
        }
        _ => return Reply::error("ERR syntax error"),
    };
    Reply::Set(matching_commands.into_iter().map(|command| Reply::text(command.name)).collect())
}

/// The command or subcommand that `args` name, without checking the number of arguments.
pub fn find_by_args(args: Args<'_>) -> Option<&'static CommandSpec> {
    let command = lookup(args.arg(0))?;
    if command.has_subcommands() && args.len() > 1 { command.subcommand(args.arg(1)) } else { Some(command) }
}

/// The reply of `COMMAND GETKEYS` for the request `args`, or that of `COMMAND GETKEYSANDFLAGS` if
/// `with_flags` is set.
pub fn get_keys(args: Args<'_>, with_flags: bool) -> Reply {
    let Some(command) = find_by_args(args) else {
        return Reply::error("ERR Invalid command specified");
    };
    if command.keys.is_empty() {
        return Reply::error("ERR The command has no key arguments");
    }
    if resolve(args).is_err() {
        return Reply::error("ERR Invalid number of arguments specified for command");
    }
    let is_missing = |spec: &KeySpec| {
        matches!(spec.location, KeyLocation::Counted { .. } | KeyLocation::FirstHalfAfterKeyword { .. })
            && spec.indexes(args).next().is_none()
    };
    if command.keys.iter().any(is_missing) && !command.flags.contains(Flags::NO_MANDATORY_KEYS) {
        return Reply::error("ERR Invalid arguments specified for command");
    }
    let keys = command.keys_with_access(args).map(|(index, flags)| {
        let key = Reply::bulk(args.arg(index));
        if with_flags {
            Reply::Array(vec![key, Reply::Set(flags.names().map(Reply::simple).collect())])
        } else {
            key
        }
    });
    Reply::Array(keys.collect())
}

fn integer_reply(value: isize) -> Reply {
    Reply::Integer(i64::try_from(value).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use gyre_protocol::OwnedArgs;

    use super::*;

    fn call(tokens: &[&str]) -> Reply {
        let owned_args: OwnedArgs = tokens.iter().collect();
        let args = owned_args.args();
        match resolve(args).expect("a known command").short_name() {
            "command" => commands(),
            "count" => count(),
            "info" => info_by_names(args.from(2)),
            "list" => list(args.from(2)),
            "getkeys" => get_keys(args.from(2), false),
            "getkeysandflags" => get_keys(args.from(2), true),
            other => panic!("this module does not implement the subcommand {other}"),
        }
    }

    fn bulk_strings(reply: &Reply) -> Vec<String> {
        let (Reply::Array(items) | Reply::Set(items)) = reply else {
            panic!("{reply:?} is not an array or set")
        };
        let text = |item: &Reply| match item {
            Reply::Bulk(bytes) => String::from_utf8(bytes.clone()).unwrap(),
            other => panic!("{other:?} is not a bulk string"),
        };
        items.iter().map(text).collect()
    }

    #[test]
    fn the_replies_to_command_and_command_count_include_every_top_level_command() {
        let Reply::Array(entries) = call(&["COMMAND"]) else { panic!("expected an array") };
        assert_eq!(call(&["COMMAND", "COUNT"]), Reply::count(entries.len()));
        assert_eq!(entries.len(), top_level().count());
    }

    #[test]
    fn command_info_returns_the_same_ten_fields_as_redis() {
        let Reply::Array(entries) = call(&["COMMAND", "INFO", "get", "nosuch", "BITOP"]) else {
            panic!("expected an array")
        };
        assert_eq!(entries[1], Reply::Null);
        let Reply::Array(get) = &entries[0] else { panic!("expected an array") };
        assert_eq!(get.len(), 10);
        assert_eq!(&get[..2], [Reply::text("get"), Reply::Integer(2)]);
        assert_eq!(get[2], Reply::Set(vec![Reply::simple("readonly"), Reply::simple("fast")]));
        let Reply::Array(bitop) = &entries[2] else { panic!("expected an array") };
        assert_eq!(&bitop[3..6], [Reply::Integer(2), Reply::Integer(-1), Reply::Integer(1)]);
    }

    #[test]
    fn command_list_filters_by_category_pattern_and_module() {
        assert_eq!(bulk_strings(&call(&["COMMAND", "LIST"])).len(), all().len());
        let strings = bulk_strings(&call(&["command", "list", "filterby", "aclcat", "string"]));
        assert!(strings.contains(&"set".to_owned()) && !strings.contains(&"del".to_owned()));
        assert_eq!(bulk_strings(&call(&["COMMAND", "LIST", "FILTERBY", "PATTERN", "CONFIG|RE*"])).len(), 2);
        assert!(bulk_strings(&call(&["COMMAND", "LIST", "FILTERBY", "MODULE", "json"])).is_empty());
        assert_eq!(call(&["COMMAND", "LIST", "FILTERBY", "x"]), Reply::error("ERR syntax error"));
    }

    #[test]
    fn getkeys_finds_the_keys_of_a_request() {
        assert_eq!(bulk_strings(&call(&["COMMAND", "GETKEYS", "MSET", "a", "1", "b", "2"])), ["a", "b"]);
        assert_eq!(
            bulk_strings(&call(&["COMMAND", "GETKEYS", "bitop", "and", "d", "x", "y"])),
            ["d", "x", "y"]
        );
        assert_eq!(bulk_strings(&call(&["COMMAND", "GETKEYS", "object", "encoding", "k"])), ["k"]);
        assert_eq!(bulk_strings(&call(&["COMMAND", "GETKEYS", "lcs", "k", "l", "LEN"])), ["k", "l"]);
        assert_eq!(
            bulk_strings(&call(&["COMMAND", "GETKEYS", "zunionstore", "d", "2", "a", "b"])),
            ["d", "a", "b"]
        );
        assert_eq!(
            bulk_strings(&call(&["COMMAND", "GETKEYS", "sort", "k", "BY", "w_*", "STORE", "d"])),
            ["k", "d"]
        );
        let Reply::Array(items) = call(&["COMMAND", "GETKEYSANDFLAGS", "COPY", "a", "b"]) else {
            panic!("expected an array")
        };
        let flags =
            |tokens: &[&'static str]| Reply::Set(tokens.iter().map(|token| Reply::simple(*token)).collect());
        assert_eq!(items[0], Reply::Array(vec![Reply::bulk("a"), flags(&["RO", "access"])]));
        assert_eq!(items[1], Reply::Array(vec![Reply::bulk("b"), flags(&["OW", "update"])]));
        for (options, expected) in [("EX 5", &["OW", "update"][..]), ("NX get", &["RW", "access", "update"])]
        {
            let tokens: Vec<&str> =
                "COMMAND GETKEYSANDFLAGS SET a b".split(' ').chain(options.split(' ')).collect();
            assert_eq!(
                call(&tokens),
                Reply::Array(vec![Reply::Array(vec![Reply::bulk("a"), flags(expected)])])
            );
        }
    }

    #[test]
    fn getkeys_rejects_invalid_requests_with_the_same_errors_as_redis() {
        let error = |tokens: &[&str]| call(&[&["COMMAND", "GETKEYS"], tokens].concat());
        assert_eq!(error(&["nosuch", "a"]), Reply::error("ERR Invalid command specified"));
        for request in [&["zunionstore", "d", "2", "a"][..], &["xread", "a", "b", "0"]] {
            assert_eq!(error(request), Reply::error("ERR Invalid arguments specified for command"));
        }
        assert_eq!(error(&["eval", "return", "0"]), Reply::Array(Vec::new()));
        assert_eq!(error(&["ping"]), Reply::error("ERR The command has no key arguments"));
        assert_eq!(error(&["get"]), Reply::error("ERR Invalid number of arguments specified for command"));
    }
}
