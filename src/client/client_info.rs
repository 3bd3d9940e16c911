//! Formats one line of `CLIENT LIST`, with the same fields in the same order as Redis 7.2.

use std::io::Write;

use gyre_cluster::pubsub::ByKind;
use gyre_cluster::time::MonoMicros;
use gyre_protocol::Resp;

use crate::client::registry::{BufferSizes, ClientEntry};
use crate::client::settings::SessionSettings;

/// Returns the line that describes the connection `entry`. `command` is the name of its most recent command.
pub fn render(entry: &ClientEntry, settings: &SessionSettings, command: &str, now: MonoMicros) -> Vec<u8> {
    let mut line = Vec::new();
    write(&mut line, entry, settings, command, now);
    line
}

/// Appends the line that describes the connection `entry` to `out`, without a line break. A field is 0 if it
/// describes a Redis internal that has no counterpart in Gyre.
pub fn write(
    out: &mut Vec<u8>,
    entry: &ClientEntry,
    settings: &SessionSettings,
    command: &str,
    now: MonoMicros,
) {
    let age = now.since(entry.connected_at).as_secs();
    let idle = now.since(entry.last_active()).as_secs();
    let ClientEntry { id, address, local_address, file_descriptor, .. } = entry;
    let resp = match settings.resp {
        Resp::Two => 2,
        Resp::Three => 3,
    };
    let redirect_id = redirect_id(settings);
    let ByKind { channels, patterns, shard_channels } = settings.subscriptions;
    let multi = settings.multi.map_or("-1".into(), |multi| multi.command_count.to_string());
    let BufferSizes { input_bytes, input_free_bytes, output_capacity_bytes, unsent_bytes, total_bytes } =
        *entry.buffer_sizes.lock();
    let queued_bytes = settings.multi.map_or(0, |multi| multi.bytes);
    let events = if unsent_bytes > 0 { "rw" } else { "r" };
    // Writing to a vector cannot fail, so the writes are chained and their result is ignored.
    let _infallible = write!(out, "id={id} addr={address} laddr={local_address} fd={file_descriptor} name=")
        .and_then(|()| out.write_all(&settings.name))
        .and_then(|()| {
            write!(out, " age={age} idle={idle} flags={} db={}", flags(settings, entry), settings.db)
        })
        .and_then(|()| write!(out, " sub={channels} psub={patterns} ssub={shard_channels} multi={multi}"))
        .and_then(|()| write!(out, " qbuf={input_bytes} qbuf-free={input_free_bytes} argv-mem=0"))
        .and_then(|()| write!(out, " multi-mem={queued_bytes} rbs={output_capacity_bytes} rbp=0 obl=0 oll=0"))
        .and_then(|()| {
            write!(out, " omem={unsent_bytes} tot-mem={} events={events}", total_bytes + queued_bytes)
        })
        .and_then(|()| write!(out, " cmd={command} user="))
        .and_then(|()| out.write_all(&settings.user.name))
        .and_then(|()| write!(out, " redir={redirect_id} resp={resp} lib-name="))
        .and_then(|()| out.write_all(&settings.library_name))
        .and_then(|()| out.write_all(b" lib-ver="))
        .and_then(|()| out.write_all(&settings.library_version));
}

/// The value of the `flags` field, which has one letter for each state that the connection is in: `O`
/// (monitor), `P` (subscriber), `x` (in `MULTI`), `b` (blocked), `r` (read-only), `U` (Unix socket), `e` (no-evict), `T`
/// (no-touch), `t` (tracking), `B` (tracking in broadcast mode) and `R` (the client to which invalidations
/// are redirected has disconnected). The value is `N` if no other letter applies.
fn flags(settings: &SessionSettings, entry: &ClientEntry) -> String {
    let letters = [
        (settings.monitor_id.is_some(), 'O'),
        (settings.is_subscriber(), 'P'),
        (settings.multi.is_some(), 'x'),
        (entry.is_blocked(), 'b'),
        (settings.levels_before_readonly.is_some(), 'r'),
        (entry.is_on_unix_socket(), 'U'),
        (settings.no_evict, 'e'),
        (settings.no_touch, 'T'),
        (settings.tracking.is_some(), 't'),
        (settings.tracking.as_ref().is_some_and(|client_tracking| !client_tracking.prefixes.is_empty()), 'B'),
        (
            settings.tracking.as_ref().is_some_and(|client_tracking| {
                client_tracking.redirect.is_some_and(|target| target.is_broken)
            }),
            'R',
        ),
    ];
    let set_letters: String =
        letters.iter().filter(|(is_set, _)| *is_set).map(|(_, letter)| letter).collect();
    if set_letters.is_empty() { "N".into() } else { set_letters }
}

/// `CLIENT GETREDIR`: the ID of the redirect target, 0 if there is none, or -1 if tracking is off.
pub fn redirect_id(settings: &SessionSettings) -> i64 {
    let Some(tracking) = &settings.tracking else { return -1 };
    tracking.redirect.map_or(0, |redirect| i64::try_from(redirect.client).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::commands::fixtures::{connect, settings};
    use crate::client::registry::ClientRegistry;

    #[test]
    fn a_client_list_line_has_the_same_fields_as_in_redis_7_2() {
        let clients = ClientRegistry::default();
        let mut client_settings = settings();
        client_settings.library_name = b"redis-py".to_vec();
        client_settings.no_touch = true;
        client_settings.subscriptions = ByKind { channels: 1, patterns: 2, shard_channels: 3 };
        let entry = connect(&clients, client_settings.clone(), 5000);
        entry.mark_active(MonoMicros(4_500_000));
        let mut line = Vec::new();
        write(&mut line, &entry, &client_settings, "client|list", MonoMicros(6_000_000));
        assert_eq!(
            String::from_utf8(line).unwrap(),
            "id=7 addr=10.0.0.1:5000 laddr=10.0.0.2:6379 fd=8 name= age=5 idle=1 flags=PT db=0 sub=1 psub=2 ssub=3 \
             multi=-1 qbuf=0 qbuf-free=0 argv-mem=0 multi-mem=0 rbs=0 rbp=0 obl=0 oll=0 omem=0 tot-mem=0 events=r \
             cmd=client|list user=default redir=-1 resp=2 lib-name=redis-py lib-ver="
        );
    }
}
