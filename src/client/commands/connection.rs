//! Connection commands: `PING`, `ECHO`, `QUIT`, `HELLO`, `AUTH`, `RESET` and `SELECT`.

use gyre_cluster::pubsub::ByKind;
use gyre_commands::args::{is_keyword, number, printable};
use gyre_commands::error::text_error;
use gyre_commands::options::parse_database;
use gyre_commands::{CommandError, CommandResult, ServerCommand};
use gyre_protocol::{Args, Reply, Resp, parse_i64};

use crate::client::acl::log::AclViolation;
use crate::client::acl::{CommandOrigin, DEFAULT_USER_NAME, Users};
use crate::client::commands::args::{BAD_CLIENT_NAME, check_client_name_length, is_printable_word};
use crate::client::context::SyncCommandContext;
use crate::client::settings::{AuthState, ReplyMode, SessionSettings};
use crate::client::{REDIS_VERSION, client_info};
use crate::config::Config;

const WRONG_PASSWORD: CommandError =
    CommandError::text("WRONGPASS invalid username-password pair or user is disabled.");
const NO_PASSWORD_CONFIGURED: CommandError = CommandError::text(
    "ERR AUTH <password> called without any password configured for the default user. \
     Are you sure your configuration is correct?",
);
const HELLO_NEEDS_AUTH: CommandError = CommandError::text(
    "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> \
     <pass> option can be used to authenticate the client and select the RESP protocol version at the same time",
);

/// `PING [message]`. For a RESP2 subscriber, the reply has the form of a pub/sub message.
pub fn ping(settings: &SessionSettings, args: Args<'_>) -> CommandResult {
    let is_resp2_subscriber = settings.resp == Resp::Two && settings.is_subscriber();
    match args.len() {
        0..=2 if is_resp2_subscriber => Ok(Reply::Array(vec![Reply::bulk("pong"), Reply::bulk(args.arg(1))])),
        0 | 1 => Ok(Reply::simple("PONG")),
        2 => Ok(Reply::bulk(args.arg(1))),
        _ => Err(CommandError::text("ERR wrong number of arguments for 'ping' command")),
    }
}

/// `ECHO message`.
pub fn echo(args: Args<'_>) -> Reply {
    Reply::bulk(args.arg(1))
}

/// `QUIT`.
pub fn quit(settings: &mut SessionSettings) -> Reply {
    settings.close_after_reply = true;
    Reply::Ok
}

/// `SELECT index`.
pub fn select(settings: &mut SessionSettings, config: &Config, args: Args<'_>) -> CommandResult {
    settings.db = parse_database(args.arg(1), config.databases)?;
    settings.db_selected_by = Some(settings.user.id);
    Ok(Reply::Ok)
}

/// `RESET`: restores the connection's initial state, but keeps the library name and version that
/// `CLIENT SETINFO` has set.
pub fn reset(settings: &mut SessionSettings, users: &Users, config: &Config) -> Reply {
    settings.db = 0;
    settings.resp = Resp::Two;
    settings.log_in_anonymously(users, config);
    settings.name.clear();
    settings.levels = config.levels();
    settings.levels_before_readonly = None;
    if settings.reply_mode != ReplyMode::SkipCurrent {
        settings.reply_mode = ReplyMode::On;
    }
    settings.no_evict = false;
    settings.no_touch = false;
    settings.tracking = None;
    settings.monitor_id = None;
    settings.subscriptions = ByKind::default();
    (settings.multi, settings.watched_count) = (None, 0);
    Reply::simple("RESET")
}

/// `AUTH [user] password`. If `user` is omitted, the client logs in as the user `default`.
pub fn auth(
    settings: &mut SessionSettings,
    (users, config): (&Users, &Config),
    args: Args<'_>,
) -> CommandResult {
    let default_needs_no_password =
        users.get_with_requirepass(DEFAULT_USER_NAME, config).is_some_and(|user| user.accepts_any_password());
    match args.len() {
        2 if default_needs_no_password => return Err(NO_PASSWORD_CONFIGURED),
        2 | 3 => {}
        _ => return Err(CommandError::SYNTAX),
    }
    authenticate(settings, (users, config), credentials(args))?;
    Ok(Reply::Ok)
}

/// `HELLO [version [AUTH user password] [SETNAME name]]`. Changes nothing unless all arguments are valid.
pub fn hello(
    settings: &mut SessionSettings,
    (users, config): (&Users, &Config),
    args: Args<'_>,
) -> CommandResult {
    let hello = Hello::parse(args)?;
    if hello.auth.is_some() {
        authenticate(settings, (users, config), hello.auth)?;
    }
    if settings.auth_state == AuthState::Unauthenticated {
        return Err(HELLO_NEEDS_AUTH);
    }
    if let Some(name) = hello.name {
        settings.name = name.to_vec();
    }
    if let Some(resp) = hello.resp {
        settings.resp = resp;
    }
    Ok(hello_reply(settings, config))
}

fn authenticate(
    settings: &mut SessionSettings,
    (users, config): (&Users, &Config),
    credentials: Option<(&[u8], &[u8])>,
) -> Result<(), CommandError> {
    let user = credentials.and_then(|(name, password)| users.authenticate(name, password, config));
    settings.log_in(user.ok_or(WRONG_PASSWORD)?);
    Ok(())
}

/// The user name and password in an `AUTH` or `HELLO` request.
fn credentials(args: Args<'_>) -> Option<(&[u8], &[u8])> {
    match args.len() {
        _ if gyre_commands::table::find_by_args(args)
            .is_some_and(|command| command.is(ServerCommand::Hello)) =>
        {
            Hello::parse(args).ok()?.auth
        }
        2 => Some((DEFAULT_USER_NAME, args.arg(1))),
        _ => Some((args.arg(1), args.arg(2))),
    }
}

/// Records the request `args` in the ACL log if `result` is a `WRONGPASS` error. Returns `result` unchanged.
pub fn log_failed_login(cx: &SyncCommandContext<'_>, args: Args<'_>, result: CommandResult) -> CommandResult {
    if result == Err(WRONG_PASSWORD)
        && let Some((name, _)) = credentials(args)
    {
        let origin = if cx.settings.multi.is_some() { CommandOrigin::Multi } else { CommandOrigin::TopLevel };
        let client = client_info::render(cx.client, cx.settings, "auth", cx.now.mono);
        let violation = AclViolation::failed_login(origin, args.arg(0), name, client);
        cx.shared.users.log.record(cx.node.config.load().acllog_max_len, violation, cx.now.wall);
    }
    result
}

fn hello_reply(settings: &SessionSettings, config: &Config) -> Reply {
    let proto = match settings.resp {
        Resp::Two => 2,
        Resp::Three => 3,
    };
    Reply::map([
        ("server", Reply::text("redis")),
        ("version", Reply::text(REDIS_VERSION)),
        ("proto", Reply::Integer(proto)),
        ("id", number(settings.id)),
        ("mode", Reply::text(config.client_mode.to_string())),
        ("role", Reply::text("master")),
        ("modules", Reply::Array(Vec::new())),
    ])
}

/// The arguments of `HELLO`.
#[derive(Debug, Default, PartialEq)]
struct Hello<'a> {
    resp: Option<Resp>,
    auth: Option<(&'a [u8], &'a [u8])>,
    name: Option<&'a [u8]>,
}

impl<'a> Hello<'a> {
    fn parse(args: Args<'a>) -> Result<Hello<'a>, CommandError> {
        let mut hello = Hello::default();
        if let Some(version) = args.get(1) {
            hello.resp = Some(match parse_i64(version) {
                Some(2) => Resp::Two,
                Some(3) => Resp::Three,
                Some(_) => return Err(CommandError::text("NOPROTO unsupported protocol version")),
                None => {
                    return Err(CommandError::text("ERR Protocol version is not an integer or out of range"));
                }
            });
        }
        let mut index = 2;
        while let Some(option) = args.get(index) {
            if let (true, Some(user), Some(password)) =
                (is_keyword(option, "AUTH"), args.get(index + 1), args.get(index + 2))
            {
                hello.auth = Some((user, password));
                index += 3;
            } else if let (true, Some(name)) = (is_keyword(option, "SETNAME"), args.get(index + 1)) {
                if !is_printable_word(name) {
                    return Err(BAD_CLIENT_NAME);
                }
                check_client_name_length(name)?;
                hello.name = Some(name);
                index += 2;
            } else {
                return Err(text_error(format!("ERR Syntax error in HELLO option '{}'", printable(option))));
            }
        }
        Ok(hello)
    }
}

#[cfg(test)]
mod tests {
    use gyre_cluster::level::Consistency;
    use gyre_protocol::OwnedArgs;

    use super::*;
    use crate::client::commands::fixtures::{args as request, settings};
    use crate::config::SecretString;

    type Handler = fn(&mut SessionSettings, (&Users, &Config), Args<'_>) -> CommandResult;

    fn run(handler: Handler, settings: &mut SessionSettings, config: &Config, line: &str) -> CommandResult {
        let args: OwnedArgs = line.split_whitespace().collect();
        handler(settings, (&users(), config), args.args())
    }

    fn users() -> Users {
        let users = Users::default();
        users.install(gyre_storage::Record::ABSENT);
        users
    }

    fn is_authenticated(settings: &SessionSettings) -> bool {
        settings.auth_state != AuthState::Unauthenticated
    }

    fn error_text(result: CommandResult) -> String {
        match result {
            Err(CommandError::Text(text)) => text.into_owned(),
            other => panic!("not a text error: {other:?}"),
        }
    }

    fn password_protected() -> (SessionSettings, Config) {
        let config = Config { requirepass: SecretString::new("secret"), ..Config::default() };
        (SessionSettings { auth_state: AuthState::Unauthenticated, ..settings() }, config)
    }

    fn hello_field(reply: &Reply, field: &str) -> Reply {
        let Reply::Map(pairs) = reply else { panic!("expected a map from HELLO") };
        pairs.iter().find(|(name, _)| *name == Reply::text(field)).unwrap().1.clone()
    }

    #[test]
    fn ping_replies_with_pong_or_its_message() {
        let run_ping = |parts: &[&str]| ping(&settings(), parts.iter().collect::<OwnedArgs>().args());
        assert_eq!(run_ping(&["PING"]), Ok(Reply::simple("PONG")));
        assert_eq!(run_ping(&["PING", ""]), Ok(Reply::bulk("")));
        assert_eq!(
            error_text(run_ping(&["PING", "a", "b"])),
            "ERR wrong number of arguments for 'ping' command"
        );
    }

    #[test]
    fn select_accepts_only_existing_databases() {
        let (mut settings, config) = (settings(), Config::default());
        assert_eq!(select(&mut settings, &config, request("SELECT 15").args()), Ok(Reply::Ok));
        assert_eq!(settings.db, 15);
        for (line, text) in [
            ("SELECT 16", "ERR DB index is out of range"),
            ("SELECT -1", "ERR DB index is out of range"),
            ("SELECT 256", "ERR DB index is out of range"),
            ("SELECT one", "ERR value is not an integer or out of range"),
        ] {
            assert_eq!(error_text(select(&mut settings, &config, request(line).args())), text);
        }
        assert_eq!(settings.db, 15);
    }

    #[test]
    fn hello_rejects_invalid_arguments_as_redis_does_and_changes_nothing() {
        let (mut settings, config) = (settings(), Config::default());
        for (line, text) in [
            ("HELLO 4", "NOPROTO unsupported protocol version"),
            ("HELLO 1 AUTH a b", "NOPROTO unsupported protocol version"),
            ("HELLO three", "ERR Protocol version is not an integer or out of range"),
            ("HELLO 3 foo", "ERR Syntax error in HELLO option 'foo'"),
            ("HELLO 3 AUTH default", "ERR Syntax error in HELLO option 'AUTH'"),
            ("HELLO 3 SETNAME a b", "ERR Syntax error in HELLO option 'b'"),
            ("HELLO 3 AUTH other x", "WRONGPASS invalid username-password pair or user is disabled."),
        ] {
            assert_eq!(error_text(run(hello, &mut settings, &config, line)), text);
        }
        let args_with_space: OwnedArgs = ["HELLO", "3", "SETNAME", "a b"].into_iter().collect();
        assert_eq!(hello(&mut settings, (&users(), &config), args_with_space.args()), Err(BAD_CLIENT_NAME));
        assert_eq!((settings.resp, settings.name.as_slice()), (Resp::Two, &b""[..]));
    }

    #[test]
    fn hello_switches_protocol_and_names_the_connection() {
        let (mut settings, config) = (settings(), Config::default());
        let reply = run(hello, &mut settings, &config, "hello 3 setname me auth default any").unwrap();
        assert_eq!((settings.resp, settings.name.as_slice()), (Resp::Three, &b"me"[..]));
        assert_eq!(hello_field(&reply, "proto"), Reply::Integer(3));
        assert_eq!(hello_field(&reply, "id"), Reply::Integer(7));
        assert_eq!(hello_field(&reply, "mode"), Reply::text("standalone"));
        let reply = run(hello, &mut settings, &config, "HELLO").unwrap();
        assert_eq!(hello_field(&reply, "proto"), Reply::Integer(3), "a plain HELLO keeps RESP3");
    }

    #[test]
    fn hello_requires_authentication() {
        let (mut settings, config) = password_protected();
        assert!(
            error_text(run(hello, &mut settings, &config, "HELLO 3"))
                .starts_with("NOAUTH HELLO must be called")
        );
        assert!(
            error_text(run(hello, &mut settings, &config, "HELLO 3 AUTH default no"))
                .starts_with("WRONGPASS")
        );
        assert!(!is_authenticated(&settings));
        assert!(run(hello, &mut settings, &config, "HELLO 3 AUTH default secret").is_ok());
        assert!(is_authenticated(&settings));
    }

    #[test]
    fn without_acl_users_auth_accepts_only_the_default_user_with_the_correct_password() {
        let (mut settings, config) = password_protected();
        for line in ["AUTH wrong", "AUTH other secret", "AUTH default wrong", "AUTH secre"] {
            assert!(error_text(run(auth, &mut settings, &config, line)).starts_with("WRONGPASS"), "{line}");
            assert!(!is_authenticated(&settings));
        }
        assert_eq!(error_text(run(auth, &mut settings, &config, "AUTH a b c")), "ERR syntax error");
        assert_eq!(run(auth, &mut settings, &config, "AUTH secret"), Ok(Reply::Ok));
        assert!(is_authenticated(&settings));
        let (mut settings, config) = password_protected();
        assert_eq!(run(auth, &mut settings, &config, "AUTH default secret"), Ok(Reply::Ok));
    }

    #[test]
    fn auth_without_a_user_name_fails_if_no_password_is_configured() {
        let (mut settings, config) = (settings(), Config::default());
        let text = error_text(run(auth, &mut settings, &config, "AUTH x"));
        assert!(text.starts_with("ERR AUTH <password> called without any password configured"));
        assert_eq!(run(auth, &mut settings, &config, "AUTH default x"), Ok(Reply::Ok));
    }

    #[test]
    fn reset_clears_everything_but_the_library_info() {
        let (mut settings, config) = password_protected();
        settings.auth_state = AuthState::Unrestricted;
        settings.db = 3;
        settings.resp = Resp::Three;
        settings.name = b"me".to_vec();
        settings.library_name = b"lib".to_vec();
        settings.levels.read = Consistency::All;
        settings.reply_mode = ReplyMode::Off;
        assert_eq!(reset(&mut settings, &users(), &config), Reply::simple("RESET"));
        assert_eq!(
            (settings.db, settings.resp, settings.auth_state),
            (0, Resp::Two, AuthState::Unauthenticated)
        );
        assert_eq!((settings.name.as_slice(), settings.library_name.as_slice()), (&b""[..], &b"lib"[..]));
        assert_eq!(settings.levels.read, config.read_consistency);
        assert_eq!(settings.reply_mode, ReplyMode::On);
    }
}
