//! `CLIENT TRACKING` and the related subcommands, which control client-side caching.

use std::sync::Arc;
use std::time::{Duration, Instant};

use gyre_cluster::control::ControlInput;
use gyre_commands::args::{is_keyword, printable};
use gyre_commands::{CommandError, CommandResult};
use gyre_protocol::{Args, OwnedArgs, Reply, parse_i64};

use crate::client::client_info::redirect_id;
use crate::client::commands::args::parse_switch;
use crate::client::registry::ClientRegistry;
use crate::client::settings::{ClientTracking, Redirect, SessionSettings, TrackingMode};
use crate::client::state::CommandContext;

const PREFIX_NEEDS_BCAST: CommandError =
    CommandError::text("ERR PREFIX option requires BCAST mode to be enabled");
const OPTIN_OR_OPTOUT_WITH_BCAST: CommandError =
    CommandError::text("ERR OPTIN and OPTOUT are not compatible with BCAST");
const CANNOT_SWITCH_BCAST: CommandError = CommandError::text(
    "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it with a \
     different mode.",
);
/// The maximum number of prefixes per client. It is limited because every changed key is compared with each
/// prefix.
const PREFIXES_MAX: usize = 1_024;
const TOO_MANY_PREFIXES: CommandError = CommandError::text("ERR A client can track at most 1024 prefixes");
/// The limit on the total length of a client's prefixes.
const PREFIX_BYTES_MAX: usize = 64 << 10;
const PREFIXES_TOO_LONG: CommandError =
    CommandError::text("ERR The prefixes of a client can be at most 64 KiB long in total");
const TOO_MANY_PREFIXES_ON_NODE: CommandError =
    CommandError::text("ERR The clients of this node track too many prefixes");
/// The text is copied from Redis, including the missing "to".
const NO_SUCH_REDIRECT_TARGET: CommandError =
    CommandError::text("ERR The client ID you want redirect to does not exist");
const MULTIPLE_REDIRECTS: CommandError =
    CommandError::text("ERR A client can only redirect to a single other client");
const BOTH_OPTIN_AND_OPTOUT: CommandError =
    CommandError::text("ERR You can't specify both OPTIN mode and OPTOUT mode");
const CANNOT_SWITCH_MODE: CommandError = CommandError::text(
    "ERR You can't switch OPTIN/OPTOUT mode before disabling tracking for this client, and then re-enabling it with a \
     different mode.",
);
const CACHING_NEEDS_OPTIN_OR_OPTOUT: CommandError = CommandError::text(
    "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
);
const CACHING_YES_NEEDS_OPTIN: CommandError =
    CommandError::text("ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.");
const CACHING_NO_NEEDS_OPTOUT: CommandError =
    CommandError::text("ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.");

/// How often `CLIENT TRACKING` checks whether this node is receiving reports of changed keys from its peers.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// `CLIENT TRACKING ON|OFF [REDIRECT client-id] [PREFIX prefix]… [BCAST] [OPTIN] [OPTOUT] [NOLOOP]`.
///
/// A client may cache what it reads only while the other nodes report changed keys to this node. So
/// `CLIENT TRACKING ON` delays its reply until those reports have started to arrive, or until
/// `tracking-staleness-ms` has passed. Normally the reports start to arrive before that timeout.
pub async fn tracking(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    let options = TrackingOptions::parse(args.from(2))?;
    let is_on = options.is_on;
    let previous = cx.with_immediate_context(|cx| cx.settings.tracking.clone()).flatten();
    let result = cx.with_immediate_context(|cx| {
        let result = options.apply(cx.settings, &cx.node.tracking_clients, &cx.shared.clients);
        cx.client.publish_settings(cx.settings);
        result.map(|()| cx.settings.tracking.as_ref().map(|tracking| tracking.prefixes.clone()))
    });
    let prefixes = result.transpose()?.flatten().unwrap_or_default();
    // Wake the control plane, which asks the peers to report changed keys if any client of this node now uses
    // tracking.
    cx.node().notify_control(ControlInput::Tick);
    let timeout = Duration::from_millis(cx.node().config.load().tracking_staleness_ms);
    let started_at = Instant::now();
    while is_on && !cx.shared().tracking_table.lock().is_up_to_date() && started_at.elapsed() < timeout {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    if let Some(connection) = cx.connection() {
        let session = &mut *connection.session.borrow_mut();
        if !cx.shared().tracking_table.lock().set_prefixes(cx.client_handle(), prefixes) {
            session.settings.tracking = previous;
            session.entry.publish_settings(&session.settings);
            return Err(TOO_MANY_PREFIXES_ON_NODE);
        }
        if let Some(tracking) = session.settings.tracking.as_mut().filter(|_| cx.transaction().is_some()) {
            // Tracking was enabled within an `EXEC`, so the reply of that `EXEC` is the first reply that the
            // client may cache. No other command of a connection starts while an `EXEC` runs, so the `EXEC`
            // has the most recent sequence number.
            tracking.last_cached_sequence = Some(session.pipeline.next_sequence().wrapping_sub(1));
        }
    }
    Ok(Reply::Ok)
}

/// The arguments of `CLIENT TRACKING`.
struct TrackingOptions {
    is_on: bool,
    mode: TrackingMode,
    no_loop: bool,
    is_broadcast: bool,
    prefixes: Vec<Vec<u8>>,
    /// The ID of the client that receives the invalidations instead of this one.
    redirect: Option<u64>,
}

impl TrackingOptions {
    fn parse<'a>(mut args: impl Iterator<Item = &'a [u8]>) -> Result<TrackingOptions, CommandError> {
        let mut options = TrackingOptions {
            is_on: parse_switch(args.next().unwrap_or_default(), "on", "off")?,
            mode: TrackingMode::All,
            no_loop: false,
            is_broadcast: false,
            prefixes: Vec::new(),
            redirect: None,
        };
        while let Some(arg) = args.next() {
            match () {
                () if is_keyword(arg, "OPTIN") => options.set_mode(TrackingMode::OptIn)?,
                () if is_keyword(arg, "OPTOUT") => options.set_mode(TrackingMode::OptOut)?,
                () if is_keyword(arg, "NOLOOP") => options.no_loop = true,
                () if is_keyword(arg, "REDIRECT") => {
                    let id = parse_i64(args.next().ok_or(CommandError::SYNTAX)?);
                    let id = id.ok_or(CommandError::NOT_AN_INTEGER)?;
                    if options
                        .redirect
                        .replace(u64::try_from(id).map_err(|_| NO_SUCH_REDIRECT_TARGET)?)
                        .is_some()
                    {
                        return Err(MULTIPLE_REDIRECTS);
                    }
                }
                () if is_keyword(arg, "BCAST") => options.is_broadcast = true,
                () if is_keyword(arg, "PREFIX") => {
                    options.prefixes.push(args.next().ok_or(CommandError::SYNTAX)?.to_vec());
                }
                () => return Err(CommandError::SYNTAX),
            }
        }
        Ok(options)
    }

    fn set_mode(&mut self, mode: TrackingMode) -> Result<(), CommandError> {
        let previous_mode = std::mem::replace(&mut self.mode, mode);
        if [TrackingMode::All, mode].contains(&previous_mode) { Ok(()) } else { Err(BOTH_OPTIN_AND_OPTOUT) }
    }

    /// Validates the new prefixes, and merges them with the prefixes in `previous_tracking`, the client's
    /// tracking state before this command. `BCAST` without a prefix adds the empty prefix, which matches
    /// every key. So a client is in broadcast mode if and only if it has at least one prefix.
    fn prefixes(&self, previous_tracking: Option<&ClientTracking>) -> Result<Vec<Vec<u8>>, CommandError> {
        let existing_prefixes = previous_tracking.map_or(&[][..], |tracking| &tracking.prefixes);
        match () {
            () if !self.is_on => return Ok(Vec::new()),
            () if !self.is_broadcast && !self.prefixes.is_empty() => return Err(PREFIX_NEEDS_BCAST),
            () if previous_tracking.is_some() && existing_prefixes.is_empty() == self.is_broadcast => {
                return Err(CANNOT_SWITCH_BCAST);
            }
            () if self.is_broadcast && self.mode != TrackingMode::All => {
                return Err(OPTIN_OR_OPTOUT_WITH_BCAST);
            }
            () if existing_prefixes.len() + self.prefixes.len() > PREFIXES_MAX => {
                return Err(TOO_MANY_PREFIXES);
            }
            () if existing_prefixes.iter().chain(&self.prefixes).map(Vec::len).sum::<usize>()
                > PREFIX_BYTES_MAX =>
            {
                return Err(PREFIXES_TOO_LONG);
            }
            () => {}
        }
        for (index, new_prefix) in self.prefixes.iter().enumerate() {
            let later_prefixes =
                self.prefixes.iter().skip(index + 1).map(|other_prefix| ("another provided", other_prefix));
            let mut other_prefixes = existing_prefixes
                .iter()
                .map(|other_prefix| ("an existing", other_prefix))
                .chain(later_prefixes);
            if let Some((description, other_prefix)) = other_prefixes.find(|(_, other_prefix)| {
                other_prefix.starts_with(new_prefix) || new_prefix.starts_with(other_prefix)
            }) {
                let (new_prefix, other_prefix) = (printable(new_prefix), printable(other_prefix));
                let rule = "Prefixes for a single client must not overlap.";
                let text = format!(
                    "ERR Prefix '{new_prefix}' overlaps with {description} prefix '{other_prefix}'. {rule}"
                );
                return Err(CommandError::Text(text.into()));
            }
        }
        let mut merged_prefixes = [existing_prefixes, &self.prefixes].concat();
        merged_prefixes.extend((self.is_broadcast && self.prefixes.is_empty()).then(Vec::new));
        merged_prefixes.sort();
        merged_prefixes.dedup();
        Ok(merged_prefixes)
    }

    /// Turns tracking on or off in `settings`. Every connection that has tracking on holds a clone of
    /// `trackers`, so the reference count of that `Arc` tells the node whether any client uses tracking.
    fn apply(
        self,
        settings: &mut SessionSettings,
        trackers: &Arc<()>,
        clients: &ClientRegistry,
    ) -> Result<(), CommandError> {
        let TrackingOptions { is_on, mode, no_loop, redirect, .. } = self;
        let find_target = |client| -> Result<Redirect, CommandError> {
            let handle =
                clients.get(client).and_then(|entry| entry.handle()).ok_or(NO_SUCH_REDIRECT_TARGET)?;
            Ok(Redirect { client, handle, is_broken: false })
        };
        let redirect = redirect.map(find_target).transpose()?;
        let prefixes = self.prefixes(settings.tracking.as_ref())?;
        let previous_mode = settings.tracking.as_ref().map_or(TrackingMode::All, |tracking| tracking.mode);
        if is_on && mode != previous_mode && ![mode, previous_mode].contains(&TrackingMode::All) {
            return Err(CANNOT_SWITCH_MODE);
        }
        settings.tracking = is_on.then(|| ClientTracking {
            mode,
            prefixes,
            no_loop,
            redirect,
            caching_override: None,
            last_cached_sequence: None,
            _tracker_ref: Arc::clone(trackers),
        });
        Ok(())
    }
}

/// `CLIENT CACHING YES|NO`.
pub fn caching(settings: &mut SessionSettings, args: Args<'_>) -> CommandResult {
    let tracking = settings
        .tracking
        .as_mut()
        .filter(|tracking| tracking.mode != TrackingMode::All)
        .ok_or(CACHING_NEEDS_OPTIN_OR_OPTOUT)?;
    let should_cache = parse_switch(args.arg(2), "yes", "no")?;
    match tracking.mode {
        TrackingMode::OptOut if should_cache => Err(CACHING_YES_NEEDS_OPTIN),
        TrackingMode::OptIn if !should_cache => Err(CACHING_NO_NEEDS_OPTOUT),
        _ => {
            tracking.caching_override = Some(should_cache);
            Ok(Reply::Ok)
        }
    }
}

/// `CLIENT TRACKINGINFO`.
pub fn info(settings: &SessionSettings) -> Reply {
    let flags = match &settings.tracking {
        None => vec!["off"],
        Some(tracking) => {
            let flags = [
                (true, "on"),
                (!tracking.prefixes.is_empty(), "bcast"),
                (tracking.mode == TrackingMode::OptIn, "optin"),
                (tracking.caching_override == Some(true), "caching-yes"),
                (tracking.mode == TrackingMode::OptOut, "optout"),
                (tracking.caching_override == Some(false), "caching-no"),
                (tracking.no_loop, "noloop"),
                (tracking.redirect.is_some_and(|redirect| redirect.is_broken), "broken_redirect"),
            ];
            flags.into_iter().filter(|(is_set, _)| *is_set).map(|(_, flag)| flag).collect()
        }
    };
    let prefixes = settings.tracking.iter().flat_map(|tracking| &tracking.prefixes);
    Reply::map([
        ("flags", Reply::Set(flags.into_iter().map(Reply::text).collect())),
        ("redirect", Reply::Integer(redirect_id(settings))),
        ("prefixes", Reply::Array(prefixes.cloned().map(Reply::Bulk).collect())),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::commands::fixtures::{args, error_text, settings};

    fn track(settings: &mut SessionSettings, line: &str) -> CommandResult {
        let options = TrackingOptions::parse(line.split_whitespace().map(str::as_bytes))?;
        options.apply(settings, &Arc::default(), &ClientRegistry::default()).map(|()| Reply::Ok)
    }

    fn flags(settings: &SessionSettings) -> Vec<Reply> {
        match info(settings) {
            Reply::Map(pairs) => match &pairs[0].1 {
                Reply::Set(flags) => flags.clone(),
                other => panic!("{other:?}"),
            },
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn invalid_tracking_options_are_rejected_as_in_redis() {
        let mut settings = settings();
        for (line, error) in [
            ("maybe", "ERR syntax error"),
            ("ON what", "ERR syntax error"),
            ("ON REDIRECT", "ERR syntax error"),
            ("ON REDIRECT x", "ERR value is not an integer or out of range"),
            ("ON REDIRECT 5", "ERR The client ID you want redirect to does not exist"),
            ("ON OPTIN OPTOUT", "ERR You can't specify both OPTIN mode and OPTOUT mode"),
            (
                "ON BCAST PREFIX a PREFIX ab",
                "ERR Prefix 'a' overlaps with another provided prefix 'ab'. Prefixes for a single client must not overlap.",
            ),
            ("ON PREFIX a", "ERR PREFIX option requires BCAST mode to be enabled"),
            ("ON BCAST OPTIN", "ERR OPTIN and OPTOUT are not compatible with BCAST"),
        ] {
            assert_eq!(error_text(track(&mut settings, line)), error);
        }
        assert_eq!((redirect_id(&settings), flags(&settings)), (-1, vec![Reply::text("off")]));
        assert_eq!(track(&mut settings, "on optin noloop"), Ok(Reply::Ok));
        assert!(
            error_text(track(&mut settings, "ON OPTOUT")).starts_with("ERR You can't switch OPTIN/OPTOUT")
        );
        assert_eq!(
            (redirect_id(&settings), flags(&settings)),
            (0, ["on", "optin", "noloop"].map(Reply::text).to_vec())
        );
        assert_eq!(track(&mut settings, "OFF"), Ok(Reply::Ok));
        assert!(settings.tracking.is_none());
    }

    #[test]
    fn the_total_length_of_prefixes_is_limited() {
        let (mut settings, line) =
            (settings(), |letter: &str| format!("ON BCAST PREFIX {}", letter.repeat(40_000)));
        assert_eq!(track(&mut settings, &line("a")), Ok(Reply::Ok));
        assert_eq!(track(&mut settings, &line("b")), Err(PREFIXES_TOO_LONG));
    }

    #[test]
    fn client_caching_applies_only_to_the_next_command_and_requires_the_matching_tracking_mode() {
        let mut settings = settings();
        let run_caching = |settings: &mut SessionSettings, arg| {
            caching(settings, args(&format!("CLIENT CACHING {arg}")).args())
        };
        assert_eq!(run_caching(&mut settings, "yes"), Err(CACHING_NEEDS_OPTIN_OR_OPTOUT));
        track(&mut settings, "ON OPTIN").unwrap();
        assert_eq!(run_caching(&mut settings, "no"), Err(CACHING_NO_NEEDS_OPTOUT));
        assert_eq!(run_caching(&mut settings, "YES"), Ok(Reply::Ok));
        let tracking = settings.tracking.as_mut().unwrap();
        assert_eq!([tracking.take_caching_decision(), tracking.take_caching_decision()], [true, false]);
        track(&mut settings, "OFF").unwrap();
        track(&mut settings, "ON OPTOUT").unwrap();
        assert_eq!(run_caching(&mut settings, "yes"), Err(CACHING_YES_NEEDS_OPTIN));
        assert_eq!(run_caching(&mut settings, "NO"), Ok(Reply::Ok));
        let tracking = settings.tracking.as_mut().unwrap();
        assert_eq!([tracking.take_caching_decision(), tracking.take_caching_decision()], [false, true]);
    }
}
