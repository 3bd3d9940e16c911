//! What a quorum read knows about each replica.

use gyre_storage::Record;

/// The state of one replica in a read.
#[derive(Debug, Default)]
pub(super) enum ReplicaReply {
    #[default]
    NotContacted,
    DigestRequested,
    RecordRequested,
    /// The replica returned this digest.
    Digest(u64),
    /// The replica returned this record.
    Record(Record),
    /// The replica is down or rejected the request.
    Failed,
}

impl ReplicaReply {
    pub(super) fn is_pending(&self) -> bool {
        matches!(self, ReplicaReply::DigestRequested | ReplicaReply::RecordRequested)
    }

    pub(super) fn has_arrived(&self) -> bool {
        matches!(self, ReplicaReply::Digest(_) | ReplicaReply::Record(_))
    }

    /// Whether the replica can contribute no rows: it has failed or does not have the key.
    pub(super) fn has_no_rows(&self) -> bool {
        match self {
            ReplicaReply::Failed => true,
            ReplicaReply::Digest(digest) => *digest == Record::ABSENT.digest(),
            ReplicaReply::Record(record) => record.is_absent(),
            _ => false,
        }
    }

    pub(super) fn record(&self) -> Option<&Record> {
        if let ReplicaReply::Record(record) = self { Some(record) } else { None }
    }
}
