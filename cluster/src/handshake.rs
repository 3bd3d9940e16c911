//! The peer handshake: before any other traffic, both sides prove that they know the cluster secret.
//!
//! ```text
//! dialer → acceptor   HELLO      identity, supported protocol versions, nonce
//! dialer ← acceptor   CHALLENGE  chosen version, last seen incarnation of the dialer, identity, nonce
//! dialer → acceptor   PROOF      last seen incarnation of the acceptor,
//!                                HMAC-SHA256(secret, label ‖ 1 ‖ transcript)
//! dialer ← acceptor   WELCOME    HMAC-SHA256(secret, label ‖ 2 ‖ transcript)
//!                  or TAKEN      HMAC-SHA256(secret, label ‖ 3 ‖ transcript): the dialer's ID is in use
//!                  or REFUSED    no payload: the dialer's proof is wrong
//! ```
//! The *dialer* is the side that opens the connection, and the *acceptor* is the side that accepts it. `‖` is
//! concatenation, `label` is a fixed string, and the number after it identifies the sender's role.
//!
//! This is mutual challenge-response authentication as in ISO/IEC 9798-4 (three passes with a keyed check
//! value). Each proof (HMAC) covers the sender's role, so an attacker cannot reflect a proof back to its
//! sender. It also covers the transcript of all earlier messages, so nonces, IDs, names and version ranges
//! cannot be altered in transit. The dialer sends its proof first, so an attacker that merely connects to the
//! port gets no material for guessing the secret. Proofs are compared in constant time (by the `hmac` crate).
//! If no secret is configured, the HMAC key is empty and anyone can compute a valid proof. In that case, a
//! node either listens only on the loopback interface or authenticates its peers by their TLS certificates.
//!
//! The handshake authenticates the endpoints but does not encrypt the connection. For encryption, run it over
//! TLS.
//!
//! **Secret rotation.** An acceptor may [accept a second secret](Handshake::with_alternate_secret), and
//! computes its own proof with the secret that the dialer used.
//!
//! **Identity fencing** admits only one process per node ID. If a data directory is copied, two processes can
//! run under one node ID. If the acceptor authenticates a dialer, but knows of another live process with the
//! same node ID, it replies with TAKEN, and the dialer exits. If the two processes connect to each other, the
//! one that started later exits.
//!
//! **Stale data directories.** Every start of a node has its own [incarnation number](crate::incarnation).
//! Each side reports the latest incarnation of its peer that it has seen. If the peer has no record of that
//! incarnation, the peer is running on an older copy of its data directory. The handshake reveals this before
//! that peer receives any request.
//!
//! Each message is `"GYRE\n" | type: u8 | payload length: u16 | payload`, little-endian and at most
//! [`HANDSHAKE_BYTES_MAX`] in total. After the last message, the connection carries [frames](crate::frame).
//! If a node connects to the client port of Gyre or Redis by mistake, the line feed after `GYRE` makes that
//! server reply with an error immediately.

use std::fmt;

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use crate::node::NodeId;
use crate::topology::CLUSTER_NAME_BYTES_MAX;
use crate::wire::{Malformed, Reader, put_text};

/// The oldest protocol version that this build supports.
pub const PROTOCOL_VERSION_MIN: u16 = 4;
/// The newest protocol version that this build supports.
pub const PROTOCOL_VERSION_MAX: u16 = 4;
/// Maximum size of one handshake message.
pub const HANDSHAKE_BYTES_MAX: usize = 1_024;

const MAGIC: [u8; 5] = *b"GYRE\n";
const HEADER_BYTES: usize = 8;
const HELLO: u8 = 1;
const CHALLENGE: u8 = 2;
const PROOF: u8 = 3;
const WELCOME: u8 = 4;
const REFUSED: u8 = 5;
const TAKEN: u8 = 6;
/// The first byte of a RESP error reply.
const RESP_ERROR_PREFIX: u8 = b'-';
const PROOF_LABEL: &[u8] = b"gyre peer handshake, proof 1";

/// Random bytes, never used twice.
pub type Nonce = [u8; 32];

/// The cluster secret. Its bytes never appear in logs.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ClusterSecret(pub Vec<u8>);

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "Secret(none)" } else { "Secret(…)" })
    }
}

/// The identity that a node presents to every peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeIdentity {
    /// The configured cluster name, at most [`CLUSTER_NAME_BYTES_MAX`] bytes long.
    pub cluster_name: String,
    /// The ID of the node's cluster, or 0 if the node has not joined a cluster yet.
    pub cluster_id: u128,
    pub node: NodeId,
    pub incarnation: u64,
    /// A random number chosen at process start. If the peer has this node's ID, this number tells whether the
    /// process has connected to itself or to a second process with the same node ID.
    pub instance_id: u128,
    /// The process's uptime, in milliseconds.
    pub uptime_ms: u64,
    /// The oldest and newest supported protocol versions.
    pub protocol_versions: (u16, u16),
}

/// The authenticated remote end of a link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthenticatedPeer {
    pub identity: NodeIdentity,
    /// The index of the peer's worker that handles the link. Worker 0 is the control plane, and the others
    /// serve clients.
    pub worker: u16,
    /// The negotiated protocol version.
    pub protocol_version: u16,
    /// The latest incarnation of this node that the peer has seen, or 0 if it has seen none.
    pub last_seen_incarnation: u64,
}

/// Returns the index of the local worker that handles a link opened by the peer's worker with the index
/// `peer_worker`. `worker_count` is the number of local workers that serve clients.
///
/// If two nodes have the same number of workers, the links that they open to each other join the same pairs
/// of workers, so a worker exchanges all of its requests and replies with one worker of the peer. A control
/// plane (worker 0) is paired with the peer's control plane, so control messages never queue behind client
/// requests.
pub fn partner_worker(peer_worker: u16, worker_count: u16) -> u16 {
    peer_worker.checked_sub(1).map_or(0, |client_worker_index| 1 + client_worker_index % worker_count.max(1))
}

/// Why a handshake failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeError {
    /// The two sides have different secrets, or only one side has a secret.
    #[error(
        "the peer does not know our cluster secret: cluster-secret (or requirepass, if cluster-secret is not set) must be the same on all nodes"
    )]
    WrongSecret,
    /// The peer is configured with a different cluster name.
    #[error("the peer belongs to the cluster named {theirs:?}, this node to {ours:?}")]
    OtherClusterName {
        /// This node's cluster name.
        ours: String,
        theirs: String,
    },
    /// The peer belongs to a different cluster with the same name.
    #[error(
        "the peer belongs to cluster {theirs:032x}, this node to {ours:032x}. A node that starts with an empty data \
         directory and without seeds forms a new cluster: stop that node, move its data directory away, and start \
         it with seeds"
    )]
    OtherClusterId {
        /// This node's cluster ID.
        ours: u128,
        theirs: u128,
    },
    /// The two sides have no protocol version in common.
    #[error("the peer speaks protocol versions {}–{}, this node {}–{}; to move data between such versions, use `gyre export` and `gyre import`", theirs.0, theirs.1, ours.0, ours.1)]
    UnsupportedVersion {
        /// This node's oldest and newest version.
        ours: (u16, u16),
        theirs: (u16, u16),
    },
    /// The node has connected to itself, which happens when it is one of its own seeds.
    #[error("the peer is this node itself")]
    SelfConnection,
    /// Another process has this node's ID. That process either is already connected to the cluster or was
    /// started before this process. This process must exit.
    #[error(
        "another process runs as node {id} and started before this one, so this data directory is a copy. To test a \
         backup, start this node with --new-cluster, which creates a separate cluster"
    )]
    IdInUse {
        /// The shared node ID.
        id: NodeId,
    },
    /// The remote end is a process with this node's ID that started later than this one. It has been told to
    /// exit.
    #[error(
        "rejected a second process with this node's ID {id} and told it to exit: it runs on a copy of this data directory"
    )]
    DuplicateProcess {
        /// The shared node ID.
        id: NodeId,
    },
    /// This node has connected to a port for Redis clients instead of a peer port.
    #[error("that is a port for clients; use the peer port, which is 10000 higher unless `peer-port` is set")]
    ClientPort,
    /// The input is not a handshake message, or is out of sequence.
    #[error(
        "the other end does not speak Gyre's peer protocol, or only one of the two nodes has tls-cluster enabled"
    )]
    Malformed,
}

impl From<Malformed> for HandshakeError {
    fn from(_: Malformed) -> HandshakeError {
        HandshakeError::Malformed
    }
}

/// The result of [`Handshake::receive`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandshakeProgress {
    /// Number of input bytes consumed.
    pub consumed: usize,
    /// The peer, once it is authenticated. The remaining input, after the first `consumed` bytes, then
    /// consists of [frames](crate::frame).
    pub peer: Option<AuthenticatedPeer>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The acceptor's initial state. `worker_count` is the number of its workers that serve clients.
    AwaitingHello {
        worker_count: u16,
    },
    AwaitingChallenge,
    AwaitingProof,
    AwaitingWelcome,
    Finished,
}

/// The state machine of one side of a handshake.
///
/// Feed it the received bytes, and send whatever it appends to `out`, even after an error. The acceptor sends
/// the final message: once it has authenticated the dialer, its caller must call either
/// [`Handshake::welcome`] or [`Handshake::reject`].
#[derive(Debug)]
pub struct Handshake {
    own: Introduction,
    secret: ClusterSecret,
    /// A second secret that a dialer may use instead.
    alternate_secret: Option<ClusterSecret>,
    state: State,
    /// The payloads of HELLO and CHALLENGE, which the proofs cover.
    hello: Vec<u8>,
    challenge: Vec<u8>,
    /// The latest incarnation of the acceptor that the dialer has seen, as sent in PROOF.
    incarnation_seen_by_dialer: u64,
    peer: Option<AuthenticatedPeer>,
}

impl Handshake {
    /// Starts the handshake of an outgoing connection. `nonce` must be fresh random bytes.
    #[must_use]
    pub fn dial(
        own: &NodeIdentity,
        worker: u16,
        secret: &ClusterSecret,
        nonce: Nonce,
        out: &mut Vec<u8>,
    ) -> Handshake {
        let mut handshake = Handshake::new(own, worker, secret, nonce, State::AwaitingChallenge);
        handshake.own.encode(&mut handshake.hello);
        put_message(HELLO, &handshake.hello, out);
        handshake
    }

    /// Starts the handshake of an incoming connection. `worker_count` is the number of local workers that
    /// serve clients. [`partner_worker`] uses it to assign the connection to a worker. `nonce` must be fresh
    /// random bytes.
    pub fn accept(own: &NodeIdentity, worker_count: u16, secret: &ClusterSecret, nonce: Nonce) -> Handshake {
        Handshake::new(own, 0, secret, nonce, State::AwaitingHello { worker_count })
    }

    /// Lets a dialer authenticate to this acceptor with either the acceptor's own secret or `alternate`. If
    /// `alternate` is empty, it is ignored.
    #[must_use]
    pub fn with_alternate_secret(self, alternate: ClusterSecret) -> Handshake {
        Handshake { alternate_secret: (!alternate.0.is_empty()).then_some(alternate), ..self }
    }

    fn new(own: &NodeIdentity, worker: u16, secret: &ClusterSecret, nonce: Nonce, state: State) -> Handshake {
        let own = Introduction { identity: own.clone(), worker, nonce };
        let (secret, hello, challenge) = (secret.clone(), Vec::new(), Vec::new());
        Handshake {
            own,
            secret,
            alternate_secret: None,
            state,
            hello,
            challenge,
            incarnation_seen_by_dialer: 0,
            peer: None,
        }
    }

    /// Processes `input`, which must start with the first byte that earlier calls have not consumed, and
    /// appends replies to `out`. `known_incarnation` returns the latest incarnation of a given node that this
    /// node has seen, or 0 if it has seen none.
    ///
    /// # Errors
    /// After any [`HandshakeError`], the caller must send the contents of `out` and close the connection.
    /// Every later call also fails.
    pub fn receive(
        &mut self,
        input: &[u8],
        known_incarnation: &dyn Fn(NodeId) -> u64,
        out: &mut Vec<u8>,
    ) -> Result<HandshakeProgress, HandshakeError> {
        let mut consumed = 0;
        while let Some((kind, payload)) = read_message(input.get(consumed..).unwrap_or_default())? {
            consumed += HEADER_BYTES + payload.len();
            match self.handle_message(kind, payload, known_incarnation, out) {
                Ok(false) => {}
                Ok(true) => return Ok(HandshakeProgress { consumed, peer: self.peer.take() }),
                Err(error) => {
                    self.state = State::Finished;
                    return Err(error);
                }
            }
        }
        Ok(HandshakeProgress { consumed, peer: None })
    }

    /// The node ID that the remote end claims to have, or `None` if the ID has not been received yet. The ID
    /// is unauthenticated until the handshake completes.
    pub fn claimed_node_id(&self) -> Option<NodeId> {
        self.peer.as_ref().map(|peer| peer.identity.node)
    }

    /// Admits the dialer by appending the final message, WELCOME, to `out`.
    pub fn welcome(&self, out: &mut Vec<u8>) {
        put_message(WELCOME, &self.proof(Role::Acceptor).finalize().into_bytes(), out);
    }

    /// Rejects the dialer by appending the final message, TAKEN, to `out`. The dialer must exit, because
    /// another process with its ID is alive.
    pub fn reject(&self, out: &mut Vec<u8>) {
        put_message(TAKEN, &self.proof(Role::Rejecter).finalize().into_bytes(), out);
    }

    /// Handles one message. Returns whether the handshake is complete.
    fn handle_message(
        &mut self,
        kind: u8,
        payload: &[u8],
        known_incarnation: &dyn Fn(NodeId) -> u64,
        out: &mut Vec<u8>,
    ) -> Result<bool, HandshakeError> {
        match (self.state, kind) {
            (State::AwaitingHello { worker_count }, HELLO) => {
                self.hello(worker_count, payload, known_incarnation, out)
            }
            (State::AwaitingChallenge, CHALLENGE) => self.challenge(payload, known_incarnation, out),
            (State::AwaitingProof, PROOF) => self.handle_proof(payload, out),
            (State::AwaitingWelcome, WELCOME) => {
                self.verify(Role::Acceptor, payload)?;
                self.state = State::Finished;
                Ok(true)
            }
            (State::AwaitingWelcome, TAKEN) => {
                self.verify(Role::Rejecter, payload)?;
                Err(HandshakeError::IdInUse { id: self.own.identity.node })
            }
            (State::AwaitingWelcome, REFUSED) => Err(HandshakeError::WrongSecret),
            _ => Err(HandshakeError::Malformed),
        }
    }

    /// Handles HELLO. The acceptor sends its identity even to an incompatible dialer, so that the dialer can
    /// diagnose the mismatch itself.
    fn hello(
        &mut self,
        worker_count: u16,
        payload: &[u8],
        known_incarnation: &dyn Fn(NodeId) -> u64,
        out: &mut Vec<u8>,
    ) -> Result<bool, HandshakeError> {
        let mut reader = Reader::new(payload);
        let theirs = Introduction::decode(&mut reader)?;
        reader.expect_end()?;
        self.own.worker = partner_worker(theirs.worker, worker_count);
        let version = common_version(self.own.identity.protocol_versions, theirs.identity.protocol_versions);
        self.hello = payload.to_vec();
        self.challenge.extend_from_slice(&version.unwrap_or(0).to_le_bytes());
        self.challenge.extend_from_slice(&known_incarnation(theirs.identity.node).to_le_bytes());
        self.own.encode(&mut self.challenge);
        put_message(CHALLENGE, &self.challenge, out);
        // Pass 0 as `last_seen_incarnation` for now. The dialer sends the real value later, in PROOF.
        self.check_peer(theirs, version, 0)?;
        self.state = State::AwaitingProof;
        Ok(false)
    }

    /// Handles CHALLENGE, and replies with the dialer's proof.
    fn challenge(
        &mut self,
        payload: &[u8],
        known_incarnation: &dyn Fn(NodeId) -> u64,
        out: &mut Vec<u8>,
    ) -> Result<bool, HandshakeError> {
        let mut reader = Reader::new(payload);
        let (chosen_version, last_seen_incarnation) = (reader.u16()?, reader.u64()?);
        let theirs = Introduction::decode(&mut reader)?;
        reader.expect_end()?;
        let version = common_version(self.own.identity.protocol_versions, theirs.identity.protocol_versions);
        self.incarnation_seen_by_dialer = known_incarnation(theirs.identity.node);
        self.check_peer(theirs, version, last_seen_incarnation)?;
        if version != Some(chosen_version) {
            return Err(HandshakeError::Malformed);
        }
        self.challenge = payload.to_vec();
        let mut proof = self.incarnation_seen_by_dialer.to_le_bytes().to_vec();
        proof.extend_from_slice(&self.proof(Role::Dialer).finalize().into_bytes());
        put_message(PROOF, &proof, out);
        self.state = State::AwaitingWelcome;
        Ok(false)
    }

    /// Verifies the dialer's proof. If both processes have the same node ID, the one that started later must
    /// exit.
    fn handle_proof(&mut self, payload: &[u8], out: &mut Vec<u8>) -> Result<bool, HandshakeError> {
        let (last_seen_incarnation, proof) =
            payload.split_first_chunk::<8>().ok_or(HandshakeError::Malformed)?;
        self.incarnation_seen_by_dialer = u64::from_le_bytes(*last_seen_incarnation);
        if let Some(alternate) = self.alternate_secret.take()
            && self.verify(Role::Dialer, proof).is_err()
        {
            self.secret = alternate;
        }
        if let Err(error) = self.verify(Role::Dialer, proof) {
            put_message(REFUSED, &[], out);
            return Err(error);
        }
        self.state = State::Finished;
        let (ours, Some(peer)) = (&self.own.identity, &mut self.peer) else {
            return Err(HandshakeError::Malformed);
        };
        peer.last_seen_incarnation = self.incarnation_seen_by_dialer;
        if peer.identity.node != ours.node {
            return Ok(true);
        }
        let id = ours.node;
        let age_rank = |identity: &NodeIdentity| (identity.uptime_ms, identity.instance_id);
        if age_rank(&peer.identity) > age_rank(ours) {
            return Err(HandshakeError::IdInUse { id });
        }
        self.reject(out);
        Err(HandshakeError::DuplicateProcess { id })
    }

    /// Checks that the remote end is a compatible peer, and records its identity.
    fn check_peer(
        &mut self,
        theirs: Introduction,
        protocol_version: Option<u16>,
        last_seen_incarnation: u64,
    ) -> Result<(), HandshakeError> {
        let (ours, worker) = (&self.own.identity, theirs.worker);
        let theirs = theirs.identity;
        if theirs.instance_id == ours.instance_id {
            return Err(HandshakeError::SelfConnection);
        }
        let Some(protocol_version) = protocol_version else {
            return Err(HandshakeError::UnsupportedVersion {
                ours: ours.protocol_versions,
                theirs: theirs.protocol_versions,
            });
        };
        if theirs.cluster_name != ours.cluster_name {
            let ours = ours.cluster_name.clone();
            return Err(HandshakeError::OtherClusterName { ours, theirs: theirs.cluster_name });
        }
        let is_either_without_cluster = theirs.cluster_id == 0 || ours.cluster_id == 0;
        if !is_either_without_cluster && theirs.cluster_id != ours.cluster_id {
            let (ours, theirs) = (ours.cluster_id, theirs.cluster_id);
            return Err(HandshakeError::OtherClusterId { ours, theirs });
        }
        self.peer =
            Some(AuthenticatedPeer { identity: theirs, worker, protocol_version, last_seen_incarnation });
        Ok(())
    }

    /// Computes the proof that the side with `role` must send.
    fn proof(&self, role: Role) -> Hmac<Sha256> {
        let mut mac = Hmac::<Sha256>::new_from_slice(&self.secret.0).expect("HMAC takes keys of any length");
        mac.update(PROOF_LABEL);
        mac.update(&[role as u8]);
        for part in [&self.hello, &self.challenge] {
            mac.update(&(part.len() as u64).to_le_bytes());
            mac.update(part);
        }
        mac.update(&self.incarnation_seen_by_dialer.to_le_bytes());
        mac
    }

    fn verify(&self, role: Role, proof: &[u8]) -> Result<(), HandshakeError> {
        self.proof(role).verify_slice(proof).map_err(|_| HandshakeError::WrongSecret)
    }
}

/// The role of a proof's sender.
#[derive(Clone, Copy)]
enum Role {
    Dialer = 1,
    Acceptor = 2,
    /// An acceptor that rejects the dialer with TAKEN.
    Rejecter = 3,
}

/// The newest version in both ranges.
fn common_version(ours: (u16, u16), theirs: (u16, u16)) -> Option<u16> {
    let newest = ours.1.min(theirs.1);
    (newest >= ours.0 && newest >= theirs.0).then_some(newest)
}

/// The identity, worker index and nonce that each side sends in its first message.
#[derive(Debug)]
struct Introduction {
    identity: NodeIdentity,
    worker: u16,
    nonce: Nonce,
}

impl Introduction {
    fn encode(&self, out: &mut Vec<u8>) {
        let identity = &self.identity;
        out.extend_from_slice(&identity.protocol_versions.0.to_le_bytes());
        out.extend_from_slice(&identity.protocol_versions.1.to_le_bytes());
        put_text(out, &identity.cluster_name);
        out.extend_from_slice(&identity.cluster_id.to_le_bytes());
        out.extend_from_slice(&identity.node.0.to_le_bytes());
        out.extend_from_slice(&identity.incarnation.to_le_bytes());
        out.extend_from_slice(&identity.instance_id.to_le_bytes());
        out.extend_from_slice(&identity.uptime_ms.to_le_bytes());
        out.extend_from_slice(&self.worker.to_le_bytes());
        out.extend_from_slice(&self.nonce);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Introduction, Malformed> {
        let identity = NodeIdentity {
            protocol_versions: (reader.u16()?, reader.u16()?),
            cluster_name: reader.text(CLUSTER_NAME_BYTES_MAX)?,
            cluster_id: reader.u128()?,
            node: NodeId::new(reader.u64()?).ok_or(Malformed)?,
            incarnation: reader.u64()?,
            instance_id: reader.u128()?,
            uptime_ms: reader.u64()?,
        };
        Ok(Introduction { identity, worker: reader.u16()?, nonce: reader.array()? })
    }
}

fn put_message(kind: u8, payload: &[u8], out: &mut Vec<u8>) {
    debug_assert!(
        HEADER_BYTES + payload.len() <= HANDSHAKE_BYTES_MAX,
        "a handshake message exceeds the size limit"
    );
    out.extend_from_slice(&MAGIC);
    out.push(kind);
    // The conversion cannot fail, because the length is at most `HANDSHAKE_BYTES_MAX`.
    out.extend_from_slice(&u16::try_from(payload.len()).unwrap_or(u16::MAX).to_le_bytes());
    out.extend_from_slice(payload);
}

/// The message at the start of `input`, or `None` if it is incomplete. Input in any other protocol is
/// rejected at the first byte that differs from [`MAGIC`]. Otherwise its bytes could be misread as a length,
/// and this node would wait for a payload that never arrives.
fn read_message(input: &[u8]) -> Result<Option<(u8, &[u8])>, HandshakeError> {
    if input.first() == Some(&RESP_ERROR_PREFIX) {
        return Err(HandshakeError::ClientPort);
    }
    if !input.iter().zip(&MAGIC).all(|(found, expected)| found == expected) {
        return Err(HandshakeError::Malformed);
    }
    let Some((header, after_header)) = input.split_first_chunk::<HEADER_BYTES>() else { return Ok(None) };
    let [_, _, _, _, _, kind, length_low, length_high] = *header;
    let length = usize::from(u16::from_le_bytes([length_low, length_high]));
    if HEADER_BYTES + length > HANDSHAKE_BYTES_MAX {
        return Err(HandshakeError::Malformed);
    }
    Ok(after_header.get(..length).map(|payload| (kind, payload)))
}

#[cfg(test)]
mod tests;
