//! Who there is: a hash in a database that no client can choose, by name. Each node reads it every second, and at once when it is told of a change.
//!
//! What it has read it keeps on its disk. So a node that starts while it reaches no others goes by what it knew; a new one refuses to touch
//! data until it knows.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use gyre_cluster::coordinator::Wanted;
use gyre_cluster::level::{Consistency, Level};
use gyre_cluster::outcome::Outcome;
use gyre_storage::{KeyRef, Kind, Record, StorageError, Store};

use super::log::AclLog;
use super::user::{DEFAULT, User};
use crate::client::scripts::FUNCTIONS_DB;
use crate::client::shared::Shared;
use crate::config::Config;
use crate::worker::Worker;

/// Where they are: beside the functions, in a database that is never emptied as a whole.
pub const USERS_DB: u8 = FUNCTIONS_DB;
/// The hash that has what [`User::encode`] makes of each user, by his name.
pub const USERS: &[u8] = b"users";
/// What this node has read last: names and users in turn.
const DOCUMENT: &str = "users";

/// How often a node looks whether it has missed a change.
const READ_EVERY: Duration = Duration::from_secs(1);
/// And how often until it has read anything.
const RETRY_EVERY: Duration = Duration::from_millis(10);
/// A stand-in may know of no user, so only replicas are asked.
const LEVEL: Level = Level::strict(Consistency::Quorum);

/// Whether this is the key that has all users.
pub fn has_users(db: u8, key: &[u8]) -> bool {
    (db, key) == (USERS_DB, USERS)
}

/// The users as this node knows them.
pub struct Users {
    all: ArcSwap<ByName>,
    /// Whether it has ever read them.
    is_known: AtomicBool,
    /// Held while they are read: what was read last counts. The digest of it.
    reading: tokio::sync::Mutex<Option<u64>>,
    pub log: AclLog,
}

type ByName = BTreeMap<Vec<u8>, Arc<User>>;

impl Default for Users {
    fn default() -> Self {
        Users {
            all: ArcSwap::from_pointee(with_default(ByName::new())),
            is_known: AtomicBool::new(false),
            reading: tokio::sync::Mutex::default(),
            log: AclLog::default(),
        }
    }
}

fn with_default(mut all: ByName) -> ByName {
    all.entry(DEFAULT.to_vec()).or_insert_with(User::default_user);
    all
}

impl Users {
    /// What this node knew when it was stopped.
    ///
    /// # Errors
    /// The store cannot be read.
    pub fn recall(&self, store: &Store) -> Result<(), StorageError> {
        if let Some(document) = store.meta_get(DOCUMENT)? {
            let mut fields = document.split(|byte| *byte == 0);
            let mut all = ByName::new();
            while let (Some(name), Some(rules)) = (fields.next(), fields.next()) {
                all.insert(name.to_vec(), Arc::new(User::decode(name, rules)));
            }
            self.all.store(Arc::new(with_default(all)));
            self.is_known.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Whether there is anything to go by.
    pub fn are_known(&self) -> bool {
        self.is_known.load(Ordering::Acquire)
    }

    /// The user of that name, as he was set.
    pub fn get(&self, name: &[u8]) -> Option<Arc<User>> {
        self.all.load().get(name).cloned()
    }

    /// All of them, by name. `requirepass` is a password of `default`.
    pub fn all(&self, config: &Config) -> Vec<Arc<User>> {
        self.all.load().values().map(|user| configured(user, config)).collect()
    }

    /// The user of that name, as [`Users::all`] has him.
    pub fn find(&self, name: &[u8], config: &Config) -> Option<Arc<User>> {
        self.get(name).map(|user| configured(&user, config))
    }

    /// The user `default`.
    pub fn default_user(&self) -> Arc<User> {
        self.get(DEFAULT).unwrap_or_else(User::default_user)
    }

    /// The user who gets in with these words, if they are right.
    pub fn log_in(&self, name: &[u8], password: &[u8], config: &Config) -> Option<Arc<User>> {
        let user = self.get(name)?;
        configured(&user, config).lets_in(password).then_some(user)
    }

    /// Takes over what `record` has. Answers what to keep on the disk, if anything is new.
    fn take(&self, record: &Record) -> Vec<u8> {
        let elements = record.elements().into_iter().flat_map(|all| all.iter(Kind::Hash, 0));
        let stored: ByName = elements
            .map(|one| (one.name().to_vec(), Arc::new(User::decode(one.name(), one.value()))))
            .collect();
        let fields = stored.iter().flat_map(|(name, user)| [name.clone(), user.encode()]);
        let document = fields.collect::<Vec<_>>().join(&0);
        self.all.store(Arc::new(with_default(stored)));
        document
    }
}

/// `user` as the configuration has him: whoever says that he is `default` must know `requirepass`, if it is set.
fn configured(user: &Arc<User>, config: &Config) -> Arc<User> {
    if user.name != DEFAULT || config.requirepass.is_empty() {
        return Arc::clone(user);
    }
    Arc::new(user.with_password(config.requirepass.expose().as_bytes()))
}

/// Reads the users, for as long as the node runs.
pub async fn follow(worker: Rc<Worker>, shared: Arc<Shared>) {
    loop {
        renew(&worker, &shared).await;
        let has_read = worker.node().has_users.load(Ordering::Relaxed);
        tokio::time::sleep(if has_read { READ_EVERY } else { RETRY_EVERY }).await;
    }
}

/// Reads the users. When it answers all connections of this node go by what was read. `false`: too few replicas have answered.
pub async fn renew(worker: &Rc<Worker>, shared: &Shared) -> bool {
    if !worker.node().has_formed() {
        return false;
    }
    let users = &shared.users;
    let mut known = users.reading.lock().await;
    let key = KeyRef::new(USERS_DB, USERS);
    let read =
        worker.ask(|core, shell, now, tag| core.read(shell, now, tag, key, Wanted::Record, LEVEL)).await;
    let Outcome::Record(record) = read else { return false };
    if *known != Some(record.digest()) {
        let document = users.take(&record);
        users.is_known.store(true, Ordering::Release);
        tell_workers(worker).await;
        keep(worker, document).await;
        *known = Some(record.digest());
    }
    worker.node().has_users.store(true, Ordering::Relaxed);
    true
}

/// Has all connections of this node go by the present users.
async fn tell_workers(worker: &Rc<Worker>) {
    let (done, mut all_done) = tokio::sync::mpsc::unbounded_channel::<()>();
    worker.node().on_every_worker(move |worker| {
        worker.clients().users_changed(worker);
        let _is_kept_until_then = &done;
    });
    while all_done.recv().await.is_some() {}
}

/// Keeps `document` for the next start.
async fn keep(worker: &Rc<Worker>, document: Vec<u8>) {
    let store = Arc::clone(&worker.node().store);
    let kept = tokio::task::spawn_blocking(move || {
        if store.meta_get(DOCUMENT)?.as_ref() == Some(&document) {
            Ok(())
        } else {
            store.meta_put(DOCUMENT, &document)
        }
    });
    if let Ok(Err(error)) = kept.await {
        tracing::warn!(%error, "cannot keep the users for the next start");
    }
}
