//! The topology's entry for one node.

use std::fmt;

use crate::codec;
use crate::node::NodeId;
use crate::ring::VNODES_MAX;

/// Maximum length of a host name or address, in bytes.
pub const HOST_BYTES_MAX: usize = 255;
/// Maximum length of a rack name or build version, in bytes.
pub const LABEL_BYTES_MAX: usize = 64;

/// A network address: a host name or IP address, and a port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Endpoint {
    /// A host name, or an IPv4 or IPv6 address without brackets. 1 to [`HOST_BYTES_MAX`] bytes.
    pub host: String,
    /// The TCP port.
    pub port: u16,
}

codec::validated!(Endpoint { host, port }, Endpoint::is_valid);

impl Endpoint {
    /// The endpoint `host:port`.
    #[must_use]
    pub fn new(host: impl Into<String>, port: u16) -> Endpoint {
        Endpoint { host: host.into(), port }
    }

    pub(crate) fn is_valid(&self) -> bool {
        (1..=HOST_BYTES_MAX).contains(&self.host.len())
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host.contains(':') {
            write!(f, "[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{}:{}", self.host, self.port)
        }
    }
}

/// A member's lifecycle state ([`Topology::member_state`](super::Topology::member_state)).
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum MemberState {
    /// The member has been admitted to an existing cluster. It coordinates requests, but owns no slots yet.
    Joining,
    /// The member owns its share of the ring.
    Active,
    /// An operator has told the member to leave, but the ring still includes it. There are two cases. Either
    /// the member is an *owner* (it has tokens on the ring), and remains one until other nodes have copied
    /// its data. Or the member was still joining, and the ring transition that would make it an owner has not
    /// been rolled back yet.
    Leaving,
    /// The member has left permanently. Its entry is kept so that merging an older topology cannot resurrect
    /// the member.
    Left,
}

impl MemberState {
    /// The name used in commands and documentation.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The topology's entry for one node.
///
/// Entries with the same ID are totally ordered: by (incarnation, revision), then by the remaining fields.
/// Merging topologies keeps the greatest entry, so the result does not depend on the order in which the
/// topologies arrive.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Member {
    /// The node's ID.
    pub id: NodeId,
    /// The node's incarnation, which increases with each process start.
    pub incarnation: u64,
    /// The number of times that this entry has changed since `incarnation` last increased.
    pub revision: u64,
    /// The disk ID: the incarnation number that the node had when it last started with an empty disk. A node
    /// that loses its disk also loses its Paxos promises, so an owner's Paxos votes count only while this ID
    /// equals the disk ID that the topology's ring plan records for the owner
    /// ([`OwnerShare`](super::OwnerShare)).
    pub disk_id: u64,
    /// The address for Redis clients.
    pub client_addr: Endpoint,
    /// The port on which the node accepts Redis clients over TLS, or 0 if there is none. The host is that of
    /// `client_addr`.
    pub tls_port: u16,
    /// The address for peers.
    pub peer_addr: Endpoint,
    /// The name of the node's datacenter, which never changes.
    pub datacenter: String,
    /// The configured rack, or failure domain. With `None`, the node is treated as the only node of a
    /// separate rack.
    pub rack: Option<String>,
    /// The configured number of virtual nodes, at most [`VNODES_MAX`]. The ring does not necessarily use the
    /// configured `rack` and `vnodes`, because an operator can override them, and because changing the
    /// settings of an owner has no effect on the ring. The values that the ring uses are in the node's
    /// [`OwnerShare`](super::OwnerShare).
    pub vnodes: u32,
    /// The version of Gyre that the node runs.
    pub build: String,
}

codec::validated!(
    Member {
        id,
        incarnation,
        revision,
        disk_id,
        client_addr,
        tls_port,
        peer_addr,
        datacenter,
        rack,
        vnodes,
        build
    },
    Member::is_valid
);

impl Member {
    /// Whether all fields are within their bounds.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let fits_label_limit = |text: &str| text.len() <= LABEL_BYTES_MAX;
        self.id.0 != 0
            && self.client_addr.is_valid()
            && self.peer_addr.is_valid()
            && self.rack.as_deref().is_none_or(|rack| !rack.is_empty() && fits_label_limit(rack))
            && fits_label_limit(&self.datacenter)
            && fits_label_limit(&self.build)
            && self.vnodes <= VNODES_MAX
    }
}
