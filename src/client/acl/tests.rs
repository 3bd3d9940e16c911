//! Tests of ACL rules. The expected values were recorded from a real `redis-server`, except for the way in
//! which `ACL LIST` shows command rules such as `+get`. There, the tests expect the behavior of Redis 7.2,
//! which lists these rules as they were written.

use gyre_commands::table;
use gyre_protocol::OwnedArgs;

use super::*;

/// A new user with the space-separated `rules` applied.
fn user(rules: &str) -> User {
    with_rules(&User::new(b"u"), rules).unwrap()
}

fn with_rules(user: &User, rules: &str) -> Result<User, String> {
    let mut user = user.clone();
    user.apply_all(rules.split(' ').map(str::as_bytes)).map(|()| user)
}

fn description(user: &User) -> String {
    String::from_utf8(user.describe()).unwrap()
}

fn check(user: &User, request: &str) -> Result<(), DeniedPart> {
    let args: OwnedArgs = request.split(' ').collect();
    let command = table::find_by_args(args.args()).unwrap_or_else(|| panic!("no command: {request}"));
    user.check(command, args.args())
}

#[test]
fn a_user_is_described_as_in_acl_list() {
    for (rules, expected) in [
        ("on", "on sanitize-payload resetchannels -@all"),
        ("on nopass allkeys allchannels allcommands", "on nopass sanitize-payload ~* &* +@all"),
        ("%R~a %W~a %rw~b ~c ~c", "off sanitize-payload ~a ~b ~c resetchannels -@all"),
        ("%R~a %W~b", "off sanitize-payload %R~a %W~b resetchannels -@all"),
        ("&a &b &a", "off sanitize-payload resetchannels &a &b -@all"),
        ("~a resetkeys &* resetchannels &b", "off sanitize-payload resetchannels &b -@all"),
        ("nopass reset", "off sanitize-payload resetchannels -@all"),
        (
            "+get (~a +set) clearselectors ( ~b %R~c +@read )",
            "off sanitize-payload resetchannels -@all +get (~b %R~c resetchannels -@all +@read)",
        ),
        ("+select|0", "off sanitize-payload resetchannels -@all +select|0"),
        (" ", "off sanitize-payload resetchannels -@all"),
    ] {
        assert_eq!(description(&user(rules)), expected, "{rules}");
    }
}

#[test]
fn a_later_rule_replaces_earlier_rules_for_the_same_name() {
    for (rules, expected) in [
        ("+@all -@hash -@slow +hget -@hash", "+@all -@slow +hget -@hash"),
        ("+@all -@hash +@hash", "+@all +@hash"),
        ("+@HASH +@hash -hGet +HGET", "-@all +@hash +hget"),
        ("+client|list +config|get +config +acl|list -acl", "-@all +client|list +config -acl"),
        ("+select|0 +select|0 +debug|segfault +debug", "-@all +select|0 +debug"),
        ("-@dangerous", "-@all -@dangerous"),
        ("+get -@all", "-@all"),
    ] {
        let user = user(rules);
        assert_eq!(String::from_utf8(user.selectors().0.describe_commands()).unwrap(), expected, "{rules}");
    }
}

#[test]
fn invalid_rules_are_rejected_with_redis_error_messages() {
    let syntax_error = "Syntax error";
    let unknown_name_error = "Unknown command or category name in ACL";
    for (rules, rule, text) in [
        ("on foo", "foo", syntax_error),
        ("+foo", "+foo", unknown_name_error),
        ("+@foo", "+@foo", unknown_name_error),
        ("+config|foo", "+config|foo", unknown_name_error),
        ("-get|a", "-get|a", unknown_name_error),
        ("+get|a|b", "+get|a|b", unknown_name_error),
        ("+get|", "+get|", syntax_error),
        ("+config|get|a", "+config|get|a", "Allowing first-arg of a subcommand is not supported"),
        ("%X~a", "%X~a", syntax_error),
        ("%RR~a", "%RR~a", syntax_error),
        (")", ")", syntax_error),
        ("(foo)", "(foo)", syntax_error),
        ("(on)", "(on)", syntax_error),
        ("<p", "<p", "The password you are trying to remove from the user does not exist"),
        ("#12", "#12", &RuleError::InvalidPasswordHash.to_string()),
        ("~* ~a", "~a", &RuleError::PatternAfterAllKeys.to_string()),
        ("&* &a", "&a", &RuleError::PatternAfterAllChannels.to_string()),
    ] {
        let error = with_rules(&User::new(b"u"), rules).unwrap_err();
        assert_eq!(error, format!("ERR Error in ACL SETUSER modifier '{rule}': {text}"), "{rules}");
    }
    let unmatched_parenthesis_error = with_rules(&User::new(b"u"), "foo (+get ~a").unwrap_err();
    assert_eq!(unmatched_parenthesis_error, "ERR Unmatched parenthesis in acl selector starting at '(+get'.");
    let mut new_user = User::new(b"u");
    assert!(new_user.apply_all([&b"~a b"[..]]).is_err() && new_user.apply_all([&b"&a\0"[..]]).is_err());
}

#[test]
fn passwords_are_stored_as_hashes_and_a_user_can_log_in_with_any_of_its_passwords() {
    let test_user = user("on >secret >other >secret");
    let hash = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";
    assert_eq!((test_user.password_hashes().len(), test_user.password_hashes()[0].as_str()), (2, hash));
    assert!(
        test_user.accepts_password(b"secret")
            && test_user.accepts_password(b"other")
            && !test_user.accepts_password(b"")
            && !test_user.accepts_password(hash.as_bytes())
    );
    assert_eq!(user(&format!("on #{hash} >other")), test_user);
    let test_user = with_rules(&test_user, &format!("!{hash} <other")).unwrap();
    assert!(
        !test_user.accepts_password(b"secret")
            && !test_user.accepts_password(b"other")
            && !test_user.allows_anonymous_login()
    );
    assert!(with_rules(&test_user, "nopass").unwrap().accepts_password(b"anything"));
    assert!(!with_rules(&test_user, "nopass off").unwrap().accepts_password(b"anything"));
    assert!(!with_rules(&test_user, "nopass >p").unwrap().accepts_password(b"anything"));
}

#[test]
fn rules_can_permit_or_deny_categories_commands_and_single_subcommands() {
    for (rules, permitted_requests, denied_requests) in [
        ("+@all -client +client|id", vec!["client id", "get"], vec!["client list", "client"]),
        ("+config -config|set", vec!["config get a"], vec!["config set a b", "get"]),
        ("+select|0", vec!["select 0"], vec!["select 1", "select"]),
        ("+@read -get", vec!["mget", "strlen"], vec!["get", "set"]),
        ("+@stream", vec!["xadd", "xinfo stream"], vec!["get"]),
        (
            "+@all -@dangerous",
            vec!["set"],
            vec!["flushall", "keys", "acl setuser", "config get a", "debug x"],
        ),
        ("+config|get +@all -@all", vec!["auth a b", "hello"], vec!["config get a"]),
        ("+@all -shutdown -memory|doctor +monitor", vec!["get", "memory usage"], vec![]),
    ] {
        let user = user(&format!("~* {rules}"));
        permitted_requests
            .iter()
            .for_each(|request| assert_eq!(check(&user, request), Ok(()), "{rules}: {request}"));
        for request in denied_requests {
            assert_eq!(check(&user, request), Err(DeniedPart::Command), "{rules}: {request}");
        }
    }
}

#[test]
fn a_command_needs_read_or_write_permission_depending_on_how_it_uses_each_key() {
    let test_user = user("+@all %R~read* %W~write* %RW~rw*");
    for request in [
        "get read",
        "set write v",
        "copy read write",
        "exists write",
        "strlen read",
        "hexists write f",
        "sort read STORE write",
        "sort read BY store STORE write",
        "eval x 1 rw1",
        "eval_ro x 1 read",
        "eval x 0 read",
        "eval x 3 rw read",
        "bitfield read GET u4 0",
        "georadius read 1 1 1 m STORE write",
        "xread STREAMS read1 read2 0 0",
        "spublish any m",
    ] {
        // The channel of `SPUBLISH` is not checked against the key patterns. The request is denied only
        // because this user has no channel permissions.
        let expected = if request.starts_with("spublish") { Err(DeniedPart::Channel(1)) } else { Ok(()) };
        assert_eq!(check(&test_user, request), expected, "{request}");
    }
    for (request, index) in [
        ("get write", 1),
        ("set read v", 1),
        ("set write v GET", 1),
        ("copy write read", 1),
        ("exists read forbidden", 2),
        ("sort read STORE read", 3),
        ("sort read STORE read BY store GET write", 3),
        ("eval x 1 read", 3),
        ("bitfield write GET u4 0", 1),
        ("bitfield read GET u4 0 SET u4 0 1", 1),
        ("mget read x y", 2),
        ("georadius read 1 1 1 m STOREDIST read2", 7),
        ("xreadgroup GROUP STREAMS c STREAMS forbidden >", 5),
    ] {
        assert_eq!(check(&test_user, request), Err(DeniedPart::Key(index)), "{request}");
    }
}

#[test]
fn channel_names_are_glob_matched_but_a_subscription_pattern_must_equal_a_permitted_pattern() {
    let test_user = user("+@all &foo &bar:*");
    for request in
        ["publish foo m", "subscribe foo bar:1", "psubscribe foo bar:*", "ssubscribe bar:1", "unsubscribe x"]
    {
        assert_eq!(check(&test_user, request), Ok(()), "{request}");
    }
    for (request, index) in
        [("publish fo m", 1), ("subscribe foo x", 2), ("psubscribe bar:1", 1), ("spublish x m", 1)]
    {
        assert_eq!(check(&test_user, request), Err(DeniedPart::Channel(index)), "{request}");
    }
}

#[test]
fn a_single_selector_must_permit_the_whole_request() {
    let test_user = user("+mget ~key (+mget ~key ~other) (+set %W~w) (+@all %R~*)");
    assert_eq!(check(&test_user, "mget key other"), Ok(()));
    assert_eq!(check(&test_user, "set w v"), Ok(()));
    assert_eq!(check(&test_user, "set w v GET"), Err(DeniedPart::Key(1)));
    let test_user = user("+mget ~key (+mget ~key ~other)");
    assert_eq!(check(&test_user, "mget key other more"), Err(DeniedPart::Key(3)));
    assert_eq!(check(&test_user, "get key"), Err(DeniedPart::Command));
}

#[test]
fn only_a_user_with_all_permissions_is_unrestricted() {
    assert!(User::default_user().is_unrestricted());
    assert!(user("+@all ~* &*").is_unrestricted() && user("off (+@all ~* &*)").is_unrestricted());
    for rules in ["+@all ~*", "+@all &*", "~* &* +@read", "~* &* +@all -debug", "+@all (~* &*)"] {
        assert!(!user(rules).is_unrestricted(), "{rules}");
    }
}

#[test]
fn a_user_round_trips_through_encoding_and_unknown_stored_rules_have_no_effect() {
    for rules in [
        "on nopass ~* &* +@all -@dangerous",
        ">p ~a) &b) +get (~c( +@read) (&* +select|0)",
        "-shutdown +@all -save",
    ] {
        let test_user = user(rules);
        assert_eq!(User::decode(b"u", &test_user.encode()), test_user, "{rules}");
    }
    // Decode stored rules that this version does not know, because a later version of Gyre wrote them or
    // because they are corrupt.
    let decoded = User::decode(
        b"u",
        b"\0\0\0\0\0\0\0\0on nopass ~* +@all -newcommand -@new +config|new foo -get\n~* -@all +new +get\n",
    );
    assert_eq!(check(&decoded, "set k v"), Ok(()));
    assert_eq!(check(&decoded, "get k"), Ok(()));
    assert_eq!(
        check(&User::decode(b"u", b"\0\0\0\0\0\0\0\0on nopass ~* +@all -new -get"), "get k"),
        Err(DeniedPart::Command)
    );
    assert!(description(&decoded).contains("+@all -newcommand -@new +config|new -get"));
    assert_eq!(User::decode(b"u", b""), User::new(b"u"));
}

#[test]
fn unsupported_redis_commands_are_not_in_the_command_table() {
    for name in selector::UNSUPPORTED_COMMANDS {
        assert!(table::by_full_name(name.as_bytes()).is_none(), "{name}");
    }
}

#[test]
fn a_reset_user_keeps_its_id_but_a_recreated_user_gets_a_new_one() {
    let original_user = User::create(b"u");
    let reset_user = with_rules(&original_user, "on +@all reset").unwrap();
    assert_eq!(User::decode(b"u", &reset_user.encode()).id, original_user.id);
    assert_ne!(User::create(b"u").id, original_user.id);
    assert_eq!(User::create(DEFAULT_USER_NAME).id, User::default_user().id);
}

#[test]
fn a_rule_that_embeds_a_second_rule_after_whitespace_is_rejected() {
    for first_rule in ["+select|1", "-get", "+@read", "~a", "%R~a", "&a"] {
        for separator in [" ", "\n"] {
            let rule = format!("{first_rule}{separator}+@all");
            assert!(User::new(b"u").apply_all([rule.as_bytes()]).is_err(), "{rule:?}");
        }
    }
}
