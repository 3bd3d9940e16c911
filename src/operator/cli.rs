//! The command line: `gyre server`, `dev`, `status`, `ring`, `topology`, `decommission`, `remove`, `hints`,
//! `hot`, `repair`, `compact`, `top`, `import`, `export`, `backup`, `restore`, `manual`, `version`.

mod transfer;

use gyre_rdb::Dialect;
use std::error::Error;
use std::ffi::OsString;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};

use self::transfer::{
    backup_command, export_command, import_command, restore_command, run_backup, run_import, run_restore,
};
use crate::config::load::{SECRET_FILE_OPTIONS, read_secret};
use crate::config::redis_conf::ALTERNATIVES;
use crate::config::table::SETTINGS;
use crate::config::{Config, ConfigError};
use crate::operator::status::CliError;
use crate::operator::status::repair::RepairScope;
use crate::operator::{dev, import, manual, status};

/// Maximum number of nodes for `gyre dev`.
const DEV_NODES_MAX: u16 = 64;
const NEW_CLUSTER_FLAG: &str = "new-cluster";
const NODE_HELP: &str = "The node's ID, a unique prefix of the ID, or its address";
/// The environment variable for the password, as in redis-cli.
const PASSWORD_VARIABLE: &str = "REDISCLI_AUTH";

/// Runs a node until it stops. The second argument is the value of `--new-cluster`.
type Serve = fn(Config, bool) -> Result<(), String>;

/// Runs the program with this process's arguments and environment. `serve` runs a node until it exits; its
/// second argument tells whether `--new-cluster` was given. With that flag, the node forms a new cluster and
/// keeps the keys in its data directory.
pub fn run(serve: Serve) -> ExitCode {
    match run_subcommand(&command().get_matches(), serve) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("gyre: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run_subcommand(matches: &ArgMatches, serve: Serve) -> Result<(), Box<dyn Error>> {
    let (name, matches) = matches.subcommand().expect("clap requires a subcommand");
    let (client, as_json) = (|| node_client(matches), || matches.get_flag("json"));
    let text = |name| matches.get_one::<String>(name).map_or("", String::as_str);
    let path = |name| matches.get_one::<PathBuf>(name).cloned().unwrap_or_default();
    match name {
        "server" => serve(config(matches, std::env::vars_os())?, matches.get_flag(NEW_CLUSTER_FLAG))?,
        "dev" => dev::run(&dev_options(matches))?,
        "status" if matches.get_flag("can-stop") => status::can_stop(&client())?,
        "status" => status::status(&client(), as_json())?,
        "ring" => status::ring(&client(), as_json())?,
        "repair" => run_repair(matches)?,
        "compact" => status::compact::run(&client(), matches.get_flag("all"), as_json())?,
        "topology" => run_topology(matches)?,
        "decommission" if matches.contains_id("datacenter") => {
            change_topology(matches, &["LEAVE-DATACENTER", text("datacenter")])?;
        }
        "remove" if matches.contains_id("datacenter") => {
            change_topology(matches, &["LEAVE-DATACENTER", text("datacenter"), "DEAD"])?;
        }
        "decommission" => change_topology(matches, &["LEAVE"])?,
        "remove" => change_topology(matches, &["LEAVE", text("node"), "DEAD"])?,
        "hints" => status::hints(&client(), as_json())?,
        "hot" => status::hot::hot(&client(), as_json())?,
        "top" => status::top::top(&client(), as_json())?,
        "import" => run_import(matches)?,
        import::SUPERVISOR_COMMAND => import::supervise()?,
        "export" => import::export(
            &client(),
            &path("file"),
            if matches.get_flag("valkey") { Dialect::Valkey } else { Dialect::Redis },
        )?,
        "backup" => run_backup(matches)?,
        "restore" => run_restore(matches)?,
        "manual" => manual::write(&command(), &path("directory"))?,
        _ => println!("gyre {}", env!("CARGO_PKG_VERSION")),
    }
    Ok(())
}

/// Loads the configuration from the flags, the environment `variables`, and the config file that `--config`
/// or `GYRE_CONFIG` names.
fn config(
    matches: &ArgMatches,
    variables: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Config, ConfigError> {
    let redis_names = ALTERNATIVES.iter().map(|(name, _)| *name);
    let names = SETTINGS
        .iter()
        .map(|setting| setting.name)
        .chain(["config"])
        .chain(SECRET_FILE_OPTIONS)
        .chain(redis_names);
    let flags = names.filter_map(|name| {
        let values: Vec<&str> = matches.get_many::<String>(name)?.map(String::as_str).collect();
        Some((name.to_string(), values.join(",")))
    });
    // An environment variable may contain invalid UTF-8. Convert it lossily instead of failing here, so that
    // a value that cannot be parsed gets the usual error, which names the setting.
    let text = |text: OsString| text.to_string_lossy().into_owned();
    Config::load(flags, variables.into_iter().map(|(name, value)| (text(name), text(value))))
}

fn dev_options(matches: &ArgMatches) -> dev::DevOptions {
    dev::DevOptions {
        node_count: matches.get_one("nodes").copied().unwrap_or(3),
        datacenter_count: matches.get_one("datacenters").copied().unwrap_or(1),
        wan_delay_ms: matches.get_one::<u8>("wan-delay").copied().unwrap_or(0).into(),
        first_port: matches.get_one("port").copied().unwrap_or(6379),
        dir: matches.get_one("dir").cloned().unwrap_or_else(|| PathBuf::from(".gyre/dev")),
        requires_tls: matches.get_flag("tls"),
        server_flags: matches.get_many("flags").into_iter().flatten().cloned().collect(),
    }
}

/// A client for the node that `--host` and `--port` specify.
fn node_client(matches: &ArgMatches) -> status::NodeClient {
    let password = matches.get_one::<String>("password").or(matches.get_one("password-file")).cloned();
    status::NodeClient {
        host: matches.get_one("host").cloned().unwrap_or_else(|| "127.0.0.1".into()),
        port: matches.get_one("port").copied().unwrap_or(6379),
        user: matches.get_one("user").cloned(),
        password: password.or_else(|| std::env::var(PASSWORD_VARIABLE).ok()),
        tls: matches.get_flag("tls").then(|| status::ClientTlsOptions {
            cacert: matches.get_one("cacert").cloned(),
            cert: matches.get_one("cert").cloned(),
            key: matches.get_one("key").cloned(),
            is_insecure: matches.get_flag("insecure"),
        }),
    }
}

/// The top-level clap command.
fn command() -> Command {
    Command::new("gyre")
        .version(env!("CARGO_PKG_VERSION"))
        .about("A leaderless, highly available, persistent key-value cluster that speaks the Redis protocol")
        .subcommand_required(true)
        .arg_required_else_help(true)
        .subcommand(server_command())
        .subcommand(dev_command())
        .subcommand(status_command())
        .subcommand(query_command("ring", "Show the replicas of each slot range"))
        .subcommand(topology_command())
        .subcommand(transition_command(
            "decommission",
            "Transfer a node's data to the other nodes, then remove the node from the cluster permanently").arg(option("datacenter", "NAME").help("Decommission all nodes of this datacenter instead")))
        .subcommand(
            transition_command(
                "remove",
                "Remove a dead node and re-replicate its data from the remaining replicas",
            )
            .arg(Arg::new("node").value_name("NODE").required_unless_present("datacenter").help(NODE_HELP)).arg(option("datacenter", "NAME").conflicts_with("node").help("Declare this datacenter lost, and remove all of its nodes")),
        )
        .subcommand(query_command(
            "hints",
            "Show the hints (markers for missed writes) that a node holds for other nodes",
        ))
        .subcommand(query_command("hot", "Show the most frequently accessed keys in the cluster"))
        .subcommand(query_command("top", "Show a live view of nodes, commands, hot keys and slow commands (as JSON, once, if the output is not a terminal)"))
        .subcommand(repair_command())
        .subcommand(
            query_command("compact", "Compact a node's store now, which frees the disk space of deleted data")
                .arg(flag("all").help("Compact all live nodes, one after the other")),
        )
        .subcommand(import_command())
        .subcommand(Command::new(import::SUPERVISOR_COMMAND).hide(true))
        .subcommand(export_command())
        .subcommand(backup_command())
        .subcommand(restore_command())
        .subcommand(
            Command::new("manual")
                .about("Generate man pages, and shell completions for bash, fish and zsh")
                .arg(directory_argument("Installation directory, such as /usr/local/share")),
        )
        .subcommand(Command::new("version").about("Show the version"))
}

fn server_command() -> Command {
    let file = option("config", "FILE")
        .help("A redis.conf, or a TOML file whose keys are the flag names without -- [env: GYRE_CONFIG]");
    let defaults = Config::default();
    let settings = SETTINGS.iter().map(|setting| {
        let default = match (setting.default_rule(), (setting.read)(&defaults)) {
            (Some(rule), _) => format!(" [default: {rule}]"),
            (None, text) if text.is_empty() => String::new(),
            (None, text) => format!(" [default: {}]", format_size(&text)),
        };
        let action = if setting.name == "seeds" { ArgAction::Append } else { ArgAction::Set };
        let values = match setting.value_name {
            "LEVEL" | "FORMAT" => format!(" [values: {}]", setting.expected),
            _ => String::new(),
        };
        option(setting.name, setting.value_name)
            .help(format!("{}{values}{default}", setting.help))
            .allow_negative_numbers(true)
            .action(action)
    });
    Command::new("server")
        .about("Run one node")
        .arg(file)
        .arg(flag(NEW_CLUSTER_FLAG).help(
            "Form a new cluster from the data in --dir, which is a copy of a node's data directory, for \
             example to test a backup",
        ))
        .args(settings)
.args(SECRET_FILE_OPTIONS.map(|name| option(name, "FILE").help("File that holds this secret")))
.args(ALTERNATIVES.iter().map(|(name, _)| option(name, "VALUE").num_args(1..).action(ArgAction::Append).hide(true)))
        .after_help(
            "Every setting can also be given as an environment variable (GYRE_MAX_CLOCK_SKEW for --max-clock-skew) or in the TOML file. \
             Flags override the environment, which overrides the file.\n\nA single node works like redis-server. To run a cluster, start \
             every node with the same --seeds, and with the same --cluster-secret if the nodes are on different machines.",
        )
}

/// If `text` is a number of bytes that is a whole number of gigabytes or megabytes, rewrites it with the
/// suffix `gb` or `mb`. Returns any other text unchanged.
fn format_size(text: &str) -> String {
    let in_unit =
        |unit: u64| text.parse::<u64>().ok().filter(|n| *n >= unit && n % unit == 0).map(|n| n / unit);
    match (in_unit(1 << 30), in_unit(1 << 20)) {
        (Some(size), _) => format!("{size}gb"),
        (None, Some(size)) => format!("{size}mb"),
        (None, None) => text.to_string(),
    }
}

fn dev_command() -> Command {
    Command::new("dev")
        .about("Run a local cluster for development and testing")
        .arg(
            option("nodes", "N")
                .default_value("3")
                .value_parser(number_in(1..=DEV_NODES_MAX))
                .help("Number of nodes in each datacenter"),
        )
        .arg(
            option("datacenters", "N")
                .default_value("1")
                .value_parser(number_in(1..=3))
                .help("Number of datacenters"),
        )
        .arg(
            option("wan-delay", "DELAY")
                .value_parser(|text: &str| {
                    text.trim_end_matches("ms")
                        .parse::<u8>()
                        .ok()
                        .filter(|ms| *ms <= 250)
                        .ok_or("expected 0ms to 250ms")
                })
                .help("One-way delay between datacenters, such as 40ms"),
        )
        .arg(option("port", "PORT").default_value("6379").value_parser(number_in(1..=u16::MAX)).help(
            "Client port of the first node; each further node uses the next port. A node's \
             peer port is its client port + 10000",
        ))
        .arg(
            option("dir", "DIR")
                .default_value(".gyre/dev")
                .value_parser(value_parser!(PathBuf))
                .help("Directory for data and logs, which are kept between runs"),
        )
        .arg(flag("tls").help(
            "Require TLS for clients and between nodes, with a test CA and certificate generated in --dir",
        ))
        .arg(
            Arg::new("flags")
                .value_name("SERVER FLAGS")
                .last(true)
                .num_args(0..)
                .help("Arguments after -- are passed to `gyre server` on every node"),
        )
}

fn status_command() -> Command {
    query_command("status", "Show the cluster's health, and each node's state, address and share of the ring")
        .arg(flag("can-stop").help(
            "Check whether it is safe to stop a node: exit with status 0 only if every key would remain \
             readable and writable after any one node is stopped, and hinted handoff has completed",
        ))
}

fn repair_command() -> Command {
    let slot = option("slot", "N")
        .value_parser(number_in(0..=gyre_storage::SLOTS - 1))
        .conflicts_with("all")
        .help("Repair only this slot, on all of its replicas");
    let all = flag("all").help("Repair all slots on all nodes");
    query_command("repair", "Run anti-entropy repair between a node and its peers now")
        .arg(slot)
        .arg(all)
        .arg(flag("full").help("Read and compare all data, not only what was written since the last repair"))
        .args_conflicts_with_subcommands(true)
        .subcommand(query_command("status", "Show the progress and statistics of anti-entropy repair"))
}

/// The argument `--name`, which takes no value.
fn flag(name: &'static str) -> Arg {
    Arg::new(name).long(name).action(ArgAction::SetTrue)
}

/// The argument `--name VALUE`.
fn option(name: &'static str, value_name: &'static str) -> Arg {
    Arg::new(name).long(name).value_name(value_name)
}

fn directory_argument(help: &'static str) -> Arg {
    Arg::new("directory").value_name("DIR").required(true).value_parser(value_parser!(PathBuf)).help(help)
}

fn run_repair(matches: &ArgMatches) -> Result<(), CliError> {
    if let Some(("status", matches)) = matches.subcommand() {
        return status::repair::status(&node_client(matches), matches.get_flag("json"));
    }
    let scope = match matches.get_one("slot") {
        Some(&slot) => RepairScope::Slot(slot),
        None if matches.get_flag("all") => RepairScope::All,
        None => RepairScope::Node,
    };
    status::repair::run(&node_client(matches), scope, matches.get_flag("full"), matches.get_flag("json"))
}

fn topology_command() -> Command {
    let set = transition_command(
        "set",
        "Change the cluster's replication factor, or a node's rack or share of the data",
    )
    .arg(Arg::new("parts").value_name("[NODE] NAME=VALUE").num_args(1..=3).required(true).help(
        "Either replication-factor=N (rf=N for short), optionally with datacenter=NAME, or \
         a node's ID or address followed by vnodes=N (its \
         number of virtual nodes), rack=NAME or both",
    ));
    transition_command("topology", "Show or control ring transitions (rebalancing)")
        .args_conflicts_with_subcommands(true)
        .subcommand(transition_command("cancel", "Cancel pending ring transitions and keep the old ring"))
        .subcommand(set)
        .subcommand(
            transition_command(
                "recover",
                "Forcibly remove permanently lost nodes when the surviving nodes are no longer a majority of \
                 the nodes on the ring. Data that was stored only on the removed nodes is lost. Do not restart \
                 those nodes with their old data",
            )
            .arg(
                option("without", "NODE")
                    .num_args(1..)
                    .required(true)
                    .help("The lost nodes, each given by its ID, a unique prefix of the ID, or its address"),
            ),
        )
}

fn run_topology(matches: &ArgMatches) -> Result<(), CliError> {
    match matches.subcommand() {
        Some(("cancel", matches)) => status::topology::cancel(&node_client(matches), output_options(matches)),
        Some(("recover", matches)) => {
            let lost_nodes = matches.get_many::<String>("without").into_iter().flatten().map(String::as_str);
            change_topology(matches, &["RECOVER"].into_iter().chain(lost_nodes).collect::<Vec<_>>())?;
            eprintln!("Data that only the removed nodes stored is lost. Do not restart those nodes.");
            Ok(())
        }
        Some(("set", matches)) => {
            let parts: Vec<&str> =
                matches.get_many::<String>("parts").into_iter().flatten().map(String::as_str).collect();
            change_topology(matches, &topology_set_arguments(&parts).ok_or(CliError::TopologySetUsage)?)
        }
        _ => status::topology::show(&node_client(matches), output_options(matches)),
    }
}

/// Translates the arguments of `gyre topology set` to those of `GYRE TOPOLOGY`; `None` if they are malformed.
fn topology_set_arguments<'a>(parts: &[&'a str]) -> Option<Vec<&'a str>> {
    let (&first, settings) = parts.split_first()?;
    if let Some((name, factor)) = first.split_once('=') {
        let datacenter = match settings {
            [] => None,
            [setting] => Some(setting.strip_prefix("datacenter=")?),
            _ => return None,
        };
        return matches!(name, "rf" | "replication-factor")
            .then(|| ["FACTOR", factor].into_iter().chain(datacenter).collect());
    }
    let mut args = vec!["SET", first];
    for setting in settings {
        let (name, value) = setting.split_once('=').filter(|(name, _)| matches!(*name, "vnodes" | "rack"))?;
        args.extend([name, value]);
    }
    (!settings.is_empty()).then_some(args)
}

/// A parser for a flag whose value is a number in `range`.
fn number_in(range: RangeInclusive<u16>) -> impl Fn(&str) -> Result<u16, String> + Clone {
    move |text| {
        let number = text.parse().ok().filter(|number| range.contains(number));
        number.ok_or_else(|| format!("must be a number from {} to {}", range.start(), range.end()))
    }
}

fn change_topology(matches: &ArgMatches, args: &[&str]) -> Result<(), CliError> {
    status::topology::request_change(&node_client(matches), args, output_options(matches))
}

fn output_options(matches: &ArgMatches) -> status::topology::OutputOptions {
    status::topology::OutputOptions {
        as_json: matches.get_flag("json"),
        should_wait: matches.get_flag("wait"),
    }
}

/// A subcommand that starts or shows a ring transition.
fn transition_command(name: &'static str, about: &'static str) -> Command {
    query_command(name, about).arg(flag("wait").help(
        "Wait until rebalancing has completed, and fail if it is canceled or blocked. When run in a terminal, commands that \
         change the ring wait even without this flag",
    ))
}

/// A subcommand that connects to a node, and can print its result as JSON.
fn query_command(name: &'static str, about: &'static str) -> Command {
    client_command(name, about).arg(flag("json").help("Print JSON"))
}

/// Parses a host name or an IP address, which may be in brackets. Rejects a URL or a port, which would otherwise
/// fail as an unknown host name.
fn host_without_port(text: &str) -> Result<String, &'static str> {
    let host = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    // An IPv6 address has several colons.
    if host.matches(':').count() == 1 || host.contains(['[', '/']) {
        return Err("give only the host name or the IP address, and the port with --port");
    }
    Ok(host.into())
}

/// A subcommand that connects to a node.
fn client_command(name: &'static str, about: &'static str) -> Command {
    Command::new(name)
        .about(about)
        .disable_help_flag(false)
        .arg(
            option("host", "HOST")
                .default_value("127.0.0.1")
                .value_parser(host_without_port)
                .help("Host of the node to connect to"),
        )
        .arg(
            option("port", "PORT")
                .short('p')
                .default_value("6379")
                .value_parser(number_in(1..=u16::MAX))
                .help("Client port of that node"),
        )
        .arg(option("user", "NAME").help("ACL user to authenticate as; if omitted, the user named `default`"))
        .arg(option("password", "PASSWORD").help(format!(
            "Password; prefer the {PASSWORD_VARIABLE} environment variable, because other users of this \
             machine can see the command line"
        )))
        .arg(
            option("password-file", "FILE")
                .value_parser(|path: &str| read_secret(path.as_ref()))
                .help("File that holds the password"),
        )
        .args(tls_arguments())
}

/// The TLS flags, named as in redis-cli.
fn tls_arguments() -> [Arg; 5] {
    let file = |name: &'static str, help: &'static str| {
        option(name, "FILE").value_parser(value_parser!(PathBuf)).requires("tls").help(help)
    };
    [
        flag("tls").help("Connect with TLS"),
        file("cacert", "Trusted CA certificates (PEM); defaults to the system's CA certificates"),
        file("cert", "Client certificate (PEM)").requires("key"),
        file("key", "Private key of the client certificate (PEM)").requires("cert"),
        flag("insecure").requires("tls").help("Do not verify the node's certificate"),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_server_arguments(arguments: &[&str]) -> Result<Config, String> {
        let command_line = ["gyre", "server"].iter().chain(arguments);
        let matches = command().try_get_matches_from(command_line).map_err(|error| error.to_string())?;
        let Some(("server", matches)) = matches.subcommand() else { panic!("not the server command") };
        config(matches, []).map_err(|error| error.to_string())
    }

    #[test]
    fn the_command_line_definition_passes_the_consistency_checks_of_clap() {
        command().debug_assert();
    }

    #[test]
    fn server_flags_are_parsed_into_the_configuration() {
        let config = parse_server_arguments(&[
            "--port",
            "7000",
            "--seeds",
            "a:1,b:2",
            "--seeds",
            "c:3",
            "--slowlog-log-slower-than",
            "-1",
        ])
        .unwrap();
        assert_eq!((config.port, config.peer_port, config.seeds.len()), (7000, 17000, 3));
        assert_eq!(config.slowlog_log_slower_than_micros, -1);
    }

    #[test]
    fn topology_set_takes_either_a_replication_factor_or_a_node_and_its_settings() {
        assert_eq!(topology_set_arguments(&["replication-factor=2"]), Some(vec!["FACTOR", "2"]));
        assert_eq!(topology_set_arguments(&["a:1", "vnodes=3"]), Some(vec!["SET", "a:1", "vnodes", "3"]));
        for parts in [&["vnodes=3"][..], &["a:1"], &["a:1", "rf=2"], &["rf=2", "rack=a"], &["a:1", "b:2"]] {
            assert_eq!(topology_set_arguments(parts), None, "{parts:?}");
        }
    }

    #[test]
    fn errors_name_the_unknown_flag_or_bad_value() {
        assert!(parse_server_arguments(&["--prot", "1"]).unwrap_err().contains("--prot"));
        let error = parse_server_arguments(&["--port", "many"]).unwrap_err();
        assert!(error.contains("--port on the command line: 'many'"), "{error}");
    }

    #[test]
    fn the_help_shows_every_setting_with_its_default() {
        let help = server_command().render_long_help().to_string();
        for setting in SETTINGS {
            assert!(help.contains(&format!("--{} ", setting.name)), "{}", setting.name);
        }
        assert!(help.contains("[default: 256mb]") && help.contains("[default: number of cores minus 1]"));
    }

    #[test]
    fn gyre_dev_treats_the_arguments_after_a_double_dash_as_server_flags() {
        let command_line = ["gyre", "dev", "--nodes", "5", "--", "--log-level", "debug"];
        let matches = command().try_get_matches_from(command_line).unwrap();
        let options = dev_options(matches.subcommand_matches("dev").unwrap());
        assert_eq!((options.node_count, options.first_port), (5, 6379));
        assert_eq!(options.server_flags, ["--log-level", "debug"]);
        assert!(command().try_get_matches_from(["gyre", "dev", "--nodes", "0"]).is_err());
    }
}
