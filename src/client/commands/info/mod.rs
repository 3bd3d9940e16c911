//! `INFO`: the fields of Redis 7.2, which tools and drivers read, plus a section for Gyre.
//!
//! A field is 0 if it describes a feature that Gyre does not have, such as master-replica replication or
//! forking. A field that Gyre does not measure is omitted.

pub mod sections;
pub mod text;

use std::sync::atomic::Ordering;
use std::time::Duration;

use gyre_cluster::coordinator::Statistics;
use gyre_cluster::pubsub::ByKind;
use gyre_cluster::topology::MemberState;
use gyre_commands::CommandResult;
use gyre_protocol::{OwnedArgs, Reply};
use gyre_storage::{KeyCount, SlotSet};
use sections::Section;
use text::{InfoText, format_ratio};

use crate::client::commands::{cluster, gyre};
use crate::client::context::SyncCommandContext;
use crate::client::metrics::CommandStats;
use crate::client::state::CommandContext;
use crate::client::{REDIS_VERSION, health};
use crate::config::{ClientMode, Config};
use crate::process::ProcessStats;

/// How long `INFO` waits for the key counts. Counting is normally fast, but can be slow shortly after a node
/// has started.
pub const KEY_COUNT_TIMEOUT: Duration = Duration::from_millis(250);

/// `INFO [section …]`. Only the keyspace section requires replies from other nodes.
pub async fn info(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    let sections = sections::selected(&args.from(1).collect::<Vec<_>>());
    let needs_key_counts = sections.contains(&Section::Keyspace);
    // Many clients send `INFO` when they connect, so it must reply quickly. If the counts do not arrive in
    // time, the keyspace section lists no databases. A client that asks only for that section, as
    // `gyre import` does, depends on the counts, so `INFO` then waits for them.
    let counts = async { if needs_key_counts { cx.count_keys(&SlotSet::all()).await.ok() } else { None } };
    let timeout = if sections == [Section::Keyspace] { Duration::MAX } else { KEY_COUNT_TIMEOUT };
    let counts = tokio::time::timeout(timeout, counts).await.ok().flatten().unwrap_or_default();
    Ok(cx.with_immediate_context(|cx| render(cx, &sections, &counts)).unwrap_or(Reply::Null))
}

/// Renders `sections`. `counts` holds the key counts by database.
pub fn render(cx: &SyncCommandContext<'_>, sections: &[Section], counts: &[KeyCount]) -> Reply {
    let config = cx.node.config.load();
    let mut text = InfoText::default();
    for section in sections {
        match section {
            Section::Server => server(&mut text, cx, &config),
            Section::Gyre => gyre(&mut text, cx, &config),
            Section::Clients => clients(&mut text, cx, &config),
            Section::Memory => memory(&mut text, cx),
            Section::Persistence => persistence(&mut text, cx),
            Section::Stats => stats(&mut text, cx),
            Section::Replication => replication(&mut text, &cx.node.run_id),
            Section::Cpu => cpu(&mut text, &ProcessStats::read()),
            Section::Modules => {
                text.section("Modules");
                for (name, version) in crate::client::MODULES {
                    text.field("module", format_args!("name={name},ver={version},api=1"));
                }
            }
            Section::Commandstats => command_stats(&mut text, &cx.shared.metrics.commands()),
            Section::Errorstats => error_stats(&mut text, &cx.shared.metrics.errors()),
            Section::Latencystats => latency_stats(&mut text, &cx.shared.metrics.commands()),
            Section::Cluster => cluster_mode(&mut text, &config),
            Section::Keyspace => keyspace(&mut text, config.databases, counts),
        }
    }
    Reply::verbatim(text.into_bytes())
}

fn server(text: &mut InfoText, cx: &SyncCommandContext<'_>, config: &Config) {
    let uptime = cx.node.uptime().as_secs();
    text.section("Server");
    text.field("redis_version", REDIS_VERSION);
    text.field("gyre_version", env!("CARGO_PKG_VERSION"));
    text.field("redis_git_sha1", "00000000");
    text.field("redis_git_dirty", 0);
    text.field("redis_build_id", "0");
    text.field("redis_mode", config.client_mode);
    text.field(
        "os",
        format_args!("{} {} {}", os_name(), ProcessStats::read().kernel_version, std::env::consts::ARCH),
    );
    text.field("arch_bits", usize::BITS);
    text.field("monotonic_clock", "POSIX clock_gettime");
    text.field("multiplexing_api", "epoll");
    text.field("process_id", std::process::id());
    text.field(
        "process_supervised",
        if std::env::var_os("NOTIFY_SOCKET").is_some() { "systemd" } else { "no" },
    );
    text.field("run_id", &cx.node.run_id);
    text.field("tcp_port", config.client_port());
    text.field("server_time_usec", cx.now.wall.0.saturating_mul(1000));
    text.field("uptime_in_seconds", uptime);
    text.field("uptime_in_days", uptime / 86_400);
    // As in Redis: the low 24 bits of the Unix time in seconds.
    text.field("lru_clock", cx.now.wall.0 / 1000 % (1 << 24));
    let executable = std::env::current_exe().unwrap_or_default();
    text.field("executable", executable.display());
    text.field("config_file", config.file.as_deref().unwrap_or_else(|| "".as_ref()).display());
    text.field("io_threads_active", u8::from(config.workers > 1));
}

fn os_name() -> &'static str {
    if cfg!(target_os = "linux") { "Linux" } else { std::env::consts::OS }
}

fn gyre(text: &mut InfoText, cx: &SyncCommandContext<'_>, config: &Config) {
    let view = cluster::view(cx);
    text.section("Gyre");
    text.field("gyre_version", env!("CARGO_PKG_VERSION"));
    text.field("node_id", cx.node.id);
    text.field("incarnation", cx.node.incarnation());
    text.field("cluster_name", &config.cluster_name);
    let health = health::check(cx.node);
    text.field("health", health.state.name());
    text.field("health_reason", health.reason);
    text.field("cluster_bootstrapped", u8::from(cx.node.is_bootstrapped()));
    if let Some(topology) = cx.node.topology.load().as_ref() {
        text.field("cluster_id", format_args!("{:032x}", topology.cluster_id));
        text.field("topology_epoch", topology.plan.epoch);
        text.field("replication_factor", topology.plan.layout.replication_factor);
        text.field("joining", u8::from(topology.member_state(cx.node.id) == Some(MemberState::Joining)));
    }
    text.field("members", view.nodes.len());
    text.field("members_up", view.nodes.iter().filter(|node| node.is_up).count());
    text.field("slots_with_quorum", view.coverage.majority_slots);
    text.field("read_consistency", config.read_consistency.name());
    text.field("write_consistency", config.write_consistency.name());
    text.field("quorum_mode", config.quorum_mode.name());
    text.field("workers", config.workers);
    text.field("peer_port", config.peer_port);
    let control = cx.node.control_status.load();
    let repair = &control.repair;
    let oldest_unrepaired_seconds =
        gyre::repair::oldest_unrepaired_seconds(repair, cx.now.wall, cx.node.started_at);
    text.field("repair_oldest_unrepaired_seconds", oldest_unrepaired_seconds.unwrap_or(0));
    text.field("repair_rows_sent", repair.totals.rows_sent);
    text.field("repair_rows_received", repair.totals.rows_received);
    text.field("repair_marked_slots", repair.marked_slot_count);
    coordinator_counters(text, cx);
}

/// Adds the counters of the coordinators, such as the number of read repairs. Each worker has its own
/// counters, which start at zero when the node starts. Each field is the sum over all workers.
fn coordinator_counters(text: &mut InfoText, cx: &SyncCommandContext<'_>) {
    let statistics = cx.node.coordinator_statistics();
    let sum = |counter: fn(&Statistics) -> u64| statistics.iter().map(counter).sum::<u64>();
    text.field("digest_mismatches", sum(|worker| worker.digest_mismatches));
    text.field("read_repairs", sum(|worker| worker.repairs_blocking + worker.repairs_background));
    text.field("speculative_retries", sum(|worker| worker.speculative_retries));
    text.field("rmws_forwarded", sum(|worker| worker.forwarded_rmws));
    text.field("replica_requests_served", sum(|worker| worker.served_requests));
}

fn clients(text: &mut InfoText, cx: &SyncCommandContext<'_>, config: &Config) {
    text.section("Clients");
    text.field("connected_clients", cx.shared.clients.len());
    text.field("cluster_connections", cx.node.peers.link_count());
    text.field("maxclients", config.maxclients);
    text.field("blocked_clients", cx.shared.blocked_clients.load(Ordering::Relaxed));
    let entries = cx.shared.clients.all();
    text.field(
        "tracking_clients",
        entries.iter().filter(|client| client.settings.lock().tracking.is_some()).count(),
    );
}

/// `used_memory` is the resident set size: all memory that the process occupies, including caches and
/// RocksDB's memtables.
fn memory(text: &mut InfoText, cx: &SyncCommandContext<'_>) {
    let (process, store) = (ProcessStats::read(), cx.node.store.stats());
    let config = cx.node.config.load();
    text.section("Memory");
    text.size_field("used_memory", process.resident_bytes);
    text.size_field("used_memory_rss", process.resident_bytes);
    text.size_field("used_memory_peak", process.resident_peak_bytes);
    let percent = format_ratio(process.resident_bytes.saturating_mul(100), process.resident_peak_bytes);
    text.field("used_memory_peak_perc", format_args!("{percent}%"));
    text.field("used_memory_row_cache", store.cache_bytes);
    text.field("used_memory_memtables", store.engine.memtable_bytes);
    text.field("used_memory_block_cache", store.engine.block_cache_bytes);
    text.size_field("total_system_memory", process.machine_memory_bytes);
    text.size_field("maxmemory", 0);
    text.field("maxmemory_policy", config.maxmemory_policy.name());
    text.size_field("max_data", config.max_data as u64);
    text.size_field("used_data", cx.node.control_status.load().eviction.data_bytes);
    text.field("number_of_cached_scripts", cx.shared.scripts.cache(cx.node).len());
    text.zero_fields(&["mem_replication_backlog", "mem_clients_slaves", "active_defrag_running"]);
    text.field("mem_allocator", "jemalloc");
}

fn persistence(text: &mut InfoText, cx: &SyncCommandContext<'_>) {
    let status = if cx.node.store.poison_error().is_some() || cx.node.store.is_full() { "err" } else { "ok" };
    text.section("Persistence");
    text.zero_fields(&["loading", "async_loading", "current_cow_size", "current_fork_perc"]);
    // The counterpart of an RDB snapshot is a backup. It runs in `gyre backup`, so only its success is known here.
    let last_backup_seconds = cx.shared.backups.last_taken_at_seconds();
    text.field("rdb_bgsave_in_progress", u8::from(cx.shared.backups.is_in_progress()));
    text.field("rdb_last_save_time", last_backup_seconds);
    if cx.shared.backups.save.has_failed.load(Ordering::Relaxed) {
        text.field("rdb_last_bgsave_status", "err");
    } else if last_backup_seconds > 0 {
        text.field("rdb_last_bgsave_status", "ok");
    }
    text.field("rdb_last_bgsave_time_sec", -1);
    text.field("rdb_current_bgsave_time_sec", -1);
    text.field("aof_enabled", 1);
    text.zero_fields(&["aof_rewrite_in_progress", "aof_rewrite_scheduled"]);
    text.field("aof_last_rewrite_time_sec", -1);
    text.field("aof_current_rewrite_time_sec", -1);
    text.field("aof_last_write_status", status);
}

fn stats(text: &mut InfoText, cx: &SyncCommandContext<'_>) {
    let metrics = &cx.shared.metrics;
    let (totals, rates) =
        (metrics.totals(), metrics.rates(cx.node.uptime().as_millis().try_into().unwrap_or(u64::MAX)));
    text.section("Stats");
    text.field("total_connections_received", cx.shared.clients.accepted_count.load(Ordering::Relaxed));
    text.field("total_commands_processed", totals.commands);
    text.field("instantaneous_ops_per_sec", rates.commands);
    text.field("total_net_input_bytes", totals.bytes_in);
    text.field("total_net_output_bytes", totals.bytes_out);
    text.field("instantaneous_input_kbps", format_ratio(rates.bytes_in, 1024));
    text.field("instantaneous_output_kbps", format_ratio(rates.bytes_out, 1024));
    text.field("rejected_connections", cx.shared.clients.rejected_count.load(Ordering::Relaxed));
    text.zero_fields(&["sync_full", "sync_partial_ok", "sync_partial_err"]);
    let (expired_keys, evicted_keys) = metrics.expired_and_evicted(&cx.node.control_status.load());
    text.field("expired_keys", expired_keys);
    text.field("evicted_keys", evicted_keys);
    text.field("evicted_scripts", cx.shared.scripts.cache(cx.node).evictions());
    text.field("keyspace_hits", totals.hits);
    text.field("keyspace_misses", totals.misses);
    let ByKind { channels, patterns, shard_channels } = cx.shared.pubsub.lock().subscribed_name_counts();
    text.field("pubsub_channels", channels);
    text.field("pubsub_patterns", patterns);
    text.field("pubsubshard_channels", shard_channels);
    text.zero_fields(&["latest_fork_usec", "total_forks"]);
    let (keys, entries) = cx.shared.tracking_table.lock().key_and_entry_counts();
    text.field("tracking_total_keys", keys);
    text.field("tracking_total_items", entries);
    text.field("tracking_total_prefixes", cx.shared.tracking_table.lock().count_prefixes());
    text.field("total_error_replies", metrics.errors().iter().map(|(_, count)| count).sum::<u64>());
}

/// Gyre does not use Redis's master-replica replication, so every node reports itself as a master that has no
/// replicas.
fn replication(text: &mut InfoText, run_id: &str) {
    text.section("Replication");
    text.field("role", "master");
    text.field("connected_slaves", 0);
    text.field("master_failover_state", "no-failover");
    text.field("master_replid", run_id);
    text.field("master_replid2", "0".repeat(40));
    text.field("master_repl_offset", 0);
    text.field("second_repl_offset", -1);
    text.zero_fields(&[
        "repl_backlog_active",
        "repl_backlog_size",
        "repl_backlog_first_byte_offset",
        "repl_backlog_histlen",
    ]);
}

fn cpu(text: &mut InfoText, process: &ProcessStats) {
    let seconds = |millis: u64| format!("{}.{:03}000", millis / 1000, millis % 1000);
    text.section("CPU");
    text.field("used_cpu_sys", seconds(process.system_millis));
    text.field("used_cpu_user", seconds(process.user_millis));
    text.field("used_cpu_sys_children", seconds(0));
    text.field("used_cpu_user_children", seconds(0));
}

fn command_stats(text: &mut InfoText, commands: &[CommandStats]) {
    text.section("Commandstats");
    for command in commands {
        let CommandStats { name, calls, micros, rejected, failed, .. } = command;
        let per_call = format_ratio(*micros, *calls);
        text.field(
            format_args!("cmdstat_{name}"),
            format_args!(
                "calls={calls},usec={micros},usec_per_call={per_call},rejected_calls={rejected},failed_calls={failed}"
            ),
        );
    }
}

fn error_stats(text: &mut InfoText, errors: &[(String, u64)]) {
    text.section("Errorstats");
    for (code, count) in errors {
        text.field(format_args!("errorstat_{code}"), format_args!("count={count}"));
    }
}

fn latency_stats(text: &mut InfoText, commands: &[CommandStats]) {
    text.section("Latencystats");
    for command in commands.iter().filter(|command| command.calls > 0) {
        let micros = |quantile| command.latency.quantile(quantile);
        text.field(
            format_args!("latency_percentiles_usec_{}", command.name),
            format_args!("p50={}.000,p99={}.000,p99.9={}.000", micros(0.5), micros(0.99), micros(0.999)),
        );
    }
}

fn cluster_mode(text: &mut InfoText, config: &Config) {
    text.section("Cluster");
    text.field("cluster_enabled", u8::from(config.client_mode == ClientMode::Cluster));
}

/// Lists only the databases whose number is less than `databases`. Gyre uses databases with higher numbers
/// for internal keys.
fn keyspace(text: &mut InfoText, databases: usize, counts: &[KeyCount]) {
    text.section("Keyspace");
    for (db, count) in counts.iter().enumerate().take(databases).filter(|(_, count)| count.keys > 0) {
        let KeyCount { keys, expiring, ttl_sum_ms } = count;
        let avg_ttl = ttl_sum_ms / expiring.max(&1);
        text.field(format_args!("db{db}"), format_args!("keys={keys},expires={expiring},avg_ttl={avg_ttl}"));
    }
}

/// `MEMORY STATS`: those of Redis's fields that have a meaning in Gyre, and the sizes of the caches.
pub async fn memory_stats(cx: &CommandContext) -> CommandResult {
    let (process, store) = (ProcessStats::read(), cx.node().store.stats());
    let sizes = [
        ("peak.allocated", process.resident_peak_bytes),
        ("total.allocated", process.resident_bytes),
        ("dataset.bytes", store.cache_bytes),
        ("memtables.bytes", store.engine.memtable_bytes),
        ("block-cache.bytes", store.engine.block_cache_bytes),
    ];
    let percentage = |part: u64, whole: u64| Reply::Double(100.0 * part as f64 / whole.max(1) as f64);
    let key_count = cx.count_keys_in_db(&gyre_storage::SlotSet::all()).await?;
    Ok(Reply::map(sizes.map(|(name, bytes)| (name, gyre_commands::args::number(bytes))).into_iter().chain([
        ("keys.count", key_count),
        ("dataset.percentage", percentage(store.cache_bytes, process.resident_bytes)),
        ("peak.percentage", percentage(process.resident_bytes, process.resident_peak_bytes)),
    ])))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rendered(write: impl FnOnce(&mut InfoText)) -> String {
        let mut text = InfoText::default();
        write(&mut text);
        String::from_utf8(text.into_bytes()).unwrap()
    }

    #[test]
    fn command_and_error_statistics_use_the_same_format_as_redis() {
        let get = CommandStats {
            name: "get",
            calls: 3,
            micros: 10,
            rejected: 1,
            failed: 0,
            ..CommandStats::default()
        };
        assert_eq!(
            rendered(|text| command_stats(text, &[get])),
            "# Commandstats\r\ncmdstat_get:calls=3,usec=10,usec_per_call=3.33,rejected_calls=1,failed_calls=0\r\n"
        );
        assert_eq!(
            rendered(|text| error_stats(text, &[("ERR".into(), 2)])),
            "# Errorstats\r\nerrorstat_ERR:count=2\r\n"
        );
    }

    #[test]
    fn the_keyspace_section_omits_empty_databases_as_redis_does() {
        let counts = [
            KeyCount { keys: 1, ..KeyCount::default() },
            KeyCount::default(),
            KeyCount { keys: 5, expiring: 2, ttl_sum_ms: 3_001 },
        ];
        assert_eq!(
            rendered(|text| keyspace(text, 16, &counts)),
            "# Keyspace\r\ndb0:keys=1,expires=0,avg_ttl=0\r\ndb2:keys=5,expires=2,avg_ttl=1500\r\n"
        );
    }

    #[test]
    fn a_command_whose_calls_were_all_rejected_has_no_latency_statistics() {
        let rejected_only = CommandStats { name: "get", rejected: 1, ..CommandStats::default() };
        assert_eq!(rendered(|text| latency_stats(text, &[rejected_only])), "# Latencystats\r\n");
    }

    #[test]
    fn cluster_enabled_reflects_the_client_mode_setting() {
        let config = Config { client_mode: ClientMode::Cluster, ..Config::default() };
        assert_eq!(rendered(|text| cluster_mode(text, &config)), "# Cluster\r\ncluster_enabled:1\r\n");
        assert!(rendered(|text| cluster_mode(text, &Config::default())).ends_with("cluster_enabled:0\r\n"));
    }

    #[test]
    fn cpu_time_is_reported_in_seconds() {
        let process = ProcessStats { user_millis: 1_230, system_millis: 4_005, ..ProcessStats::default() };
        let text = rendered(|text| cpu(text, &process));
        assert!(text.contains("used_cpu_user:1.230000\r\n") && text.contains("used_cpu_sys:4.005000\r\n"));
    }
}
