//! ACL selectors, which behave as in Redis 7.2. A *selector* is a set of permissions: the commands that a
//! user may run, and the keys and channels on which it may run them.

use gyre_commands::args::is_keyword;
use gyre_commands::{CommandSpec, Flags, KeyFlags, ServerCommand, glob, table};
use gyre_protocol::Args;

use super::RuleError;

/// Redis commands that Gyre does not have. Rules may still name them, so that rules written for Redis can be
/// reused.
pub(super) const UNSUPPORTED_COMMANDS: &[&str] = &[
    "bgrewriteaof",
    "cluster|failover",
    "cluster|forget",
    "cluster|meet",
    "cluster|replicate",
    "cluster|reset",
    "cluster|setslot",
    "failover",
    "lolwut",
    "memory|doctor",
    "memory|malloc-stats",
    "memory|purge",
    "module|load",
    "module|loadex",
    "module|unload",
    "pfdebug",
    "pfselftest",
    "psync",
    "replconf",
    "replicaof",
    "script|debug",
    "slaveof",
    "swapdb",
    "sync",
];

/// A set of permissions. A user may have several selectors. A request is allowed if a single one of them
/// permits the request's command and all of the request's keys and channels.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct Selector {
    /// Whether each command is permitted, by its [index](CommandSpec::index).
    is_command_permitted: Vec<bool>,
    /// Whether commands are permitted unless a rule denies them, as after `+@all`.
    allows_by_default: bool,
    /// The command rules since the last `+@all` or `-@all`, in lowercase, except for those that later rules
    /// have replaced.
    command_rules: Vec<String>,
    /// Commands that are permitted only with a specific first argument, as in `+select|0`: the command's
    /// index and that argument.
    first_arguments: Vec<(usize, String)>,
    allows_all_keys: bool,
    key_patterns: Vec<KeyPattern>,
    allows_all_channels: bool,
    channel_patterns: Vec<Vec<u8>>,
}

/// A glob pattern, and whether the keys that match it may be read, written, or both.
#[derive(Clone, Debug, PartialEq, Eq)]
struct KeyPattern {
    allows_read: bool,
    allows_write: bool,
    pattern: Vec<u8>,
}

/// The part of a request that is not permitted. The number in `Key` and `Channel` is the index of the
/// argument that holds the denied key or channel.
///
/// If a user's selectors deny different parts of a request, the error reports the greatest of these values
/// according to the derived `Ord`. For example, if one selector denies the command and another denies only a
/// key, the error is about the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DeniedPart {
    Command,
    Key(usize),
    Channel(usize),
}

impl Selector {
    /// A selector that permits nothing.
    pub fn deny_all() -> Selector {
        Selector { is_command_permitted: vec![false; table::all().len()], ..Selector::default() }
    }

    /// A selector that permits everything.
    pub fn allow_all() -> Selector {
        let is_command_permitted = vec![true; table::all().len()];
        let (allows_by_default, allows_all_keys, allows_all_channels) = (true, true, true);
        Selector {
            is_command_permitted,
            allows_by_default,
            allows_all_keys,
            allows_all_channels,
            ..Selector::deny_all()
        }
    }

    /// Whether the selector permits everything, so that no checks are needed.
    pub fn allows_everything(&self) -> bool {
        self.allows_by_default
            && self.command_rules.is_empty()
            && self.allows_all_keys
            && self.allows_all_channels
    }

    /// Applies one rule. If that fails, the selector is unchanged.
    pub fn apply(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        match rule {
            _ if is_keyword(rule, "allkeys") || rule == b"~*" => {
                (self.allows_all_keys, self.key_patterns) = (true, Vec::new());
            }
            _ if is_keyword(rule, "resetkeys") => {
                (self.allows_all_keys, self.key_patterns) = (false, Vec::new());
            }
            _ if is_keyword(rule, "allchannels") || rule == b"&*" => {
                (self.allows_all_channels, self.channel_patterns) = (true, Vec::new());
            }
            _ if is_keyword(rule, "resetchannels") => {
                (self.allows_all_channels, self.channel_patterns) = (false, Vec::new());
            }
            _ if is_keyword(rule, "allcommands") || is_keyword(rule, "+@all") => {
                self.set_all_permissions(true);
            }
            _ if is_keyword(rule, "nocommands") || is_keyword(rule, "-@all") => {
                self.set_all_permissions(false);
            }
            [b'~', pattern @ ..] => {
                self.add_key_pattern(KeyPattern {
                    allows_read: true,
                    allows_write: true,
                    pattern: pattern.to_vec(),
                })?;
            }
            [b'%', suffix @ ..] => self.add_key_pattern(KeyPattern::parse(suffix)?)?,
            [b'&', channel @ ..] => self.add_channel_pattern(channel)?,
            // When a user is stored, its rules are separated by whitespace. So if the single rule
            // `+select|1 +@all` were accepted, it would be read back as two rules, the second of which
            // permits every command.
            [b'+' | b'-', name @ ..] if has_whitespace_or_nul(name) => return Err(RuleError::Syntax),
            [sign @ (b'+' | b'-'), name @ ..] => {
                let name = String::from_utf8_lossy(name).to_ascii_lowercase();
                self.set_permission(&name, *sign == b'+')?;
                self.record_rule(&name, *sign == b'+');
            }
            _ => return Err(RuleError::Syntax),
        }
        Ok(())
    }

    /// Applies a stored rule, which another version of Gyre may have written. Unlike [`Selector::apply`],
    /// this accepts a rule that names an unknown command or category. Such a rule has no effect in this
    /// version, but stays in the list of rules.
    pub fn apply_stored(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        match (self.apply(rule), rule) {
            (Err(RuleError::UnknownCommandOrCategory), [sign, name @ ..]) => {
                self.record_rule(&String::from_utf8_lossy(name).to_ascii_lowercase(), *sign == b'+');
                Ok(())
            }
            (result, _) => result,
        }
    }

    fn set_all_permissions(&mut self, is_permitted: bool) {
        self.is_command_permitted.fill(is_permitted);
        self.allows_by_default = is_permitted;
        self.command_rules.clear();
        self.first_arguments.clear();
    }

    /// Permits or denies what a command rule names. `name` is the rule without its `+` or `-`: a category
    /// (`@read`), a command, a subcommand (`config|get`), or a command with its first argument (`select|0`).
    fn set_permission(&mut self, name: &str, is_permitted: bool) -> Result<(), RuleError> {
        if let Some(category) = name.strip_prefix('@') {
            let category_commands =
                table::in_category(category.as_bytes()).ok_or(RuleError::UnknownCommandOrCategory)?;
            category_commands.for_each(|command| self.set_command_permission(command, is_permitted));
            return Ok(());
        }
        if let Some(command) = table::by_full_name(name.as_bytes()) {
            self.set_command_permission(command, is_permitted);
            return Ok(());
        }
        match name.rsplit_once('|').filter(|_| is_permitted) {
            _ if UNSUPPORTED_COMMANDS.contains(&name) => Ok(()),
            None => Err(RuleError::UnknownCommandOrCategory),
            Some((command, argument)) => {
                let command =
                    table::by_full_name(command.as_bytes()).ok_or(RuleError::UnknownCommandOrCategory)?;
                match command {
                    _ if command.is_subcommand() => return Err(RuleError::ArgumentOfSubcommand),
                    _ if argument.is_empty() => return Err(RuleError::Syntax),
                    _ if command.has_subcommands() => return Err(RuleError::UnknownCommandOrCategory),
                    _ => self.first_arguments.push((command.index(), argument.to_owned())),
                }
                Ok(())
            }
        }
    }

    fn set_command_permission(&mut self, command: &CommandSpec, is_permitted: bool) {
        for command in command.with_subcommands() {
            self.first_arguments.retain(|(command_index, _)| *command_index != command.index());
            if let Some(existing) = self.is_command_permitted.get_mut(command.index()) {
                *existing = is_permitted;
            }
        }
    }

    /// Appends a command rule, and removes earlier rules for the same name or its subcommands.
    fn record_rule(&mut self, name: &str, is_permitted: bool) {
        let is_replaced = |rule: &str| {
            let suffix = rule.get(1..).and_then(|rule| rule.strip_prefix(name));
            suffix.is_some_and(|suffix| suffix.is_empty() || suffix.starts_with('|'))
        };
        self.command_rules.retain(|rule| !is_replaced(rule));
        self.command_rules.push(format!("{}{name}", if is_permitted { '+' } else { '-' }));
    }

    fn add_key_pattern(&mut self, new_pattern: KeyPattern) -> Result<(), RuleError> {
        if self.allows_all_keys {
            return Err(RuleError::PatternAfterAllKeys);
        }
        if has_whitespace_or_nul(&new_pattern.pattern) {
            return Err(RuleError::Syntax);
        }
        match self.key_patterns.iter_mut().find(|existing| existing.pattern == new_pattern.pattern) {
            Some(existing) => {
                existing.allows_read |= new_pattern.allows_read;
                existing.allows_write |= new_pattern.allows_write;
            }
            None => self.key_patterns.push(new_pattern),
        }
        Ok(())
    }

    fn add_channel_pattern(&mut self, pattern: &[u8]) -> Result<(), RuleError> {
        if self.allows_all_channels {
            return Err(RuleError::PatternAfterAllChannels);
        }
        if has_whitespace_or_nul(pattern) {
            return Err(RuleError::Syntax);
        }
        if !self.channel_patterns.iter().any(|existing| existing == pattern) {
            self.channel_patterns.push(pattern.to_vec());
        }
        Ok(())
    }

    /// The selector's command rules.
    pub fn describe_commands(&self) -> Vec<u8> {
        let base_rule = if self.allows_by_default { "+@all" } else { "-@all" };
        let command_rules = self.command_rules.iter().map(String::as_str);
        [base_rule].into_iter().chain(command_rules).collect::<Vec<_>>().join(" ").into_bytes()
    }

    /// The selector's key rules.
    pub fn describe_keys(&self) -> Vec<u8> {
        if self.allows_all_keys {
            b"~*".to_vec()
        } else {
            join(self.key_patterns.iter().map(KeyPattern::describe))
        }
    }

    /// The selector's channel rules.
    pub fn describe_channels(&self) -> Vec<u8> {
        let describe_pattern = |pattern: &Vec<u8>| [b"&", pattern.as_slice()].concat();
        if self.allows_all_channels {
            b"&*".to_vec()
        } else {
            join(self.channel_patterns.iter().map(describe_pattern))
        }
    }

    /// The rules that produce this selector when they are applied to [`Selector::deny_all`].
    pub fn describe(&self) -> Vec<u8> {
        let reset_rule = if self.allows_all_channels { Vec::new() } else { b"resetchannels".to_vec() };
        let parts = [self.describe_keys(), reset_rule, self.describe_channels(), self.describe_commands()];
        join(parts.into_iter().filter(|part| !part.is_empty()))
    }

    /// Checks whether the selector permits running `command` with `args`.
    pub fn check(&self, command: &CommandSpec, args: Args<'_>) -> Result<(), DeniedPart> {
        if !self.permits_command(command, args) {
            return Err(DeniedPart::Command);
        }
        if !self.allows_all_keys {
            for (index, flags) in command.keys_with_access(args) {
                let needs_read = flags.contains(KeyFlags::ACCESS);
                let needs_write = flags.contains(KeyFlags::INSERT)
                    || flags.contains(KeyFlags::DELETE)
                    || flags.contains(KeyFlags::UPDATE);
                if !flags.contains(KeyFlags::NOT_KEY)
                    && !self.permits_key(args.arg(index), needs_read, needs_write)
                {
                    return Err(DeniedPart::Key(index));
                }
            }
        }
        let (channel_indexes, is_pattern) = channel_arguments(command, args.len());
        for index in channel_indexes {
            if !self.permits_channel(args.arg(index), is_pattern) {
                return Err(DeniedPart::Channel(index));
            }
        }
        Ok(())
    }

    fn permits_command(&self, command: &CommandSpec, args: Args<'_>) -> bool {
        let matches_first_argument = |(command_index, argument): &(usize, String)| {
            *command_index == command.index() && args.len() > 1 && is_keyword(args.arg(1), argument)
        };
        command.flags.contains(Flags::NO_AUTH)
            || self.is_command_permitted.get(command.index()) == Some(&true)
            || self.first_arguments.iter().any(matches_first_argument)
    }

    fn permits_key(&self, key: &[u8], needs_read: bool, needs_write: bool) -> bool {
        let has_needed_access = |key_pattern: &KeyPattern| {
            (key_pattern.allows_read || !needs_read) && (key_pattern.allows_write || !needs_write)
        };
        self.key_patterns
            .iter()
            .any(|key_pattern| has_needed_access(key_pattern) && glob::matches(&key_pattern.pattern, key))
    }

    /// Whether the selector's key patterns permit reading `key`.
    pub fn may_read_key(&self, key: &[u8]) -> bool {
        self.allows_all_keys || self.permits_key(key, true, false)
    }

    /// Whether the selector's key patterns permit reading every key.
    pub fn may_read_all_keys(&self) -> bool {
        self.allows_all_keys
            || self
                .key_patterns
                .iter()
                .any(|key_pattern| key_pattern.allows_read && key_pattern.pattern == b"*")
    }

    /// Whether the selector permits access to `channel`. If `is_pattern` is set, `channel` is a subscription
    /// pattern. It is then compared literally: it must equal one of the selector's own patterns.
    pub fn permits_channel(&self, channel: &[u8], is_pattern: bool) -> bool {
        let is_permitted = |allowed_pattern: &Vec<u8>| {
            if is_pattern { allowed_pattern == channel } else { glob::matches(allowed_pattern, channel) }
        };
        self.allows_all_channels || self.channel_patterns.iter().any(is_permitted)
    }
}

impl KeyPattern {
    /// Parses the part of a rule after the `%`: `R~…`, `W~…` or `RW~…`.
    fn parse(rule: &[u8]) -> Result<KeyPattern, RuleError> {
        let tilde_index = rule.iter().position(|byte| *byte == b'~').ok_or(RuleError::Syntax)?;
        let (access_letters, pattern) = rule.split_at(tilde_index);
        let (allows_read, allows_write) = match access_letters.to_ascii_uppercase().as_slice() {
            b"R" => (true, false),
            b"W" => (false, true),
            b"RW" | b"WR" => (true, true),
            _ => return Err(RuleError::Syntax),
        };
        Ok(KeyPattern { allows_read, allows_write, pattern: pattern.get(1..).unwrap_or_default().to_vec() })
    }

    fn describe(&self) -> Vec<u8> {
        let rule_prefix: &[u8] = match (self.allows_read, self.allows_write) {
            (true, false) => b"%R~",
            (false, true) => b"%W~",
            _ => b"~",
        };
        [rule_prefix, &self.pattern].concat()
    }
}

/// Returns the indexes of the arguments of `command` that name channels, and whether those arguments are
/// patterns. The range is empty for the commands that unsubscribe, because unsubscribing needs no permission.
fn channel_arguments(command: &CommandSpec, argument_count: usize) -> (std::ops::Range<usize>, bool) {
    match command.server_command() {
        Some(ServerCommand::Publish | ServerCommand::Spublish) => (1..2, false),
        Some(ServerCommand::Subscribe | ServerCommand::Ssubscribe) => (1..argument_count, false),
        Some(ServerCommand::Psubscribe) => (1..argument_count, true),
        _ => (0..0, false),
    }
}

/// Whether a name or pattern contains whitespace or a NUL byte. As in Redis, neither is allowed. Whitespace
/// in particular would be mistaken for the separator between two rules.
pub fn has_whitespace_or_nul(text: &[u8]) -> bool {
    text.iter().any(|byte| *byte == 0 || byte.is_ascii_whitespace() || *byte == 0x0b)
}

/// Joins `parts` with spaces.
pub fn join(parts: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    parts.into_iter().collect::<Vec<_>>().join(&b' ')
}
