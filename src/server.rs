//! `gyre server`: startup and graceful shutdown of a node.

use std::io;
use std::net::{IpAddr, Ipv4Addr, TcpListener};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};

use gyre_storage::{StorageError, Store, StoreOptions};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use crate::accept::{self, ListenSockets};
use crate::client::commands::gyre::backup;
use crate::client::shared::SharedState;
use crate::client::state::Connections;
use crate::client::{acl_file, acl_refresh};
use crate::config::redis_conf::RedisConf;
use crate::config::{Config, peer_bind};
use crate::control::{self, rejoin};
use crate::error::NodeError;
use crate::operator::{banner, gauges};
use crate::worker::clients::MetricsRenderer;
use crate::worker::mailbox::mailbox;
use crate::worker::node::Node;
use crate::worker::{self, maintenance};
use crate::{files, identity, logging, net};

/// The reason why a node stopped.
enum ExitReason {
    /// The node received SIGTERM or SIGINT.
    Signal,
    /// The node must restart in a new process: it is an expired member ([`rejoin`]), or has adopted the ID of a
    /// member that has lost its disk.
    MustRejoin,
}

/// Runs a node until it stops. If the node must rejoin its cluster with an empty store, re-executes the
/// program instead of returning. `starts_new_cluster` is the `--new-cluster` flag.
///
/// # Errors
/// A message for the operator if the node did not start or stop cleanly.
pub fn serve(config: Config, starts_new_cluster: bool) -> Result<(), String> {
    logging::start(config.log_level, config.log_format);
    logging::abort_on_panic();
    config.redis_conf.iter().for_each(RedisConf::log_ignored);
    match run(config, starts_new_cluster).map_err(|error| error.to_string())? {
        ExitReason::Signal => Ok(()),
        ExitReason::MustRejoin => Err(re_execute()),
    }
}

/// Replaces this process with a new one of the same program and arguments. Returns only on failure, with the
/// error message.
fn re_execute() -> String {
    let program = std::env::current_exe().unwrap_or_else(|_| "/proc/self/exe".into());
    let error = std::process::Command::new(program).args(std::env::args_os().skip(1)).exec();
    format!(
        "cannot re-execute the process; restart this node so that it can rejoin with an empty store: {error}"
    )
}

/// Runs a node until it receives SIGTERM or SIGINT. `starts_new_cluster` means that the data directory is a
/// copy taken from another cluster, and that the node bootstraps a new cluster with the copied data.
///
/// # Errors
/// [`NodeError`] if the node cannot start because of its data directory, a port or its settings.
fn run(mut config: Config, starts_new_cluster: bool) -> Result<ExitReason, NodeError> {
    let should_stop_maintenance = Arc::new(AtomicBool::new(false));
    let mut signals = signal_hook::iterator::Signals::new([SIGTERM, SIGINT, SIGHUP])?;
    let sst_files_max = divide_file_descriptors(&mut config);
    let sockets = ListenSockets {
        clients: net::listen(&config.bind, config.port, "port")?,
        unix_clients: net::listen_unix(&config.unixsocket, config.unixsocketperm)?,
        tls_clients: net::listen(&config.bind, config.tls_port, "tls-port")?,
        peers: net::listen(&peer_bind(&config)?, config.peer_port, "peer-port")?,
        http: listen_http(&config)?,
        tls_http: net::listen(&config.bind, config.tls_http_port, "tls-http-port")?,
    };
    let store = open_store(&config, sst_files_max)?;
    if starts_new_cluster {
        identity::detach_from_cluster(&store, &config.cluster_name)?;
    }
    // Worker 0 runs the control plane; the others serve clients.
    let (mailboxes, receivers): (Vec<_>, Vec<_>) = (0..=config.workers).map(|_| mailbox()).unzip();
    let node = Arc::new(Node::new(config, store, mailboxes)?);
    let shared = Arc::new(SharedState::new(node.mailboxes.len(), node.config.load().request_budget_bytes()));
    acl_file::load_at_startup(&node, &shared.users).map_err(|reason| NodeError::AclFile { reason })?;
    acl_refresh::load_persisted(&node, &shared.users)?;
    shared.backups.load(&node.store)?;
    let backup_node = Arc::clone(&node);
    shared.backups.take.get_or_init(|| {
        Arc::new(move || {
            crate::operator::backup::take_for_save(&backup_node).map_err(|error| error.to_string())
        })
    });
    banner::log(&node);
    let mut worker_threads = Vec::new();
    for (index, mailbox_receiver) in receivers.into_iter().enumerate() {
        let (node, shared) = (Arc::clone(&node), Arc::clone(&shared));
        let (name, on_start): (_, fn(&_)) = match index {
            0 => ("gyre-control".into(), control::start),
            _ => (worker::busy::worker_thread_name(index), |_| ()),
        };
        let work =
            move || worker::start(index, node, Connections::new(index, shared), mailbox_receiver, on_start);
        worker_threads.push(spawn(name, work)?);
    }
    let render_metrics: MetricsRenderer = {
        let (node, shared) = (Arc::clone(&node), Arc::clone(&shared));
        Arc::new(move || gauges::render_metrics(&node, &shared))
    };
    accept::start(&node, &shared, sockets, &render_metrics)?;
    let spawn_maintenance = |name: &str, run: fn(&Node, &AtomicBool)| {
        let (node, should_stop_maintenance) = (Arc::clone(&node), Arc::clone(&should_stop_maintenance));
        spawn(name.into(), move || {
            run(&node, &should_stop_maintenance);
            Ok(())
        })
    };
    let maintenance_threads = vec![
        spawn_maintenance("gyre-sync", maintenance::run)?,
        spawn_maintenance("gyre-pages", maintenance::run_paging)?,
        spawn_maintenance("gyre-memory", maintenance::run_memory_control)?,
    ];
    let reclamation_thread = {
        let node = Arc::clone(&node);
        spawn("gyre-reclaim".into(), move || {
            let memtable_bytes = node.config.load().memtable_size as u64;
            node.reclaimer.run(&node.store, memtable_bytes);
            Ok(())
        })?
    };
    // Report readiness to systemd without waiting for the cluster to bootstrap. Bootstrap needs the other
    // nodes, so if readiness depended on it, a tool that starts each node only after the previous node is
    // ready would wait forever.
    if let Err(error) = sd_notify::notify(&[sd_notify::NotifyState::Ready]) {
        tracing::warn!(%error, "cannot notify systemd that the node has started");
    }
    for signal in signals.forever() {
        if signal != SIGHUP {
            tracing::info!("stopping: accepting no new connections, and waiting for commands in progress");
            break;
        }
        // SIGHUP only means that the terminal that started the node was closed.
        tracing::info!("ignoring SIGHUP");
    }
    node.is_stopping.store(true, Ordering::Release);
    // This fails if no Unix socket is configured. A socket that is left behind is replaced at the next start.
    let _ = std::fs::remove_file(&node.config.load().unixsocket);
    node.reclaimer.stop();
    let control_thread = worker_threads.remove(0);
    (1..node.mailboxes.len()).for_each(|index| node.on_worker(index, |worker| worker.request_stop()));
    join(worker_threads);
    node.on_worker(0, |worker| worker.request_stop());
    join(vec![control_thread]);
    should_stop_maintenance.store(true, Ordering::Release);
    maintenance_threads.iter().for_each(|handle| handle.thread().unpark());
    join(maintenance_threads);
    if node.must_rejoin.load(Ordering::Acquire) {
        return Ok(ExitReason::MustRejoin);
    }
    let sync_result = node.store.sync();
    if let Err(error) = node.store.shut_down() {
        tracing::warn!(%error, "cannot save the key counts; the next start will rebuild them");
    }
    join(vec![reclamation_thread]);
    match sync_result {
        Ok(()) => tracing::info!("stopped; all acknowledged writes are on disk"),
        Err(StorageError::Full { .. }) => {
            tracing::warn!("stopped; the latest writes could not be synced because the disk is full");
        }
        Err(error) => return Err(error.into()),
    }
    if let Some(reason) = node.fatal_error.get() {
        return Err(NodeError::Fatal { reason: reason.clone() });
    }
    Ok(ExitReason::Signal)
}

/// Binds `http-port`. If the operator has set the port, it is bound on the same addresses as the client port.
/// Otherwise the default port is bound on loopback only, and a failure to bind it is not fatal.
fn listen_http(config: &Config) -> Result<Vec<TcpListener>, NodeError> {
    const SETTING: &str = "http-port";
    match (config.http_port, config.http_port()) {
        (_, None) => Ok(Vec::new()),
        (Some(_), Some(port)) => net::listen(&config.bind, port, SETTING),
        (None, Some(port)) => Ok(net::listen(&IpAddr::from(Ipv4Addr::LOCALHOST).into(), port, SETTING)
            .inspect_err(|error| tracing::warn!(%error, "HTTP is disabled because its default port is unavailable; set http-port"))
            .unwrap_or_default()),
    }
}

/// Divides the process's limit on open files between client connections and RocksDB's SST files, and lowers
/// `maxclients` if the limit does not allow that many connections. Returns the number of SST files that the
/// store may keep open.
fn divide_file_descriptors(config: &mut Config) -> usize {
    let files = files::raise_open_file_limit();
    let files::DescriptorBudget { clients, sst_files } = files::divide_descriptors(files, config.maxclients);
    if clients < config.maxclients {
        tracing::warn!(
            "Current maximum open files is {files}. maxclients has been reduced from {} to {clients} to compensate for \
             low ulimit. If you need higher maxclients increase 'ulimit -n'.",
            config.maxclients
        );
        config.maxclients = clients;
    }
    config.maxclients_limit = files::divide_descriptors(files, usize::MAX).clients;
    sst_files
}

fn open_store(config: &Config, sst_files_max: usize) -> Result<Store, NodeError> {
    let options = StoreOptions {
        open_sst_files_max: sst_files_max,
        change_index_salt: rand::random(),
        fsync: config.appendfsync,
        compression: config.compression,
        memtable_bytes: config.memtable_size,
        block_cache_bytes: config.block_cache_size,
        hint_bytes_max: config.max_hint_bytes as u64,
        ..StoreOptions::new(config.dir.join(rejoin::STORE_DIR)).with_row_cache(config.row_cache_size)
    };
    if ["CURRENT", "IDENTITY"].iter().all(|name| config.dir.join(name).is_file()) {
        return Err(NodeError::DirectoryIsStore { dir: config.dir.clone() });
    }
    // Create the data directory so that only its owner can access it. If the directory already exists, its
    // permissions are not changed.
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&config.dir)
        .map_err(|source| NodeError::Directory { dir: config.dir.clone(), source })?;
    let pending_rejoin = rejoin::prepare(&config.dir)?;
    let store = Store::open(&options).map_err(|error| match error {
        StorageError::Corrupt { .. } => NodeError::Corrupt { dir: config.dir.clone(), reason: error },
        error => error.into(),
    })?;
    backup::remove_checkpoints(&config.dir);
    store.maintain(config.disk_reserve as u64);
    if let Some(pending_rejoin) = pending_rejoin {
        pending_rejoin.finish(&store, &config.dir)?;
    }
    Ok(store)
}

fn spawn(
    name: String,
    body: impl FnOnce() -> io::Result<()> + Send + 'static,
) -> Result<JoinHandle<io::Result<()>>, NodeError> {
    Ok(thread::Builder::new().name(name).spawn(body)?)
}

fn join(threads: Vec<JoinHandle<io::Result<()>>>) {
    // `JoinHandle::join` never reports that a thread has panicked, because a panic aborts the process.
    for error in threads.into_iter().filter_map(|thread| thread.join().ok()?.err()) {
        tracing::error!(%error, "a worker failed");
    }
}
