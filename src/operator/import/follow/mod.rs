//! `gyre import --follow`: replicates a running Redis until the cutover (`docs/decisions/live-migration.md`).
//!
//! For each shard, one thread runs the [`link`], one parses the stream, and one [applies](apply) it. The main thread
//! reports the lag, saves the positions, and runs the cutover.

mod apply;
mod batch;
mod link;
mod progress;
mod spool;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use indicatif::{HumanBytes, HumanCount};
use parking_lot::Mutex;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;

use self::apply::{Applier, role_offset};
use self::link::Link;
use self::progress::{Progress, SavedState};
use super::server::database_sizes;
use super::source::Shard;
use super::{ImportError, users, verify};
use crate::operator::status::{ClientTlsOptions, NodeClient, field, key_count_text};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The lag is unknown if the source takes longer to report its offset.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum interval between status lines. The source counts as idle after this long without a write.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The options of `gyre import --follow`.
#[derive(Clone, Copy)]
pub struct FollowOptions<'a> {
    /// Whether existing keys of the cluster may be deleted.
    pub may_replace: bool,
    /// The file that lets a later run resume without a snapshot.
    pub state_file: Option<&'a Path>,
}

/// Replicates the server at `url` to `target` until SIGINT or SIGTERM, and then checks that both are identical.
pub fn follow(
    target: &NodeClient,
    url: &str,
    tls: &ClientTlsOptions,
    options: FollowOptions<'_>,
) -> Result<(), ImportError> {
    let shards = Shard::discover(url, tls)?;
    let state = initial_state(target, &shards, options)?;
    let is_cutover_requested = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        // A second signal ends the process at once.
        flag::register_conditional_shutdown(signal, 128 + signal, Arc::clone(&is_cutover_requested))
            .map_err(ImportError::Signals)?;
        flag::register(signal, Arc::clone(&is_cutover_requested)).map_err(ImportError::Signals)?;
    }
    let mut migration = Migration::start(target, &shards, state, options.state_file)?;
    let mut first_users = None;
    while !is_cutover_requested.load(Ordering::Acquire) {
        migration.poll()?;
        if migration.lag_bytes().is_some() && first_users.is_none() {
            first_users = Some(apply::retry(|| users::import(target, &shards, false, &[]))?);
        }
    }
    if migration.followers.iter().any(|follower| follower.progress.lock().applied.is_none()) {
        return Err(ImportError::NoSnapshot);
    }
    eprintln!("Cutover: applying the remaining writes, and comparing all keys. Interrupt again to abort.");
    let write_count = migration.catch_up()?;
    apply::retry(|| users::import(target, &shards, false, first_users.as_deref().unwrap_or_default()))?;
    let result = verify::verify(target, &shards);
    if migration.catch_up()? != write_count {
        return Err(ImportError::SourceNotIdle);
    }
    println!("Both sides are identical: {}. Switch the application to Gyre now.", key_count_text(result?));
    options.state_file.map_or(Ok(()), |path| std::fs::remove_file(path).map_err(ImportError::io(path)))
}

/// The state of an earlier run, or else a new one, provided that no keys of the cluster are at risk.
fn initial_state(
    target: &NodeClient,
    shards: &[Shard],
    options: FollowOptions<'_>,
) -> Result<SavedState, ImportError> {
    let new = SavedState {
        cluster_id: field(&target.query_json(&["GYRE", "STATUS"])?, "cluster-id"),
        only_db: shards.iter().find_map(|shard| shard.only_db),
        positions: shards.iter().map(|shard| (shard.name(), None)).collect(),
    };
    if options.may_replace {
        return Ok(new);
    }
    if let Some(path) = options.state_file
        && let Some(saved) = SavedState::load(path).map_err(ImportError::io(path))?
    {
        let is_same = (&saved.cluster_id, saved.only_db) == (&new.cluster_id, new.only_db)
            && saved.positions.keys().eq(new.positions.keys());
        return if is_same { Ok(saved) } else { Err(ImportError::ForeignState { file: path.into() }) };
    }
    let has_keys = database_sizes(target)?
        .iter()
        .any(|(db, size)| *size > 0 && new.only_db.is_none_or(|only_db| only_db == *db));
    if has_keys { Err(ImportError::NotEmpty) } else { Ok(new) }
}

/// The main thread's view of one shard.
struct Follower {
    shard: Shard,
    progress: Arc<Mutex<Progress>>,
    connection: Option<redis::Connection>,
    /// The source's replication offset at the last poll; `None` if it was unreachable.
    source_offset: Option<u64>,
}

impl Follower {
    /// Updates `source_offset`. Returns the shards of the source, if it is reachable.
    fn poll(&mut self) -> Option<Vec<Shard>> {
        self.source_offset = None;
        let mut connection =
            self.connection.take().or_else(|| self.shard.connect_within(POLL_TIMEOUT).ok())?;
        self.source_offset = role_offset(&redis::cmd("ROLE").query::<Vec<_>>(&mut connection).ok()?).ok();
        let shards = self.shard.all(&mut connection).ok()?;
        self.connection = Some(connection);
        Some(shards)
    }

    /// The bytes that remain to be applied up to `offset`; `None` without a link or a snapshot.
    fn lag_bytes(&self, offset: Option<u64>) -> Option<u64> {
        let progress = self.progress.lock();
        Some(offset?.saturating_sub(progress.applied.as_ref().filter(|_| progress.is_linked)?.offset))
    }
}

struct Migration<'a> {
    followers: Vec<Follower>,
    errors: Receiver<ImportError>,
    state: SavedState,
    state_file: Option<&'a Path>,
    reported_at: Instant,

    reported_write_count: u64,
}

impl<'a> Migration<'a> {
    fn start(
        target: &NodeClient,
        shards: &[Shard],
        state: SavedState,
        state_file: Option<&'a Path>,
    ) -> Result<Migration<'a>, ImportError> {
        let followers = Vec::from_iter(shards.iter().map(|shard| {
            let progress = Progress {
                applied: state.positions.get(&shard.name()).cloned().flatten(),
                ..Progress::default()
            };
            Follower {
                shard: shard.clone(),
                progress: Arc::new(Mutex::new(progress)),
                connection: None,
                source_offset: None,
            }
        }));
        let appliers = followers
            .iter()
            .map(|follower| Applier::new(follower.shard.clone(), target, Arc::clone(&follower.progress)))
            .collect::<Result<Vec<_>, _>>()?;
        if let Some(path) = state_file {
            state.save(path).map_err(ImportError::io(path))?;
        }
        let (error_sender, errors) = mpsc::channel();
        for (follower, applier) in followers.iter().zip(appliers) {
            let ((session_sender, sessions), link_errors, applier_errors) =
                (mpsc::sync_channel(1), error_sender.clone(), error_sender.clone());
            let link = Link::new(follower.shard.clone(), Arc::clone(&follower.progress), session_sender);
            thread::spawn(move || link_errors.send(link.run()).is_ok());
            thread::spawn(move || {
                applier.run(sessions).is_err_and(|error| applier_errors.send(error).is_ok())
            });
        }
        Ok(Migration {
            followers,
            errors,
            state,
            state_file,
            reported_at: Instant::now(),

            reported_write_count: 0,
        })
    }

    /// Waits briefly, and then measures and reports the lag.
    fn poll(&mut self) -> Result<(), ImportError> {
        if let Ok(error) = self.errors.recv_timeout(POLL_INTERVAL) {
            return Err(error);
        }
        let views = Vec::from_iter(self.followers.iter_mut().filter_map(Follower::poll));
        let is_known = |shard: &Shard| {
            self.followers
                .iter()
                .any(|follower| follower.shard.name() == shard.name() && follower.shard.slots == shard.slots)
        };
        if !views.iter().flatten().all(is_known) {
            return Err(ImportError::SourceChanged);
        }
        let positions = self
            .followers
            .iter()
            .map(|follower| (follower.shard.name(), follower.progress.lock().applied.clone()))
            .collect();
        if std::mem::replace(&mut self.state.positions, positions) != self.state.positions
            && let Some(path) = self.state_file
        {
            self.state.save(path).map_err(ImportError::io(path))?;
        }
        if self.reported_at.elapsed() >= REPORT_INTERVAL {
            self.report();
        }
        Ok(())
    }

    fn report(&mut self) {
        let write_count = self.write_count();
        let failure_count: u64 =
            self.followers.iter().map(|follower| follower.progress.lock().summary.failure_count).sum();
        let line = match self.lag_bytes() {
            None => {
                "lag unknown: waiting for a snapshot, for the link, or for the source to reach its own master"
                    .into()
            }
            Some(0) if write_count == self.reported_write_count && failure_count == 0 => {
                "lag 0 B: in sync, and the source is idle. Press Ctrl-C to verify and finish".into()
            }
            Some(bytes) => format!(
                "lag {}; writes replicated: {}; failures: {failure_count}",
                HumanBytes(bytes),
                HumanCount(write_count)
            ),
        };
        eprintln!("{line}");
        (self.reported_at, self.reported_write_count) = (Instant::now(), write_count);
    }

    fn lag_bytes(&self) -> Option<u64> {
        self.followers.iter().map(|follower| follower.lag_bytes(follower.source_offset)).sum()
    }

    fn write_count(&self) -> u64 {
        self.followers.iter().map(|follower| follower.progress.lock().write_count).sum()
    }

    /// Waits until the cluster has all writes that the source has now. Returns the number of writes so far.
    fn catch_up(&mut self) -> Result<u64, ImportError> {
        let mut offsets = vec![None; self.followers.len()];
        while self
            .followers
            .iter()
            .zip(&offsets)
            .any(|(follower, offset)| follower.lag_bytes(*offset) != Some(0))
        {
            self.poll()?;
            // The offset of a source that has restarted is lower than before.
            self.followers.iter().zip(&mut offsets).for_each(|(follower, offset)| {
                *offset = offset.iter().copied().chain(follower.source_offset).min();
            });
        }
        Ok(self.write_count())
    }
}
