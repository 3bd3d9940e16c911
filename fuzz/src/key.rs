//! A single key that fuzz targets modify and read as a node would.

use std::hint::black_box;

use gyre_cluster::modify::context::CausalContext;
use gyre_cluster::modify::{
    Modify, ModifyReply, apply, apply_in_context, draft, put_command, seen_in_context,
};
use gyre_storage::siblings::Dot;
use gyre_storage::{CHUNK_BYTES, Hlc, KeyRef, Kind, Place, Record, UnixMillis, Version, View};

pub const KEY: &[u8] = b"key";
pub const NOW: UnixMillis = UnixMillis(1_700_000_000_000);
const ACTOR: u64 = 7;
/// A few input bytes can legitimately create a string of gigabytes. Strings above this size are not
/// materialized.
const STRING_BYTES_MAX: usize = 1 << 16;

#[derive(Clone, Default)]
pub struct Key(pub Record);

impl Key {
    /// Applies `modify` as the key's primary. Returns `None` if it is rejected.
    pub fn modify(&mut self, modify: &Modify<'_>) -> Option<ModifyReply> {
        // A counter or sibling value is rewritten in full, however long these commands make it.
        let may_grow =
            matches!(modify, Modify::SetRange { .. } | Modify::SetBit { .. } | Modify::BitField { .. });
        let is_whole = || self.0.text(NOW).is_none() && (self.0.is_live(NOW) || self.0.has_siblings());
        if self.is_long() || may_grow && is_whole() {
            return None;
        }
        let event = seen_in_context(modify, &self.0).ok()?.hlc.0.checked_add(1)?;
        let change = if modify.has_context() {
            apply_in_context(modify, &self.0, NOW, Dot { event, actor: ACTOR }).ok()?
        } else {
            apply(modify, &self.0, NOW, ACTOR).ok()?
        };
        if let Some(row) = change.row {
            self.0.add(&row.row(KeyRef::new(0, KEY), Version { hlc: Hlc(event), node: 1 }));
        }
        Some(change.reply)
    }

    /// Runs a collection command.
    pub fn run(&mut self, name: &[u8], arguments: &[&[u8]]) -> Option<ModifyReply> {
        let mut commands = Vec::new();
        put_command(&mut commands, name, arguments.iter().copied());
        self.modify(&Modify::Run { commands: &commands })
    }

    /// Exercises the read paths of clients, replicas and tombstone GC.
    pub fn read(&self) {
        let record = &self.0;
        let newest = record.newest_version();
        Record::decode(record.encoded()).expect("other nodes take what this one sends");
        black_box((
            record.digest(),
            record.state_digest(record.base()),
            record.expiry(NOW),
            record.form(NOW),
        ));
        black_box((record.is_dead_at(newest.hlc), record.without_dead(newest.hlc), record.is_ghost()));
        if !self.is_long() {
            black_box((
                record.view(NOW).and_then(View::text),
                record.siblings(NOW),
                CausalContext::of(record),
            ));
            black_box(gyre_collections::dumped(&draft(record, NOW, ACTOR)).as_ref().map(gyre_rdb::dump));
        }
    }

    fn is_long(&self) -> bool {
        let far = Place::chunk(STRING_BYTES_MAX / CHUNK_BYTES)..Place::REWRITTEN;
        self.0.elements().is_some_and(|all| all.iter(Kind::Chunk, 0).any(|chunk| far.contains(&chunk.place)))
    }
}
