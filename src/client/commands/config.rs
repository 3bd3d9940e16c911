//! The `CONFIG` subcommands, which read and change settings.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use gyre_commands::error::text_error;
use gyre_commands::{CommandError, CommandResult, glob};
use gyre_protocol::{Args, Reply};
use gyre_storage::Hlc;

use crate::client::context::SyncCommandContext;
use crate::client::rpc;
use crate::client::state::CommandContext;
use crate::config::Config;
use crate::tls::{TlsCredentials, TlsState};

/// `CONFIG GET pattern …`: returns each parameter once, however many patterns it matches. If a pattern has no
/// wildcards, the reply spells the parameter's name as the request did, including its letter case.
pub fn get(config: &Config, args: Args<'_>) -> Reply {
    if let Err(error) = args.from(2).into_iter().try_for_each(glob::check_cost) {
        return error.into();
    }
    let mut parameters = BTreeMap::new();
    for pattern in args.from(2).into_iter().map(String::from_utf8_lossy) {
        let is_literal_name = !pattern.contains(['[', '*', '?']);
        for (name, value) in config.get(&pattern) {
            let display_name = if is_literal_name { Reply::text(&*pattern) } else { Reply::text(name) };
            parameters.entry(name).or_insert((display_name, Reply::text(value)));
        }
    }
    Reply::Map(parameters.into_values().collect())
}

/// `CONFIG SET parameter value …`. Changes of cluster-wide settings are stored in the topology, which is sent
/// to all reachable nodes before the reply.
pub async fn set(cx: &CommandContext, args: Args<'_>) -> CommandResult {
    let node = cx.node();
    let cluster_settings = |config: &Config| -> Vec<_> {
        let names = args.from(2).iter().step_by(2);
        names.filter_map(|name| config.cluster_setting(str::from_utf8(name).ok()?)).collect()
    };
    if !node.is_bootstrapped() && !cluster_settings(&node.config.load()).is_empty() {
        return Err(CommandError::text(
            "UNAVAILABLE a cluster-wide setting cannot be changed while the cluster is bootstrapping",
        ));
    }
    let changes = cluster_settings(&*set_locally(&node.config, &node.tls, args)?);
    if changes.is_empty() {
        return Ok(Reply::Ok);
    }
    node.install_topology(|current| {
        let (mut topology, now) = (current?.clone(), Hlc::from_millis(node.now().wall.0));
        changes.iter().for_each(|(name, value)| topology.settings.set(name, value, now));
        Some(topology)
    })
    .map_err(|error| text_error(format!("ERR the setting was changed only on this node: {error}")))?;
    rpc::send_topology_to_all_peers(cx.worker()).await;
    Ok(Reply::Ok)
}

/// Changes either all of the parameters in `args` on this node, or none. Returns the new configuration.
fn set_locally(
    config: &ArcSwap<Config>,
    tls: &TlsState,
    args: Args<'_>,
) -> Result<Arc<Config>, CommandError> {
    let argv: Vec<Cow<'_, str>> = args.from(2).into_iter().map(String::from_utf8_lossy).collect();
    let (pairs, []) = argv.as_chunks::<2>() else { return Err(CommandError::SYNTAX) };
    // A value with invalid UTF-8 is rejected below, because `from_utf8_lossy` has altered it. That function
    // returns `Cow::Borrowed` only for valid input.
    let is_utf8 = pairs.iter().all(|[_, value]| matches!(value, Cow::Borrowed(_)));
    let pairs: Vec<(&str, &str)> =
        pairs.iter().map(|[name, value]| (name.as_ref(), value.as_ref())).collect();
    // The loop repeats only if another worker has changed a setting concurrently.
    loop {
        let current_config = config.load_full();
        let new_config =
            current_config.with_parameters(&pairs).map_err(|error| text_error(error.reply_text()))?;
        if !is_utf8 {
            return Err(CommandError::text("ERR CONFIG SET values must be valid UTF-8"));
        }
        // Setting any TLS parameter reloads the certificate files, even if their paths are unchanged.
        let affects_tls = pairs.iter().any(|(name, _)| name.to_ascii_lowercase().starts_with("tls-"));
        let credentials = if affects_tls { Some(TlsCredentials::read(&new_config)) } else { None };
        let credentials = credentials
            .transpose()
            .map_err(|error| text_error(format!("ERR CONFIG SET failed - {error}")))?;
        let new_config = Arc::new(new_config);
        let previous_config = config.compare_and_swap(&current_config, Arc::clone(&new_config));
        if Arc::ptr_eq(&previous_config, &current_config) {
            crate::logging::set_level(config.load().log_level);
            if let Some(credentials) = credentials {
                tls.replace(credentials);
            }
            return Ok(new_config);
        }
    }
}

/// `CONFIG RESETSTAT`.
pub fn resetstat(cx: &SyncCommandContext<'_>) -> Reply {
    cx.shared.metrics.reset_baseline(&cx.node.control_status.load());
    Reply::Ok
}

/// `CONFIG REWRITE`.
pub fn rewrite(config: &Config) -> CommandResult {
    config.rewrite().map_err(|error| text_error(error.reply_text()))?;
    Ok(Reply::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::commands::fixtures::{args, error_text};

    fn set(config: &ArcSwap<Config>, tls: &TlsState, args: Args<'_>) -> CommandResult {
        set_locally(config, tls, args).map(|_| Reply::Ok)
    }

    #[test]
    fn a_parameter_that_matches_several_patterns_is_returned_once() {
        let reply = get(&Config::default(), args("CONFIG GET save SAVE databases sa?e").args());
        let expected = [("databases", "16"), ("save", "")];
        assert_eq!(
            reply,
            Reply::Map(
                expected.iter().map(|(name, value)| (Reply::text(*name), Reply::text(*value))).collect()
            )
        );
    }

    #[test]
    fn config_set_changes_all_parameters_or_none() {
        let config = ArcSwap::from_pointee(Config::default());
        assert_eq!(
            set(&config, &TlsState::default(), args("CONFIG SET maxclients 5 timeout 9").args()),
            Ok(Reply::Ok)
        );
        assert_eq!(config.load().maxclients, 5);
        assert!(
            set(&config, &TlsState::default(), args("CONFIG SET maxclients 6 timeout soon").args()).is_err()
        );
        assert_eq!(config.load().maxclients, 5);
    }

    #[test]
    fn config_set_rejects_invalid_arguments_as_redis_does() {
        let config = ArcSwap::from_pointee(Config::default());
        assert_eq!(
            error_text(set(&config, &TlsState::default(), args("CONFIG SET maxclients 5 timeout").args())),
            "ERR syntax error"
        );
        assert_eq!(
            error_text(set(
                &config,
                &TlsState::default(),
                args("CONFIG SET maxclients 5 MAXCLIENTS 6").args()
            )),
            "ERR CONFIG SET failed (possibly related to argument 'MAXCLIENTS') - duplicate parameter"
        );
        assert_eq!(
            error_text(set(&config, &TlsState::default(), args("CONFIG SET foo bar").args())),
            "ERR Unknown option or number of arguments for CONFIG SET - 'foo'"
        );
    }

    #[test]
    fn config_rewrite_fails_without_a_configuration_file() {
        assert_eq!(
            error_text(rewrite(&Config::default())),
            "ERR The server is running without a config file"
        );
    }
}
