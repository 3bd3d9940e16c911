//! The primary's durable vote for the row of a one-phase compare-and-set (CAS).
//!
//! A replica stores a proposed row at once, because it forms a majority with the primary. That relies on the
//! primary to accept no competing write of the key, even after a timeout or a restart. The primary therefore
//! writes its *vote* to the [transaction log](gyre_storage::Store::transaction_log) before it proposes the
//! row, and deletes the vote once the outcome is known. A vote whose outcome is unknown is *in doubt*: it
//! blocks other writers of the key on this node until it has been recovered (`rmw/recovery.rs`).
//!
//! ```text
//! key   = hlc u64 | primary u64 | FIRST_INDEX + chunk index u32      big-endian
//! value = a chunk of: chunk count u32 | the encoded `Message::Cas`
//! ```
//!
//! The chunks of a large vote are written in separate batches, so a crash can leave some of them missing. The
//! row has not been proposed in that case.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use gyre_storage::{Hlc, Row, Version};

use super::shell::{CompletionTag, LOG_CHUNK_BYTES, LogKey, Shell, log_key};
use crate::key::KeyBuf;
use crate::level::QuorumMode;
use crate::message::{CasMode, Message, RequestId};
use crate::time::MonoMicros;
use crate::wire::Malformed;

/// The index in the key of a vote's first chunk. The entries of transactions have lower indexes.
pub(super) const FIRST_INDEX: u32 = 1 << 31;

/// A row that a primary proposes, and the conditions under which a replica may accept it. The fields are
/// those of [`Message::Cas`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Proposal<'a> {
    pub(super) row: Row<'a>,
    pub(super) requested_at: Hlc,
    pub(super) expected_digest: u64,
    pub(super) primary_index: u8,
    pub(super) quorum_mode: QuorumMode,
}

impl<'a> Proposal<'a> {
    /// The value of `requested_at` for a row that no failover can fence, because none of its commands may run
    /// again on another primary.
    pub(super) const NO_FAILOVER: Hlc = Hlc(u64::MAX);

    pub(super) fn message(self, request: RequestId, mode: CasMode) -> Message<'a> {
        let Proposal { row, requested_at, expected_digest, primary_index, quorum_mode } = self;
        Message::Cas { request, requested_at, expected_digest, mode, primary_index, quorum_mode, row }
    }

    fn decode(bytes: &'a [u8]) -> Result<Proposal<'a>, Malformed> {
        match Message::decode(bytes) {
            Ok(Message::Cas { requested_at, expected_digest, primary_index, quorum_mode, row, .. }) => {
                Ok(Proposal { row, requested_at, expected_digest, primary_index, quorum_mode })
            }
            _ => Err(Malformed),
        }
    }

    /// Writes a vote for this proposal to the log. The shell reports one result for each chunk, with the tag
    /// `completion`. `buffer` is scratch space.
    pub(super) fn log(
        self,
        shell: &mut dyn Shell,
        completion: CompletionTag,
        buffer: &mut Vec<u8>,
    ) -> VoteId {
        let message = self.message(RequestId::NONE, CasMode::Store);
        let mut chunks = message.tail().chunks(LOG_CHUNK_BYTES);
        let chunk_count = u32::try_from(chunks.len().max(1)).expect("the size of a row is limited");
        buffer.clear();
        buffer.extend(chunk_count.to_be_bytes());
        message.encode_head(buffer);
        buffer.extend_from_slice(chunks.next().unwrap_or_default());
        let id = VoteId { version: self.row.version, chunk_count };
        for (key, chunk) in id.log_keys().zip([&buffer[..]].into_iter().chain(chunks)) {
            shell.set_log_entry(completion, &key, Some(chunk));
        }
        buffer.clear();
        buffer.shrink_to(LOG_CHUNK_BYTES);
        id
    }
}

/// Identifies the log entries of a vote.
#[derive(Clone, Copy, Debug)]
pub(super) struct VoteId {
    /// The version of the proposed row.
    pub(super) version: Version,
    pub(super) chunk_count: u32,
}

impl VoteId {
    pub(super) fn log_keys(self) -> impl Iterator<Item = LogKey> {
        (0..self.chunk_count).map(move |index| log_key(self.version, FIRST_INDEX + index))
    }
}

/// A vote whose outcome is unknown.
#[derive(Debug)]
pub(super) struct InDoubtVote {
    pub(super) id: VoteId,
    pub(super) key: KeyBuf,
    encoded_proposal: Vec<u8>,
    /// Set by the recovery if a majority of the replicas has stored the row.
    pub(super) is_committed: AtomicBool,
    /// Set if the recovery has proposed the row to a replica that forms a majority with this node only in the
    /// old ring of a transition. The client must then not be told that the command has succeeded.
    pub(super) has_old_ring_acceptor: AtomicBool,
}

impl InDoubtVote {
    pub(super) fn new(id: VoteId, proposal: Proposal<'_>) -> InDoubtVote {
        let mut encoded_proposal = Vec::new();
        proposal.message(RequestId::NONE, CasMode::Store).encode(&mut encoded_proposal);
        InDoubtVote {
            id,
            key: KeyBuf::of(proposal.row.key),
            encoded_proposal,
            is_committed: AtomicBool::new(false),
            has_old_ring_acceptor: AtomicBool::new(false),
        }
    }

    /// Decodes the concatenation of the chunks that `id` names. Returns `None` if the vote has further chunks,
    /// which were never written.
    pub(super) fn decode(id: VoteId, chunks: &[u8]) -> Result<Option<InDoubtVote>, Malformed> {
        let (chunk_count, proposal) = chunks.split_first_chunk().ok_or(Malformed)?;
        if u32::from_be_bytes(*chunk_count) != id.chunk_count {
            return Ok(None);
        }
        Ok(Some(InDoubtVote::new(id, Proposal::decode(proposal)?)))
    }

    pub(super) fn proposal(&self) -> Proposal<'_> {
        Proposal::decode(&self.encoded_proposal).expect("the constructor has encoded a proposal")
    }
}

/// An in-doubt vote in the node's transaction table, and the schedule of its recovery.
#[derive(Debug)]
pub(super) struct VoteEntry {
    pub(super) vote: Arc<InDoubtVote>,
    /// From this time on, writers of the key fail instead of waiting for the recovery. `None` until the first
    /// attempt.
    pub(super) overdue_at: Option<MonoMicros>,
    /// When the next attempt is due; `None` while one is running.
    pub(super) recover_at: Option<MonoMicros>,
    /// Until this time, an attempt starts only if all replicas are alive.
    pub(super) awaits_all_replicas_until: MonoMicros,
    /// How many attempts have failed since a majority of the replicas was last unreachable.
    pub(super) failed_attempts: u32,
}

impl VoteEntry {
    pub(super) fn new(vote: Arc<InDoubtVote>) -> VoteEntry {
        VoteEntry {
            vote,
            overdue_at: None,
            recover_at: Some(MonoMicros::default()),
            awaits_all_replicas_until: MonoMicros::default(),
            failed_attempts: 0,
        }
    }
}
