//! ACL users from the `aclfile`, and from the `user` directives of a `redis.conf`.
//!
//! The cluster stores its users itself, and all nodes share them. A restart must therefore not undo the changes that
//! were made through another node. At startup, a node applies only what has changed in its file since it last applied
//! the file. `ACL LOAD` replaces all users, as in Redis.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use gyre_cluster::level::{Consistency, QuorumMode};
use gyre_cluster::message::Levels;
use gyre_cluster::outcome::Outcome;
use gyre_commands::rmw::{Rmw, put_command};
use gyre_storage::{KeyRef, Record};

use crate::client::acl::users::{USERS_DB, USERS_KEY, UserChanges, Users, encoded_users};
use crate::client::acl::{DEFAULT_USER_NAME, User, UserId};
use crate::config::Config;
use crate::worker::Worker;
use crate::worker::disk::blocking;
use crate::worker::node::Node;

/// The metadata key of the users that this node has last applied, in the format of an ACL file.
const META_APPLIED: &str = "acl-file";
const LEVELS: Levels = Levels {
    read: Consistency::LocalQuorum,
    write: Consistency::LocalQuorum,
    quorum_mode: QuorumMode::Strict,
};

/// Users by name.
type FileUsers = BTreeMap<Vec<u8>, User>;

/// The line of an ACL file that defines `user`, without the line break. It contains only hashes of the passwords.
pub fn line(user: &User) -> Vec<u8> {
    [b"user ", user.name.as_slice(), b" ", &user.describe()].concat()
}

/// The contents of an ACL file that defines `users`.
pub fn render<'a>(users: impl Iterator<Item = &'a User>) -> Vec<u8> {
    users.flat_map(|user| line(user).into_iter().chain(*b"\n")).collect()
}

/// Reads the configured users. The error names the file and the line. May block.
pub fn read(config: &Config) -> Result<FileUsers, String> {
    let directives = config.redis_conf.as_ref().map_or("", |conf| conf.users.expose());
    if config.aclfile.as_os_str().is_empty() {
        return parse(directives.as_bytes()).map_err(|reason| format!("user directives, {reason}"));
    }
    if !directives.is_empty() {
        return Err("use either aclfile or user directives, not both".into());
    }
    let bytes = std::fs::read(&config.aclfile).map_err(|error| error.to_string());
    bytes
        .and_then(|bytes| parse(&bytes))
        .map_err(|reason| format!("aclfile {}: {reason}", config.aclfile.display()))
}

fn parse(text: &[u8]) -> Result<FileUsers, String> {
    let mut users = FileUsers::new();
    for (line, number) in text.split(|byte| *byte == b'\n').zip(1..) {
        let mut args = line.split(u8::is_ascii_whitespace).filter(|arg| !arg.is_empty());
        let name = match (args.next(), args.next()) {
            (None | Some([b'#', ..]), _) => continue,
            (Some(b"user"), Some(name)) => name,
            _ => return Err(format!("line {number}: expected `user NAME RULE ...`")),
        };
        let mut user = User::create(name).without_rules();
        if name != DEFAULT_USER_NAME {
            // Nodes that create the user at the same time must agree on its ID.
            user.id = UserId(KeyRef::new(USERS_DB, name).hash64() | 1 << 63);
        }
        user.apply_all(args)
            .map_err(|error| format!("line {number}: {}", error.trim_start_matches("ERR ")))?;
        if users.insert(name.to_vec(), user).is_some() {
            return Err(format!("line {number}: the user is defined twice"));
        }
    }
    Ok(users)
}

/// The changes that replace the users named `old_names` with `new`.
pub fn replace(old_names: impl Iterator<Item = Vec<u8>>, new: FileUsers) -> UserChanges {
    let deleted = old_names.filter(|name| !new.contains_key(name)).collect();
    UserChanges { file: render(new.values()), deleted, updated: new.into_values().collect() }
}

/// Leaves the changes of the configured users for the first refresh of `users` to apply.
///
/// # Errors
/// A message for the operator if the users are unreadable or invalid.
pub fn load_at_startup(node: &Node, users: &Users) -> Result<(), String> {
    let config = node.config.load();
    let new = read(&config)?;
    if new.is_empty() && config.aclfile.as_os_str().is_empty() {
        return Ok(());
    }
    let old =
        parse(&node.store.meta_get(META_APPLIED).map_err(|error| error.to_string())?.unwrap_or_default())?;
    let mut changes = replace(old.keys().cloned(), new);
    changes.updated.retain(|user| old.get(&user.name).is_none_or(|old| old.describe() != user.describe()));
    if !changes.updated.is_empty() || !changes.deleted.is_empty() {
        users.startup_changes.store(Some(Arc::new(changes)));
    }
    Ok(())
}

/// Writes `changes` to the replicas atomically, and returns whether that has succeeded. The users in `current` keep
/// their IDs, so that their connections stay open.
pub async fn apply(worker: &Rc<Worker>, changes: &UserChanges, current: &Record) -> bool {
    let (current, commands) = (BTreeMap::from_iter(encoded_users(current)), &mut Vec::new());
    for name in &changes.deleted {
        put_command(commands, b"hdel", [&name[..]].into_iter());
    }
    for mut user in changes.updated.iter().cloned() {
        user.id = current.get(&user.name[..]).map_or(user.id, |stored| User::decode(&user.name, stored).id);
        put_command(commands, b"hset", [&user.name[..], &user.encode()].into_iter());
    }
    let (key, rmw) = (KeyRef::new(USERS_DB, USERS_KEY), Rmw::Collection { commands });
    let outcome =
        worker.execute(|core, shell, now, tag| core.read_modify_write(shell, now, tag, key, &rmw, LEVELS));
    matches!(outcome.await, Outcome::RmwDone(_)) && mark_applied(worker.node(), changes.file.clone()).await
}

/// Records that the cluster has the users of `file`. Returns whether that has succeeded.
pub async fn mark_applied(node: &Node, file: Vec<u8>) -> bool {
    let store = Arc::clone(&node.store);
    blocking(move || store.meta_put(META_APPLIED, &file)).await.is_ok()
}
