//! Cluster-wide key scans. A scan walks the ring in *pages*. A page is a batch of keys from a range of
//! consecutive slots that have the same replicas, and is fetched with one request to each replica that is
//! contacted.
//!
//! Each replica lists only its *live* keys, those that are neither deleted nor expired, so no tombstones are
//! sent. If the replicas disagree about a key, one of them may have missed a deletion or a write. The scan
//! returns such keys as *unresolved*. The caller then checks them with normal reads, which also repair the
//! stale replicas.

use std::collections::BTreeMap;

use gyre_storage::{KeyRef, KeysPage, LiveKey, SLOTS, Slot};

use super::Coordinator;
use super::context::Context;
use super::operation::{Action, AnyOperation, Operation, Origin, Response, ResponseBody};
use super::replicas::Replicas;
use super::rmw_buf::NO_KEY;
use super::shell::{CompletionTag, Shell, Tag};
use crate::level::{Consistency, Level, Quorum};
use crate::message::{Message, ScanRange};
use crate::outcome::Outcome;
use crate::ring::{OwnerMasks, Ring, bit};
use crate::time::Now;

/// The exclusive upper bound of position prefixes. A *position prefix* is the first 32 bits of a key's ring
/// position, and serves as the cursor of a scan.
pub const PREFIX_END: u64 = 1 << 32;
/// A position prefix consists of the slot number followed by this many bits of the key's hash.
const SLOT_SHIFT: u32 = 18;
/// A scan returns after this many pages, however few keys it has found.
const PAGES_MAX: usize = 64;
/// The approximate limit on the total size of the key names that a replica sends for one page.
pub(crate) const PAGE_BYTES_MAX: u32 = 4 << 20;

impl Coordinator {
    /// Scans the keys of database `db` whose position prefixes lie in `cursor..end`, at the consistency level
    /// `level`. Requests one page after another until it has about `keys_max` keys, the range ends, or it has
    /// reached the limit on pages. Contacts only replicas, because fallbacks have few of the keys. On
    /// success, the outcome is [`Outcome::Scanned`].
    #[expect(clippy::too_many_arguments, reason = "the shell, time and tag precede the command's arguments")]
    pub fn scan(
        &mut self,
        shell: &mut dyn Shell,
        now: Now,
        tag: Tag,
        db: u8,
        cursor: u64,
        end: u64,
        keys_max: usize,
        level: impl Into<Level>,
    ) {
        let (level, end) = (level.into().consistency, end.min(PREFIX_END));
        let scan = Box::new(ScanOp {
            keys_max: keys_max.max(1),
            keys: Vec::new(),
            unresolved: Vec::new(),
            level,
            cursor,
            end,
            round: 0,
            pages_done: 0,
            is_truncated: false,
            replicas: Replicas::of(&[], OwnerMasks { old: 0, new: 0 }),
            quorum: Quorum::of(0, 0),
            range: ScanRange { db, from: cursor, end, keys_max: 0, bytes_max: PAGE_BYTES_MAX },
            pages: Vec::new(),
        });
        self.start_operation(
            shell,
            now,
            Origin::admin_operation(tag, level),
            NO_KEY,
            AnyOperation::Scan(scan),
        );
    }
}

/// The state of the request for the current page to one replica.
#[derive(Debug)]
enum PageState {
    NotRequested,
    Requested,
    Received(KeysPage),
    Failed,
}

/// A scan in progress. It requests one page at a time.
#[derive(Debug)]
pub(crate) struct ScanOp {
    /// The approximate number of keys to collect before returning.
    keys_max: usize,
    keys: Vec<LiveKey>,
    /// The names of the keys on which the replicas disagree.
    unresolved: Vec<Vec<u8>>,
    level: Consistency,
    /// The position prefix at which the next page starts.
    cursor: u64,
    /// The position prefix at which the scan ends (exclusive).
    end: u64,
    /// A sequence number that is part of the IDs of the current page's requests. It distinguishes the replies
    /// to those requests from late replies for an earlier page.
    round: u8,
    pages_done: usize,
    /// Whether the most recent page stopped before the end of its range, because it had reached its size
    /// limit or a replica had reached its time limit.
    is_truncated: bool,
    replicas: Replicas,
    quorum: Quorum,
    /// The range currently requested from the replicas.
    range: ScanRange,
    /// For each replica, the state of its request for the current page.
    pages: Vec<PageState>,
}

impl ScanOp {
    /// Starts the next page, or finishes the scan. Every page has its own deadline.
    fn next_page(&mut self, cx: &mut Context<'_>) -> Action {
        cx.deadline = cx.env.timers.scans.start(cx.now.mono, cx.op);
        let found_count = self.keys.len() + self.unresolved.len();
        let is_finished = self.cursor >= self.end;
        if is_finished || self.is_truncated || found_count >= self.keys_max || self.pages_done >= PAGES_MAX {
            return Action::Finish(Outcome::Scanned {
                keys: std::mem::take(&mut self.keys),
                unresolved_keys: std::mem::take(&mut self.unresolved),
                next: (!is_finished).then_some(self.cursor),
            });
        }
        let slot = Slot::try_from(self.cursor >> SLOT_SHIFT).unwrap_or(SLOTS - 1);
        let replicas = cx.env.replicas_in(self.level.scope(), slot).current_owners_only();
        self.quorum = replicas.quorum(self.level);
        self.replicas = replicas.for_read_or_delete(self.quorum);
        if let Some(failure) = self.replicas.availability_error(self.quorum) {
            return Action::fail(failure);
        }
        let keys_max = u32::try_from(self.keys_max - found_count).unwrap_or(u32::MAX);
        let end = range_end(cx.env.ring_for(self.level.scope()), slot).min(self.end);
        self.range = ScanRange { from: self.cursor, end, keys_max, ..self.range };
        self.round = self.round.wrapping_add(1);
        self.pages = self.replicas.iter().map(|_| PageState::NotRequested).collect();
        // Prefer this node if it is a replica, which saves a message.
        if let Some(local) = self.replicas.index_of(cx.env.config.node) {
            self.request_page(cx, local);
        }
        self.advance(cx)
    }

    /// Contacts further replicas until those that have replied or are expected to reply are enough for a
    /// quorum. Completes the page once a quorum has replied.
    fn advance(&mut self, cx: &mut Context<'_>) -> Action {
        for index in 0..self.replicas.len() {
            let is_not_requested = matches!(self.pages.get(index), Some(PageState::NotRequested));
            let requested_or_received =
                self.mask(|page| matches!(page, PageState::Requested | PageState::Received(_)));
            if is_not_requested && !self.quorum.is_met_with(requested_or_received) {
                self.request_page(cx, index);
            }
        }
        if self.quorum.is_met_with(self.mask(|page| matches!(page, PageState::Received(_)))) {
            self.finish_page();
            return self.next_page(cx);
        }
        let requested_or_received =
            self.mask(|page| matches!(page, PageState::Requested | PageState::Received(_)));
        if self.quorum.is_met_with(requested_or_received) { Action::Wait } else { self.on_deadline(cx) }
    }

    fn request_page(&mut self, cx: &mut Context<'_>, index: usize) {
        let (node, request, range) = (self.replicas.contact(index), cx.op.request(self.round), self.range);
        let is_sent = if cx.is_self(node) {
            cx.shell.scan(CompletionTag::Op(request), &range);
            true
        } else {
            cx.send(node, &Message::Scan { request, range })
        };
        if let Some(page) = self.pages.get_mut(index) {
            *page = if is_sent { PageState::Requested } else { PageState::Failed };
        }
    }

    /// The mask of the replicas whose pages satisfy the given predicate.
    fn mask(&self, matching: fn(&PageState) -> bool) -> u16 {
        let matching = self.pages.iter().enumerate().filter(|(_, page)| matching(page));
        matching.fold(0, |mask, (index, _)| mask | bit(index))
    }

    /// Merges the replicas' pages up to the position at which the shortest page ends. The scan resumes from
    /// there.
    fn finish_page(&mut self) {
        let received = |page| if let PageState::Received(page) = page { Some(page) } else { None };
        let mut pages: Vec<KeysPage> = self.pages.drain(..).filter_map(received).collect();
        if let Some(reference_page) = pages.pop() {
            let ends = pages.iter().chain([&reference_page]).filter_map(|page| page.next);
            self.cursor = ends.fold(self.range.end, u64::min);
            if pages.iter().all(|page| *page == reference_page) {
                self.keys.extend(reference_page.keys);
            } else {
                pages.push(reference_page);
                self.merge_differing_pages(pages);
            }
        }
        self.is_truncated = self.cursor < self.range.end;
        self.pages_done += 1;
    }

    /// Merges differing pages over the range that all of them cover. Keys on which they disagree go to
    /// `unresolved`.
    fn merge_differing_pages(&mut self, pages: Vec<KeysPage>) {
        let replica_count = pages.len();
        let mut entries_by_key: BTreeMap<(u64, Vec<u8>), Vec<LiveKey>> = BTreeMap::new();
        for key in pages.into_iter().flat_map(|page| page.keys) {
            let prefix = u64::from(KeyRef::new(self.range.db, &key.name).prefix());
            if (self.range.from..self.cursor).contains(&prefix) {
                entries_by_key.entry((prefix, key.name.clone())).or_default().push(key);
            }
        }
        for ((_, name), mut entries) in entries_by_key {
            let Some(key) = entries.pop() else { continue };
            if entries.len() + 1 == replica_count && entries.iter().all(|other| *other == key) {
                self.keys.push(key);
            } else {
                self.unresolved.push(name);
            }
        }
    }
}

impl Operation for ScanOp {
    fn start(&mut self, cx: &mut Context<'_>) -> Action {
        self.next_page(cx)
    }

    fn on_response(&mut self, cx: &mut Context<'_>, response: Response) -> Action {
        let index = self.replicas.index_of(response.from).filter(|_| response.applies_to(self.round));
        let Some(page @ PageState::Requested) = index.and_then(|index| self.pages.get_mut(index)) else {
            return Action::Wait;
        };
        // A page must advance the cursor, or the scan would never end.
        let advances_cursor = |received: &KeysPage| received.next.is_none_or(|next| next > self.range.from);
        *page = match response.body {
            ResponseBody::Scanned(received) if advances_cursor(&received) => PageState::Received(received),
            _ => PageState::Failed,
        };
        self.advance(cx)
    }

    fn on_deadline(&mut self, _: &mut Context<'_>) -> Action {
        let received_mask = self.mask(|page| matches!(page, PageState::Received(_)));
        Action::time_out(self.quorum.needed(), received_mask.count_ones() as usize)
    }
}

/// Finds the first slot after `slot` that has a different set of replicas, and returns the position prefix at
/// which that slot begins. Returns [`PREFIX_END`] if there is no such slot.
fn range_end(ring: &Ring, slot: Slot) -> u64 {
    let replicas = ring.owners(slot);
    let has_same_replicas =
        |other_slot: &Slot| ring.owners(*other_slot).iter().all(|node| replicas.contains(node));
    let end = (slot + 1..SLOTS).find(|other_slot| !has_same_replicas(other_slot)).unwrap_or(SLOTS);
    u64::from(end) << SLOT_SHIFT
}
