//! This node's copy of the ACL users.
//!
//! The users are stored as the fields of one replicated hash, in a database that no client can select. This
//! module holds a node's copy of that hash, and [`crate::client::acl_refresh`] keeps the copy up to date.
//! Until the node has a copy, no user exists, not even `default`, so every login fails.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwapOption;
use gyre_storage::{ElementKind, Record};
use hashbrown::HashMap;

use super::log::AclLog;
use super::user::{DEFAULT_USER_NAME, User, UserId};
use crate::client::databases::FUNCTIONS_DB;
use crate::config::Config;

/// The internal database that holds the users. It also holds the function libraries (`FUNCTION LOAD`), and is
/// never flushed as a whole.
pub const USERS_DB: u8 = FUNCTIONS_DB;
/// The key of the hash that maps each user name to the result of [`User::encode`].
pub const USERS_KEY: &[u8] = b"users";

/// Whether `key` in database `db` is the key that holds the users.
pub fn is_users_key(db: u8, key: &[u8]) -> bool {
    (db, key) == (USERS_DB, USERS_KEY)
}

/// Whether two results of [`Users::user_if_restricted`] have the same rules.
pub fn have_same_rules(first: Option<&Arc<User>>, second: Option<&Arc<User>>) -> bool {
    match (first, second) {
        (Some(first), Some(second)) => Arc::ptr_eq(first, second) || first.describe() == second.describe(),
        _ => first.is_none() && second.is_none(),
    }
}

/// The name and the encoded form of each user in `record`, which is a record of the key [`USERS_KEY`].
pub fn encoded_users(record: &Record) -> impl Iterator<Item = (&[u8], &[u8])> {
    let elements = record.elements().into_iter().flat_map(|all| all.iter(ElementKind::Hash, 0));
    elements.map(|element| (element.name(), element.value()))
}

/// A node's copy of the users, and its ACL log.
#[derive(Default)]
pub struct Users {
    snapshot: ArcSwapOption<Snapshot>,
    /// Serializes refreshes, so that an older copy never replaces a newer one.
    pub refresh_lock: tokio::sync::Mutex<()>,
    pub log: AclLog,
    /// The changes from the `aclfile` that the next refresh must apply first.
    pub startup_changes: ArcSwapOption<UserChanges>,
}

/// The changes that bring the users in line with an ACL file.
pub struct UserChanges {
    pub updated: Vec<User>,
    pub deleted: Vec<Vec<u8>>,
    /// All users of the file, in its format.
    pub file: Vec<u8>,
}

struct Snapshot {
    record: Record,
    by_name: BTreeMap<Vec<u8>, Arc<User>>,
    by_id: HashMap<UserId, Arc<User>>,
}

impl Users {
    /// Replaces the copy by `record`. `default` exists even if the record does not mention it.
    pub fn install(&self, record: Record) {
        let decoded = encoded_users(&record)
            .map(|(name, encoded_user)| (name.to_vec(), Arc::new(User::decode(name, encoded_user))));
        let mut by_name: BTreeMap<_, _> = decoded.collect();
        by_name.entry(DEFAULT_USER_NAME.to_vec()).or_insert_with(User::default_user);
        let by_id = by_name.values().map(|user| (user.id, Arc::clone(user))).collect();
        self.snapshot.store(Some(Arc::new(Snapshot { record, by_name, by_id })));
    }

    /// The record that was last passed to [`Users::install`]; `None` if this node has no copy of the users
    /// yet.
    pub fn record(&self) -> Option<Record> {
        self.snapshot.load().as_ref().map(|snapshot| snapshot.record.clone())
    }

    /// Whether this node has a copy of the users.
    pub fn are_loaded(&self) -> bool {
        self.snapshot.load().is_some()
    }

    /// The user `name` as it is stored, without the password from the `requirepass` setting.
    pub fn get(&self, name: &[u8]) -> Option<Arc<User>> {
        self.snapshot.load().as_ref()?.by_name.get(name).cloned()
    }

    /// Whether the user `id` exists.
    pub fn contains(&self, id: UserId) -> bool {
        self.snapshot.load().as_ref().is_some_and(|snapshot| snapshot.by_id.contains_key(&id))
    }

    /// Returns the user `id` with its current rules, so that the caller can check requests against them.
    /// Returns `None` if the user may do everything, so that no check is needed. For a user that no longer
    /// exists, returns a placeholder without any permissions.
    pub fn user_if_restricted(&self, id: UserId) -> Option<Arc<User>> {
        match self.snapshot.load().as_ref().and_then(|snapshot| snapshot.by_id.get(&id)) {
            Some(user) if user.is_unrestricted() => None,
            Some(user) => Some(Arc::clone(user)),
            None => Some(Arc::new(User::new(b"(deleted)"))),
        }
    }

    /// All users, ordered by name. `requirepass` appears as a password of `default`.
    pub fn all(&self, config: &Config) -> Vec<Arc<User>> {
        let snapshot = self.snapshot.load();
        let users = snapshot.iter().flat_map(|snapshot| snapshot.by_name.values());
        users.map(|user| with_requirepass(user, config)).collect()
    }

    /// The user `name`. Unlike in [`Users::get`], `requirepass` appears as a password of `default`.
    pub fn get_with_requirepass(&self, name: &[u8], config: &Config) -> Option<Arc<User>> {
        self.get(name).map(|user| with_requirepass(&user, config))
    }

    /// The user for clients that send no credentials; `None` if clients must authenticate.
    pub fn anonymous_user(&self, config: &Config) -> Option<Arc<User>> {
        self.get(DEFAULT_USER_NAME)
            .filter(|user| user.allows_anonymous_login() && config.requirepass.is_empty())
    }

    /// The user `name`, if it is enabled and accepts `password`.
    pub fn authenticate(&self, name: &[u8], password: &[u8], config: &Config) -> Option<Arc<User>> {
        let user = self.get(name)?;
        with_requirepass(&user, config).accepts_password(password).then_some(user)
    }
}

/// If `user` is `default` and the `requirepass` setting is not empty, returns a copy that has `requirepass`
/// as an additional password. Otherwise returns `user` unchanged.
fn with_requirepass(user: &Arc<User>, config: &Config) -> Arc<User> {
    if user.name != DEFAULT_USER_NAME || config.requirepass.is_empty() {
        return Arc::clone(user);
    }
    Arc::new(user.with_password(config.requirepass.expose().as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_user_exists_until_the_node_has_a_copy_of_the_users() {
        let (users, config) = (Users::default(), Config::default());
        let default_user = User::default_user();
        assert_eq!(
            (users.anonymous_user(&config), users.authenticate(DEFAULT_USER_NAME, b"", &config)),
            (None, None)
        );
        assert!(users.user_if_restricted(default_user.id).is_some_and(|user| !user.is_unrestricted()));
        users.install(Record::ABSENT);
        assert_eq!(users.user_if_restricted(default_user.id), None);
        assert_eq!(users.anonymous_user(&config), Some(default_user));
    }
}
