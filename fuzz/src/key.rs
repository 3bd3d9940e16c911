//! A single key that fuzz targets modify and read as a node would.

use std::hint::black_box;

use gyre_cluster::rmw::context::CausalContext;
use gyre_cluster::rmw::{
    Rmw, RmwReply, apply, apply_in_context, key_view, newest_version_in_context, put_command,
};
use gyre_storage::siblings::Dot;
use gyre_storage::{
    CHUNK_BYTES, ElementId, ElementKind, Hlc, KeyRef, Record, UnixMillis, ValueView, Version,
};

pub const KEY: &[u8] = b"key";
pub const NOW: UnixMillis = UnixMillis(1_700_000_000_000);
const ACTOR: u64 = 7;
/// A few bytes of fuzzer input can form a valid command, such as `SETRANGE`, that creates a huge string. If
/// the key holds a string above this size, the string is neither read in full nor modified further.
const STRING_BYTES_MAX: usize = 1 << 16;

/// The record of the key [`KEY`].
#[derive(Clone, Default)]
pub struct Key(pub Record);

impl Key {
    /// Applies `rmw` as the key's primary would. Returns `None` if `rmw` fails, or if it is skipped because
    /// it could use too much memory.
    pub fn apply_rmw(&mut self, rmw: &Rmw<'_>) -> Option<RmwReply> {
        // `SETRANGE`, `SETBIT` and `BITFIELD` can extend a string to a huge length. For a plain string, this
        // is cheap, because only the *chunks* (4 KiB pieces) that changed are written. But if the key holds a
        // counter or siblings, its value is rewritten in full. Skip the command in that case, because it
        // would allocate the whole string.
        let may_grow = matches!(rmw, Rmw::SetRange { .. } | Rmw::SetBit { .. } | Rmw::BitField { .. });
        let is_rewritten_in_full =
            || self.0.text(NOW).is_none() && (self.0.is_live(NOW) || self.0.has_siblings());
        if self.holds_oversized_string() || may_grow && is_rewritten_in_full() {
            return None;
        }
        // The new row's timestamp. For a sibling write, it is also the event number that identifies the write
        // in the dotted version vector.
        let timestamp = newest_version_in_context(rmw, &self.0).ok()?.hlc.0.checked_add(1)?;
        let effect = if rmw.has_causal_context() {
            apply_in_context(rmw, &self.0, NOW, Dot { timestamp, actor: ACTOR }).ok()?
        } else {
            apply(rmw, &self.0, NOW, ACTOR).ok()?
        };
        if let Some(row) = effect.row {
            self.0.add(&row.to_row(KeyRef::new(0, KEY), Version { hlc: Hlc(timestamp), node: 1 }));
        }
        Some(effect.reply)
    }

    /// Runs the collection command `name`, such as `HSET`, on the key.
    pub fn run_collection_command(&mut self, name: &[u8], args: &[&[u8]]) -> Option<RmwReply> {
        let mut commands = Vec::new();
        put_command(&mut commands, name, args.iter().copied());
        self.apply_rmw(&Rmw::Collection { commands: &commands })
    }

    /// Calls the methods that client commands, replication and tombstone GC use to read a record, to check
    /// that none of these methods panics.
    pub fn exercise_read_paths(&self) {
        let record = &self.0;
        let newest_version = record.newest_version();
        Record::decode(record.encoded()).expect("an encoded record must decode");
        black_box((
            record.digest(),
            record.state_digest(record.base()),
            record.expiry(NOW),
            record.encoding(NOW),
        ));
        black_box((
            record.is_dead_at(newest_version.hlc),
            record.apply_gc_watermark(newest_version.hlc),
            record.is_purge_marker(),
        ));
        if !self.holds_oversized_string() {
            black_box((
                record.view(NOW).and_then(ValueView::text),
                record.siblings(NOW),
                CausalContext::of(record),
            ));
            black_box(gyre_commands::to_payload(&key_view(record, NOW, ACTOR)));
        }
    }

    /// Whether the key holds a string that is longer than [`STRING_BYTES_MAX`]. A long string that was
    /// modified in place is stored in numbered chunks, so this function looks for a chunk beyond the limit.
    fn holds_oversized_string(&self) -> bool {
        self.0.elements().is_some_and(|elements| {
            let mut ids = elements.iter(ElementKind::Chunk, 0).map(|chunk| chunk.id);
            ids.any(|id| id != ElementId::REWRITTEN && id.chunk_index() >= STRING_BYTES_MAX / CHUNK_BYTES)
        })
    }
}
