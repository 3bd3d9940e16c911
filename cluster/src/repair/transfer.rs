//! The queue of keys that an anti-entropy session still has to transfer in one direction between its two
//! nodes. A session consists of *steps*, each of which is one request and its response. For each step, the
//! session takes a limited number of keys from the queue.

use std::collections::{BTreeSet, VecDeque};

use gyre_storage::tree::PrefixRange;

use super::compare::split_at_page_end;
use super::work::{KeyRecord, KeyRequest, PageEnd, RECORDS_MAX};

/// Keys to transfer in one direction. A key is transferred in at most two rounds. In the first round, the
/// node with the newer version of the key sends its rows. If the receiver has rows of that key that the
/// sender lacks, the receiver sends those rows back in the second round.
#[derive(Debug, Default)]
pub(super) struct TransferQueue {
    /// The queued requests, each with a flag that is `true` if the request belongs to the second round.
    requests: VecDeque<(KeyRequest, bool)>,
}

impl TransferQueue {
    /// Queues keys for the first round.
    pub(super) fn add(&mut self, requests: impl IntoIterator<Item = KeyRequest>) {
        self.requests.extend(requests.into_iter().map(|request| (request, false)));
    }

    /// Queues keys for the second round.
    pub(super) fn add_second_round(&mut self, requests: impl IntoIterator<Item = KeyRequest>) {
        self.requests.extend(requests.into_iter().map(|request| (request, true)));
    }

    /// Puts keys that did not fit in a step back at the front of the queue.
    pub(super) fn requeue(&mut self, requests: Vec<KeyRequest>, is_second_round: bool) {
        requests.into_iter().rev().for_each(|request| self.requests.push_front((request, is_second_round)));
    }

    /// Takes the keys for the next step, all from the same round, and returns them with a flag that is `true`
    /// for the second round. Returns `None` if the queue is empty.
    pub(super) fn take(&mut self) -> Option<(Vec<KeyRequest>, bool)> {
        let &(_, is_second_round) = self.requests.front()?;
        let (mut step_requests, mut keys_left) = (Vec::new(), RECORDS_MAX);
        while let Some((mut request, _)) =
            self.requests.pop_front_if(|(_, second_round)| *second_round == is_second_round && keys_left > 0)
        {
            if request.hashes.len() > keys_left {
                let remainder = KeyRequest::new(request.range, request.hashes.split_off(keys_left));
                self.requests.push_front((remainder, is_second_round));
            }
            keys_left -= request.hashes.len();
            step_requests.push(request);
        }
        Some((step_requests, is_second_round))
    }
}

/// Returns new requests for the keys that `requests` asked for but that did not fit in the response. The
/// response was one page of records, which contains `entries` and ends at `page_end`.
pub(super) fn remaining_requests(
    requests: &[KeyRequest],
    page_end: Option<PageEnd>,
    entries: &[KeyRecord],
) -> Vec<KeyRequest> {
    if page_end.is_none() {
        return Vec::new();
    }
    let received_hashes: BTreeSet<u64> = entries.iter().map(|entry| entry.key().hash64()).collect();
    let (_, unread_ranges) = split_at_page_end(
        &requests.iter().map(|request| request.range).collect::<Vec<PrefixRange>>(),
        page_end,
    );
    // Ranges do not overlap, except that consecutive requests may name different keys of the same range.
    let remaining = requests.iter().flat_map(|request| {
        let missing_hashes: Vec<u64> =
            request.hashes.iter().copied().filter(|hash| !received_hashes.contains(hash)).collect();
        let is_tail_of_request_range =
            |range: &&PrefixRange| request.range.from <= range.from && range.end == request.range.end;
        let range = unread_ranges.iter().find(is_tail_of_request_range).copied();
        range.filter(|_| !missing_hashes.is_empty()).map(|range| KeyRequest::new(range, missing_hashes))
    });
    remaining.collect()
}
