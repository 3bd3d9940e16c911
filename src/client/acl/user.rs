//! An ACL user: its credentials and its permissions.

use std::sync::{Arc, LazyLock};

use gyre_commands::CommandSpec;
use gyre_commands::args::{is_keyword, printable};
use gyre_protocol::Args;
use sha2::{Digest, Sha256};
use subtle::ConstantTimeEq;

use super::RuleError;
use super::selector::{DeniedPart, Selector, join};

/// The name of the default user. A client that gives no user name is logged in as this user.
pub const DEFAULT_USER_NAME: &[u8] = b"default";

/// Identifies a user from its creation to its deletion. A user that is created again under the same name gets
/// a different ID, so the connections and running commands of the deleted user do not gain the new user's
/// permissions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct UserId(pub u64);

impl UserId {
    /// The ID of `default`, which is never deleted.
    const DEFAULT: UserId = UserId(1);
    /// The ID of a user that has not been stored.
    const NONE: UserId = UserId(0);
}

/// An ACL user, with its passwords and selectors.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    pub id: UserId,
    pub name: Vec<u8>,
    /// Whether the user is enabled, so that clients can authenticate as it.
    pub is_enabled: bool,
    /// Whether any password is accepted (`nopass`).
    accepts_any_password: bool,
    /// `sanitize-payload` or `skip-sanitize-payload`. In Redis this controls how `RESTORE` validates values.
    /// Gyre only stores and reports it.
    sanitize_flag: &'static str,
    /// SHA-256 of each password, in hexadecimal digits.
    password_hashes: Vec<String>,
    /// The root selector, which holds the rules that are not in parentheses.
    root_selector: Selector,
    /// The additional selectors, one for each group of rules in parentheses.
    selectors: Vec<Selector>,
}

impl User {
    /// The initial state of the user `name`, to which `ACL SETUSER` applies its rules if no such user is
    /// stored yet. Every user except `default` gets a new random ID.
    pub fn create(name: &[u8]) -> User {
        match name {
            DEFAULT_USER_NAME => User::clone(&User::default_user()),
            _ => User { id: UserId(rand::random_range(UserId::DEFAULT.0 + 1..=u64::MAX)), ..User::new(name) },
        }
    }

    /// A user with the same ID and name, but disabled, and with no passwords and no permissions.
    pub fn without_rules(&self) -> User {
        User { id: self.id, ..User::new(&self.name) }
    }

    /// A disabled user with no ID, no passwords and no permissions.
    pub fn new(name: &[u8]) -> User {
        User {
            id: UserId::NONE,
            name: name.to_vec(),
            is_enabled: false,
            accepts_any_password: false,
            sanitize_flag: "sanitize-payload",
            password_hashes: Vec::new(),
            root_selector: Selector::deny_all(),
            selectors: Vec::new(),
        }
    }

    /// The user `default` in its initial state: enabled, without a password, and with all permissions.
    pub fn default_user() -> Arc<User> {
        static USER: LazyLock<Arc<User>> = LazyLock::new(|| {
            let root_selector = Selector::allow_all();
            Arc::new(User {
                id: UserId::DEFAULT,
                is_enabled: true,
                accepts_any_password: true,
                root_selector,
                ..User::new(DEFAULT_USER_NAME)
            })
        });
        Arc::clone(&USER)
    }

    /// Applies the rules of `ACL SETUSER`, or returns the text of the error reply. After an error some rules
    /// may have been applied, so call this on a copy.
    pub fn apply_all<'r>(&mut self, rules: impl IntoIterator<Item = &'r [u8]>) -> Result<(), String> {
        for rule in merge_selector_rules(rules)? {
            self.apply(&rule).map_err(|error| {
                format!("ERR Error in ACL SETUSER modifier '{}': {error}", printable(&rule))
            })?;
        }
        Ok(())
    }

    fn apply(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        match rule {
            [] => {}
            _ if is_keyword(rule, "on") => self.is_enabled = true,
            _ if is_keyword(rule, "off") => self.is_enabled = false,
            _ if is_keyword(rule, "nopass") => {
                (self.accepts_any_password, self.password_hashes) = (true, Vec::new());
            }
            _ if is_keyword(rule, "resetpass") => {
                (self.accepts_any_password, self.password_hashes) = (false, Vec::new());
            }
            _ if is_keyword(rule, "skip-sanitize-payload") => self.sanitize_flag = "skip-sanitize-payload",
            _ if is_keyword(rule, "sanitize-payload") => self.sanitize_flag = "sanitize-payload",
            _ if is_keyword(rule, "clearselectors") => self.selectors.clear(),
            _ if is_keyword(rule, "reset") => *self = self.without_rules(),
            [b'>', password @ ..] => self.add_password(hash(password)),
            [b'#', digits @ ..] => self.add_password(parse_password_hash(digits)?),
            [b'<', password @ ..] => self.remove_password(&hash(password))?,
            [b'!', digits @ ..] => self.remove_password(&parse_password_hash(digits)?)?,
            [b'(', inner @ .., b')'] => {
                let mut selector = Selector::deny_all();
                inner
                    .split(u8::is_ascii_whitespace)
                    .filter(|rule| !rule.is_empty())
                    .try_for_each(|rule| selector.apply(rule))?;
                self.selectors.push(selector);
            }
            _ => self.root_selector.apply(rule)?,
        }
        Ok(())
    }

    /// Adds the password with the given `hash`, and clears `nopass`.
    fn add_password(&mut self, hash: String) {
        self.accepts_any_password = false;
        if !self.password_hashes.contains(&hash) {
            self.password_hashes.push(hash);
        }
    }

    fn remove_password(&mut self, hash: &str) -> Result<(), RuleError> {
        let index = self.password_hashes.iter().position(|existing| existing == hash);
        self.password_hashes.remove(index.ok_or(RuleError::NoSuchPassword)?);
        Ok(())
    }

    /// The same user with `password` added to its passwords. This clears `nopass`.
    pub fn with_password(&self, password: &[u8]) -> User {
        let mut user = self.clone();
        user.add_password(hash(password));
        user
    }

    /// Whether a client can authenticate as this user with `password`.
    pub fn accepts_password(&self, password: &[u8]) -> bool {
        let given_hash = hash(password);
        let is_known = |existing: &String| bool::from(existing.as_bytes().ct_eq(given_hash.as_bytes()));
        self.is_enabled && (self.accepts_any_password || self.password_hashes.iter().any(is_known))
    }

    /// Whether any password is accepted (`nopass`).
    pub fn accepts_any_password(&self) -> bool {
        self.accepts_any_password
    }

    /// Whether a client can log in as this user without credentials.
    pub fn allows_anonymous_login(&self) -> bool {
        self.is_enabled && self.accepts_any_password
    }

    /// Whether the user has all permissions.
    pub fn is_unrestricted(&self) -> bool {
        self.all_selectors().any(Selector::allows_everything)
    }

    fn all_selectors(&self) -> impl Iterator<Item = &Selector> {
        [&self.root_selector].into_iter().chain(&self.selectors)
    }

    /// Checks whether the user may run `command` with `args`.
    pub fn check(&self, command: &CommandSpec, args: Args<'_>) -> Result<(), DeniedPart> {
        let mut denied_part = DeniedPart::Command;
        for selector in self.all_selectors() {
            match selector.check(command, args) {
                Ok(()) => return Ok(()),
                Err(selector_denied_part) => denied_part = denied_part.max(selector_denied_part),
            }
        }
        Err(denied_part)
    }

    /// The error message that Redis uses when a request to run `command` is denied. The message does not name
    /// the key, because a script may have derived the key's name from data that the user may not read.
    pub fn denial_message(&self, command: &CommandSpec, denied_part: DeniedPart) -> String {
        match denied_part {
            DeniedPart::Command => {
                format!(
                    "User {} has no permissions to run the '{}' command",
                    printable(&self.name),
                    command.name
                )
            }
            DeniedPart::Key(_) => "No permissions to access a key".into(),
            DeniedPart::Channel(_) => "No permissions to access a channel".into(),
        }
    }

    /// Whether a single selector permits both running `command` with `args` and reading all keys. A command
    /// needs this permission if it reads keys that its arguments do not name, as `SORT` with `BY` does.
    pub fn may_run_and_read_all_keys(&self, command: &CommandSpec, args: Args<'_>) -> bool {
        self.all_selectors()
            .any(|selector| selector.may_read_all_keys() && selector.check(command, args).is_ok())
    }

    /// Whether a selector permits reading `key`.
    pub fn may_read_key(&self, key: &[u8]) -> bool {
        self.all_selectors().any(|selector| selector.may_read_key(key))
    }

    /// Whether the user may subscribe to `channel`, which is a pattern if `is_pattern` is set.
    pub fn may_subscribe(&self, channel: &[u8], is_pattern: bool) -> bool {
        self.all_selectors().any(|selector| selector.permits_channel(channel, is_pattern))
    }

    /// The user's flags, as `ACL GETUSER` shows them.
    pub fn flags(&self) -> impl Iterator<Item = &'static str> {
        let nopass_flag = self.accepts_any_password.then_some("nopass");
        [if self.is_enabled { "on" } else { "off" }]
            .into_iter()
            .chain(nopass_flag)
            .chain([self.sanitize_flag])
    }

    pub fn password_hashes(&self) -> &[String] {
        &self.password_hashes
    }

    /// The root selector and the additional selectors.
    pub fn selectors(&self) -> (&Selector, &[Selector]) {
        (&self.root_selector, &self.selectors)
    }

    /// The user's flags, its password hashes and the rules of its root selector, separated by spaces.
    fn describe_root(&self) -> Vec<u8> {
        let flags = self.flags().map(|flag| flag.as_bytes().to_vec());
        let password_hashes = self.password_hashes.iter().map(|hash| format!("#{hash}").into_bytes());
        join(flags.chain(password_hashes).chain([self.root_selector.describe()]))
    }

    /// The user's rules, as `ACL LIST` shows them. Applying them to a new user reproduces this user.
    pub fn describe(&self) -> Vec<u8> {
        let selectors =
            self.selectors.iter().map(|selector| [b"(", selector.describe().as_slice(), b")"].concat());
        join([self.describe_root()].into_iter().chain(selectors))
    }

    /// Encodes the user for storage: the ID as 8 big-endian bytes, then one line with the flags, the
    /// passwords and the rules of the root selector, and then one line for each additional selector.
    pub fn encode(&self) -> Vec<u8> {
        let lines = [self.describe_root()].into_iter().chain(self.selectors.iter().map(Selector::describe));
        [&self.id.0.to_be_bytes()[..], &lines.collect::<Vec<_>>().join(&b'\n')].concat()
    }

    /// Decodes the result of [`User::encode`]. A rule that this version of Gyre does not know has no effect
    /// on the permissions.
    pub fn decode(name: &[u8], bytes: &[u8]) -> User {
        let Some((id, rules)) = bytes.split_first_chunk() else { return User::new(name) };
        let mut user = User { id: UserId(u64::from_be_bytes(*id)), ..User::new(name) };
        let mut lines = rules.split(|byte| *byte == b'\n').map(|line| line.split(|byte| *byte == b' '));
        let warn = |error: RuleError| tracing::warn!(user = %String::from_utf8_lossy(name), "ignoring a stored ACL rule: {error}");
        for rule in lines.next().into_iter().flatten() {
            let result = if matches!(rule, [b'+' | b'-', ..]) {
                user.root_selector.apply_stored(rule)
            } else {
                user.apply(rule)
            };
            result.unwrap_or_else(warn);
        }
        for line in lines {
            let mut selector = Selector::deny_all();
            line.for_each(|rule| selector.apply_stored(rule).unwrap_or_else(warn));
            user.selectors.push(selector);
        }
        user
    }
}

/// Joins the arguments of each parenthesized selector into one rule, because a selector may span several
/// arguments.
fn merge_selector_rules<'r>(rules: impl IntoIterator<Item = &'r [u8]>) -> Result<Vec<Vec<u8>>, String> {
    let (mut merged, mut unclosed_selector) = (Vec::new(), None);
    for rule in rules {
        let Some((first_argument, mut selector)) = unclosed_selector.take() else {
            if rule.starts_with(b"(") && !rule.ends_with(b")") {
                unclosed_selector = Some((rule, rule.to_vec()));
            } else {
                merged.push(rule.to_vec());
            }
            continue;
        };
        selector = [&selector, rule].join(&b' ');
        if rule.ends_with(b")") {
            merged.push(selector);
        } else {
            unclosed_selector = Some((first_argument, selector));
        }
    }
    match unclosed_selector {
        None => Ok(merged),
        Some((first_argument, _)) => Err(format!(
            "ERR Unmatched parenthesis in acl selector starting at '{}'.",
            printable(first_argument)
        )),
    }
}

/// SHA-256 of a password, in hexadecimal digits.
fn hash(password: &[u8]) -> String {
    Sha256::digest(password).iter().map(|byte| format!("{byte:02x}")).collect()
}

fn parse_password_hash(digits: &[u8]) -> Result<String, RuleError> {
    let is_hash = digits.len() == 64 && digits.iter().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
    String::from_utf8(digits.to_vec()).ok().filter(|_| is_hash).ok_or(RuleError::InvalidPasswordHash)
}
