//! Maps each [`ServerCommand`] to its handler. Server commands, such as `CLIENT`, `CONFIG` and `EVAL`, need
//! the state of the connection or the node. [`gyre_commands`] implements the data commands, such as `GET`.

use futures_util::future::LocalBoxFuture;
use gyre_cluster::pubsub::SubscriptionKind;
use gyre_commands::table::{self, docs, introspect};
use gyre_commands::{CommandResult, CommandSpec, Handler, ServerCommand};
use gyre_protocol::{Args, OwnedArgs, Reply};

use crate::client::client_info::redirect_id;
use crate::client::commands::pubsub::SubscriptionChange;
use crate::client::commands::{
    acl, client, cluster, cluster_keys, config, connection, consistency, flush, functions, gyre, info,
    latency, migrate, pubsub, replicas, scan, scripting, sentinel, server, slowlog, transaction, wait,
};
use crate::client::context::SyncCommandContext;
use crate::client::monitoring::{self, monitor};
use crate::client::state::CommandContext;

/// How a server command runs.
#[derive(Clone, Copy)]
pub enum ServerHandler {
    /// Runs synchronously when the request is parsed. It may read or change the state of the connection or
    /// this node, but contacts no replica.
    Immediate(fn(&mut SyncCommandContext<'_>, Args<'_>) -> CommandResult),
    /// Runs as a task on the worker, and may wait for replicas.
    Task(for<'a> fn(&'a CommandContext, &'a OwnedArgs) -> LocalBoxFuture<'a, CommandResult>),
    /// Changes the client's subscriptions synchronously, and replies once other nodes have confirmed that.
    Subscription(SubscriptionChange),
}

/// Whether `command` may wait for replicas.
pub fn runs_as_task(command: &CommandSpec) -> bool {
    match command.handler {
        Handler::Server(command) => !matches!(server_handler(command), ServerHandler::Immediate(_)),
        Handler::Subcommands => false,
        _ => true,
    }
}

/// Runs a server command or a data command in the current task.
pub async fn run(cx: &CommandContext, command: &CommandSpec, args: &OwnedArgs) -> CommandResult {
    match command.handler {
        Handler::Server(server_command) => match server_handler(server_command) {
            ServerHandler::Task(run) => run(cx, args).await,
            ServerHandler::Subscription(change) => {
                let Some(connection) = cx.connection() else { return Ok(Reply::Null) };
                let confirmation = cx.worker().step(|tick| {
                    let session = &mut connection.session.borrow_mut();
                    Box::pin(pubsub::change_subscriptions(session, tick, (command, args.args()), change))
                });
                Ok(confirmation.await)
            }
            ServerHandler::Immediate(run) => {
                let reply = cx.with_immediate_context(|cx| run(cx, args.args()).unwrap_or_else(Reply::from));
                // `reply` is `None` only if the node is stopping.
                Ok(reply.unwrap_or(Reply::Null))
            }
        },
        // A container command, such as `CLIENT`, was sent without a subcommand.
        Handler::Subcommands => Ok(table::wrong_arity(command)),
        _ => gyre_commands::execute(cx, command, args).await,
    }
}

/// The handler of `command`.
pub fn server_handler(command: ServerCommand) -> ServerHandler {
    use ServerCommand as C;
    use ServerHandler::{Immediate, Subscription, Task};
    match command {
        C::Ping => Immediate(|cx, args| connection::ping(cx.settings, args)),
        C::Echo => Immediate(|_, args| Ok(connection::echo(args))),
        C::Hello => Immediate(|cx, args| {
            let auth_context = (&cx.shared.users, &**cx.node.config.load());
            let result = connection::hello(cx.settings, auth_context, args);
            connection::log_failed_login(cx, args, result)
        }),
        C::Auth => Immediate(|cx, args| {
            let auth_context = (&cx.shared.users, &**cx.node.config.load());
            let result = connection::auth(cx.settings, auth_context, args);
            connection::log_failed_login(cx, args, result)
        }),
        C::Quit => Immediate(|cx, _| Ok(connection::quit(cx.settings))),
        C::Reset => {
            Immediate(|cx, _| Ok(connection::reset(cx.settings, &cx.shared.users, &cx.node.config.load())))
        }
        C::Select => Immediate(|cx, args| connection::select(cx.settings, &cx.node.config.load(), args)),
        C::ClientId => Immediate(|cx, _| Ok(client::id(cx.settings))),
        C::ClientInfo => Immediate(|cx, _| Ok(client::info(cx))),
        C::ClientList => Immediate(|cx, args| client::list(cx, args)),
        C::ClientSetname => Immediate(|cx, args| client::setname(cx.settings, args)),
        C::ClientGetname => Immediate(|cx, _| Ok(client::getname(cx.settings))),
        C::ClientSetinfo => Immediate(|cx, args| client::setinfo(cx.settings, args)),
        C::ClientUnblock => Immediate(|cx, args| client::unblock(&cx.shared.clients, args)),
        C::ClientKill => Immediate(|cx, args| {
            client::kill(cx.settings, (&cx.shared.clients, &cx.shared.users), cx.now.mono, args)
        }),
        C::ClientPause => Immediate(|cx, args| client::pause(cx, args)),
        C::ClientUnpause => Immediate(|cx, _| {
            cx.shared.client_pause.end();
            Ok(Reply::Ok)
        }),
        C::ClientReply => Immediate(|cx, args| client::reply(cx.settings, args)),
        C::ClientNoEvict => Immediate(|cx, args| client::no_evict(cx.settings, args)),
        C::ClientNoTouch => Immediate(|cx, args| client::no_touch(cx.settings, args)),
        C::ClientTracking => Task(|cx, args| Box::pin(client::tracking::tracking(cx, args))),
        C::ClientCaching => Immediate(|cx, args| client::tracking::caching(cx.settings, args)),
        C::ClientTrackinginfo => Immediate(|cx, _| Ok(client::tracking::info(cx.settings))),
        C::ClientGetredir => Immediate(|cx, _| Ok(Reply::Integer(redirect_id(cx.settings)))),
        C::Help => Immediate(|_, args| Ok(docs::help(args))),
        C::Consistency => Immediate(|cx, args| consistency::consistency(cx.settings, args)),
        C::Readonly => Immediate(|cx, _| Ok(consistency::readonly(cx.settings))),
        C::Readwrite => Immediate(|cx, _| Ok(consistency::readwrite(cx.settings))),
        C::Asking | C::ClientCapa => Immediate(|_, _| Ok(Reply::Ok)),
        C::Subscribe => Subscription(SubscriptionChange::Add(SubscriptionKind::Channel)),
        C::Unsubscribe => Subscription(SubscriptionChange::Remove(SubscriptionKind::Channel)),
        C::Psubscribe => Subscription(SubscriptionChange::Add(SubscriptionKind::Pattern)),
        C::Punsubscribe => Subscription(SubscriptionChange::Remove(SubscriptionKind::Pattern)),
        C::Publish => Task(|cx, args| Box::pin(pubsub::publish(cx, args, SubscriptionKind::Channel))),
        C::PubsubChannels => Task(|cx, args| Box::pin(pubsub::channels(cx, args, SubscriptionKind::Channel))),
        C::PubsubNumpat => Immediate(|cx, _| Ok(pubsub::numpat(cx))),
        C::PubsubNumsub => Task(|cx, args| Box::pin(pubsub::numsub(cx, args, SubscriptionKind::Channel))),
        C::PubsubShardchannels => {
            Task(|cx, args| Box::pin(pubsub::channels(cx, args, SubscriptionKind::Shard)))
        }
        C::PubsubShardnumsub => Task(|cx, args| Box::pin(pubsub::numsub(cx, args, SubscriptionKind::Shard))),
        C::Ssubscribe => Subscription(SubscriptionChange::Add(SubscriptionKind::Shard)),
        C::Sunsubscribe => Subscription(SubscriptionChange::Remove(SubscriptionKind::Shard)),
        C::Spublish => Task(|cx, args| Box::pin(pubsub::publish(cx, args, SubscriptionKind::Shard))),
        C::Info => Task(|cx, args| Box::pin(info::info(cx, args))),
        C::ConfigGet => Immediate(|cx, args| Ok(config::get(&cx.node.config.load(), args))),
        C::ConfigSet => Task(|cx, args| Box::pin(config::set(cx, args.args()))),
        C::ConfigResetstat => Immediate(|cx, _| Ok(config::resetstat(cx))),
        C::ConfigRewrite => Immediate(|cx, _| config::rewrite(&cx.node.config.load())),
        C::Dbsize => Task(|cx, _| Box::pin(flush::dbsize(cx))),
        C::Time => Immediate(|_, _| Ok(server::time())),
        C::Flushall => Task(|cx, args| Box::pin(flush::flushall(cx, args))),
        C::Flushdb => Task(|cx, args| Box::pin(flush::flushdb(cx, args))),
        C::Save => Task(|cx, _| Box::pin(server::save(cx))),
        C::Bgsave => Immediate(|cx, args| server::bgsave(cx, args)),
        C::Lastsave => Immediate(|cx, _| Ok(server::lastsave(cx))),
        C::Shutdown => Immediate(server::shutdown),
        C::MemoryStats => Task(|cx, _| Box::pin(info::memory_stats(cx))),
        C::ModuleList => Immediate(|_, _| Ok(server::modules())),
        C::Role => Immediate(|_, _| Ok(sentinel::role())),
        C::Sentinel => Immediate(|cx, args| sentinel::sentinel(cx, args)),
        C::Migrate => Task(|cx, args| Box::pin(migrate::migrate(cx, args))),
        C::Debug => Immediate(|_, _| server::debug()),
        C::AclCat => Immediate(|_, args| acl::cat(args)),
        C::AclDeluser => Task(|cx, args| Box::pin(acl::deluser(cx, args))),
        C::AclDryrun => Immediate(|cx, args| acl::dryrun(cx, args)),
        C::AclGenpass => Immediate(|_, args| acl::genpass(args)),
        C::AclGetuser => Immediate(|cx, args| Ok(acl::getuser(cx, args))),
        C::AclList => Immediate(|cx, _| Ok(acl::list(cx))),
        C::AclSave => Task(|cx, _| Box::pin(acl::save(cx))),
        C::AclLoad => Task(|cx, _| Box::pin(acl::load(cx))),
        C::AclLog => Immediate(|cx, args| acl::log(cx, args)),
        C::AclSetuser => Task(|cx, args| Box::pin(acl::setuser(cx, args))),
        C::AclUsers => Immediate(|cx, _| Ok(acl::users(cx))),
        C::AclWhoami => Immediate(|cx, _| Ok(acl::whoami(cx))),
        C::Monitor => Task(|cx, _| Box::pin(monitor::monitor(cx))),
        C::SlowlogGet => Immediate(|cx, args| slowlog::get(&cx.shared.slowlog, args)),
        C::SlowlogLen => Immediate(|cx, _| Ok(slowlog::len(&cx.shared.slowlog))),
        C::SlowlogReset => Immediate(|cx, _| Ok(slowlog::reset(&cx.shared.slowlog))),
        C::LatencyLatest => Immediate(|cx, _| Ok(latency::latest(&cx.shared.metrics.latency))),
        C::LatencyHistory => Immediate(|cx, args| Ok(latency::history(&cx.shared.metrics.latency, args))),
        C::LatencyReset => Immediate(|cx, args| Ok(latency::reset(&cx.shared.metrics.latency, args))),
        C::LatencyDoctor => {
            Immediate(|cx, _| Ok(latency::doctor(&cx.shared.metrics.latency, &cx.node.config.load())))
        }
        C::LatencyGraph => Immediate(|cx, args| latency::graph(&cx.shared.metrics.latency, args)),
        C::LatencyHistogram => {
            Immediate(|cx, args| Ok(latency::histogram(&cx.shared.metrics.commands(), args)))
        }
        C::Command => Immediate(|_, _| Ok(introspect::commands())),
        C::CommandCount => Immediate(|_, _| Ok(introspect::count())),
        C::CommandInfo => Immediate(|_, args| Ok(introspect::info_by_names(args.from(2)))),
        C::CommandDocs => Immediate(|_, args| Ok(docs::docs(args.from(2)))),
        C::CommandList => Immediate(|_, args| Ok(introspect::list(args.from(2)))),
        C::CommandGetkeys => Immediate(|_, args| Ok(introspect::get_keys(args.from(2), false))),
        C::CommandGetkeysandflags => Immediate(|_, args| Ok(introspect::get_keys(args.from(2), true))),
        C::Randomkey => Task(|cx, _| Box::pin(scan::randomkey(cx))),
        C::Keys => Task(|cx, args| Box::pin(scan::keys(cx, args))),
        C::Scan => Task(|cx, args| Box::pin(scan::scan(cx, args))),
        C::Wait => Task(|cx, args| Box::pin(wait::wait(cx, args))),
        C::Waitaof => Task(|cx, args| Box::pin(wait::waitaof(cx, args))),
        C::ClusterInfo => Immediate(|cx, _| Ok(cluster::info(cx))),
        C::ClusterNodes => Immediate(|cx, _| Ok(cluster::nodes(cx))),
        C::ClusterSlots => Immediate(|cx, _| Ok(cluster::slots(cx))),
        C::ClusterShards => Immediate(|cx, _| Ok(cluster::shards(cx))),
        C::ClusterMyid | C::ClusterMyshardid => Immediate(|cx, _| Ok(cluster::myid(cx))),
        C::ClusterKeyslot => Immediate(|_, args| Ok(cluster::keyslot(args))),
        C::ClusterCountkeysinslot => Task(|cx, args| Box::pin(cluster_keys::count_keys_in_slot(cx, args))),
        C::ClusterGetkeysinslot => Task(|cx, args| Box::pin(cluster_keys::get_keys_in_slot(cx, args))),
        C::ClusterLinks => Immediate(|cx, _| Ok(cluster::links(cx))),
        C::ClusterCountFailureReports => Immediate(|cx, args| cluster::count_failure_reports(cx, args)),
        C::ClusterReplicas => Immediate(|cx, args| cluster::replicas(cx, args)),
        C::GyreStatus => Immediate(|cx, _| Ok(gyre::status::status(cx.node))),
        C::GyreRing => Immediate(|cx, args| gyre::ring(cx.node, args)),
        C::GyreReplicas => Task(|cx, args| Box::pin(replicas::replicas(cx, args))),
        C::GyreHints => Immediate(|cx, _| Ok(gyre::status::hints(cx.node))),
        C::GyreHotkeys => Task(|cx, args| Box::pin(gyre::hotkeys::hotkeys(cx, args))),
        C::GyreOverview => Task(|cx, _| Box::pin(monitoring::overview::overview(cx))),
        C::GyreAll => Task(|cx, args| Box::pin(monitoring::run_on_all_nodes(cx, args))),
        C::GyreCompact => Immediate(|cx, args| gyre::compact(cx.node, args)),
        C::GyreRepair => Immediate(|cx, args| gyre::repair(cx.node, args)),
        C::GyreTopology => Immediate(|cx, args| gyre::topology(cx.node, args)),
        C::GyreSizes => Task(|cx, _| Box::pin(monitoring::sizes(cx))),
        C::GyreBackup => Task(|cx, args| Box::pin(gyre::backup::backup(cx, args))),
        C::GyreRestore => Task(|cx, args| Box::pin(gyre::backup::restore(cx, args))),
        C::GyreTombstoneCutoff => Immediate(|cx, _| Ok(gyre::backup::tombstone_cutoff(cx.node))),
        C::Eval => Task(|cx, args| Box::pin(scripting::eval(cx, args, C::Eval))),
        C::Evalsha => Task(|cx, args| Box::pin(scripting::eval(cx, args, C::Evalsha))),
        C::EvalRo => Task(|cx, args| Box::pin(scripting::eval(cx, args, C::EvalRo))),
        C::EvalshaRo => Task(|cx, args| Box::pin(scripting::eval(cx, args, C::EvalshaRo))),
        C::Fcall => Task(|cx, args| Box::pin(functions::fcall(cx, args, false))),
        C::FcallRo => Task(|cx, args| Box::pin(functions::fcall(cx, args, true))),
        C::FunctionLoad => Task(|cx, args| Box::pin(functions::load(cx, args))),
        C::FunctionDump => Task(|cx, _| Box::pin(functions::dump(cx))),
        C::FunctionRestore => Task(|cx, args| Box::pin(functions::restore(cx, args))),
        C::FunctionDelete => Task(|cx, args| Box::pin(functions::delete(cx, args))),
        C::FunctionFlush => Task(|cx, args| Box::pin(functions::flush(cx, args))),
        C::FunctionList => Task(|cx, args| Box::pin(functions::list(cx, args))),
        C::FunctionStats => Task(|cx, _| Box::pin(functions::stats(cx))),
        C::FunctionKill | C::ScriptKill => Task(|cx, _| Box::pin(scripting::kill(cx))),
        C::ScriptShow => Task(|cx, args| Box::pin(scripting::show(cx, args))),
        C::ScriptLoad => Task(|cx, args| Box::pin(scripting::load(cx, args))),
        C::ScriptExists => Task(|cx, args| Box::pin(scripting::exists(cx, args))),
        C::ScriptFlush => Task(|cx, args| Box::pin(scripting::flush(cx, args))),
        C::Multi => Immediate(|cx, _| transaction::multi(cx.settings)),
        C::Exec => Task(|cx, _| Box::pin(transaction::exec(cx))),
        C::Discard => Immediate(|cx, _| transaction::discard(cx.settings)),
        C::Watch => Task(|cx, args| Box::pin(transaction::watch(cx, args))),
        C::Unwatch => Immediate(|cx, _| Ok(transaction::unwatch(cx.settings))),
    }
}
