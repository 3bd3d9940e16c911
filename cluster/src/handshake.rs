//! The handshake of a peer link: both sides prove that they know the cluster secret before anything else is said.
//!
//! ```text
//! dialler  → acceptor   HELLO      who I am, which protocol versions I speak, a nonce
//! dialler  ← acceptor   CHALLENGE  the version chosen, the latest start of you that I know, who I am, a nonce
//! dialler  → acceptor   PROOF      the latest start of you that I know, HMAC-SHA256(secret, label ‖ 1 ‖ all of that)
//! dialler  ← acceptor   WELCOME    HMAC-SHA256(secret, label ‖ 2 ‖ all of that)     or TAKEN (the same with 3) or REFUSED
//! ```
//! Mutual challenge and response as in ISO/IEC 9798-4 (three-pass mutual authentication with a keyed check value):
//! each proof covers the role, so that it cannot be reflected, and everything both sides said, so that neither nonces,
//! ids, names nor version range can be altered on the way. The dialler proves first: whoever only reaches the port
//! gets nothing to guess the secret from. Proofs are compared in constant time (the `hmac` crate). Without a secret
//! the proof is over the empty key, and proves nothing; servers then listen on loopback only, or go by certificates.
//!
//! The handshake authenticates the ends of the connection; it does not encrypt it. TLS is to go underneath.
//!
//! **While the secret changes** an acceptor may [take a second one](Handshake::taking_also), and answers by the one that was proven.
//!
//! **One process of each node.** Two processes run under one id when a data directory was copied. Whoever has proven to be
//! another one than the process that the acceptor knows to be alive is told TAKEN, and ends. If the two meet each other, the
//! one that was started later ends.
//!
//! **What a node may have forgotten.** Each side also tells the other the latest [start](crate::starts) of it that it has
//! heard of. Who does not know it runs on an older copy of its data directory, and learns that before anything is asked.
//!
//! Each message is `"GYRE\n" | type: u8 | payload length: u16 | payload`, at most [`HANDSHAKE_BYTES_MAX`] in all, little-
//! endian. What follows the last message on the connection are [frames](crate::frame). The line feed has a port for clients,
//! ours or that of a Redis server, answer at once with an error.

use std::fmt;

use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;

use crate::node::NodeId;
use crate::topology::CLUSTER_NAME_BYTES_MAX;
use crate::wire::{Malformed, Reader, put_text};

/// The oldest protocol version that this build speaks.
pub const PROTOCOL_VERSION_MIN: u16 = 2;
/// The newest protocol version that this build speaks.
pub const PROTOCOL_VERSION_MAX: u16 = 2;
/// The most bytes of one message of the handshake.
pub const HANDSHAKE_BYTES_MAX: usize = 1_024;

const MAGIC: [u8; 5] = *b"GYRE\n";
const HEAD_BYTES: usize = 8;
const HELLO: u8 = 1;
const CHALLENGE: u8 = 2;
const PROOF: u8 = 3;
const WELCOME: u8 = 4;
const REFUSED: u8 = 5;
const TAKEN: u8 = 6;
/// What an error reply to a client begins with.
const ERROR_REPLY: u8 = b'-';
const PROOF_LABEL: &[u8] = b"gyre peer handshake, proof 1";

/// Random bytes, never used twice.
pub type Nonce = [u8; 32];

/// The cluster secret. Its bytes never show in logs.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Secret(pub Vec<u8>);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "Secret(none)" } else { "Secret(…)" })
    }
}

/// What a node says of itself to every peer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The name of the cluster it was configured for, at most [`CLUSTER_NAME_BYTES_MAX`].
    pub cluster_name: String,
    /// The cluster it belongs to; 0 while it is fresh.
    pub cluster_id: u128,
    pub node: NodeId,
    pub incarnation: u64,
    /// Random, drawn when the process started: tells a node that dials itself from two nodes of one id.
    pub instance: u128,
    /// How long ago the process started, in milliseconds.
    pub age_ms: u64,
    /// The oldest and newest protocol versions it speaks.
    pub versions: (u16, u16),
}

/// The other end of a link, proven to know the secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    pub identity: Identity,
    /// Which of its workers holds the link: 0 has the control plane, the others serve clients.
    pub worker: u16,
    /// The protocol version to speak.
    pub version: u16,
    /// The latest incarnation of this node that the peer has heard of; 0 if none.
    pub knows: u64,
}

/// The worker to which a link goes that `worker` of another node has made, where there are so many `workers` for clients. Both
/// links between partners lead to the same two, so that what one asks and what it answers go together; and what the control
/// planes say waits behind no request.
pub fn partner(worker: u16, workers: u16) -> u16 {
    worker.checked_sub(1).map_or(0, |number| 1 + number % workers.max(1))
}

/// Why a link does not come about.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HandshakeError {
    /// The secrets differ, or only one side has one.
    #[error(
        "the peer does not know our cluster secret: cluster-secret, or without it requirepass, must be the same on all nodes"
    )]
    WrongSecret,
    /// The peer was configured for a cluster of another name.
    #[error("the peer belongs to the cluster named {theirs:?}, this node to {ours:?}")]
    OtherClusterName {
        /// This node's cluster name.
        ours: String,
        theirs: String,
    },
    /// The peer belongs to another cluster that happens to have the same name.
    #[error("the peer belongs to cluster {theirs:032x}, this node to {ours:032x}")]
    OtherClusterId {
        /// This node's cluster.
        ours: u128,
        theirs: u128,
    },
    /// No protocol version is spoken by both.
    #[error("the peer speaks protocol versions {}–{}, this node {}–{}; to move data between such versions, use `gyre export` and `gyre import`", theirs.0, theirs.1, ours.0, ours.1)]
    UnsupportedVersion {
        /// This node's oldest and newest version.
        ours: (u16, u16),
        theirs: (u16, u16),
    },
    /// The node has dialled itself, as it does when the seeds name it.
    #[error("the peer is this node itself")]
    SelfConnection,
    /// Another process of this node belongs to the cluster, or was there before: this one must end.
    #[error(
        "another process runs as node {id}, and was there before this one: this data directory is a copy of its. To try a \
         backup, start it with --new-cluster; it is a cluster of its own then"
    )]
    Taken {
        /// The id of both.
        id: NodeId,
    },
    /// The other end is a later process of this very node. It is told to end.
    #[error(
        "a second process of this node, {id}, is told to end: its data directory is a copy of this one's"
    )]
    Twin {
        /// The id of both.
        id: NodeId,
    },
    /// The other end answers clients.
    #[error(
        "that is a port for clients; peers have one of their own, 10000 higher unless `peer-port` is set"
    )]
    ClientPort,
    /// The bytes are no handshake, or out of turn.
    #[error("the other end does not speak Gyre's peer protocol")]
    Malformed,
}

impl From<Malformed> for HandshakeError {
    fn from(_: Malformed) -> HandshakeError {
        HandshakeError::Malformed
    }
}

/// What [`Handshake::receive`] made of the input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Progress {
    /// How many bytes of the input are done with.
    pub consumed: usize,
    /// The peer, once both proofs are made. The bytes after `consumed` are then frames.
    pub peer: Option<Peer>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// On a node with so many workers for clients.
    AwaitsHello {
        workers: u16,
    },
    AwaitsChallenge,
    AwaitsProof,
    AwaitsWelcome,
    Over,
}

/// One side of one handshake. Feed it what arrives; send what it appends to `out`, also when it fails. The side that was
/// dialled has the last word: once it has the peer, it either [welcomes](Handshake::welcome) it or [turns it
/// away](Handshake::turn_away).
#[derive(Debug)]
pub struct Handshake {
    own: Introduction,
    secret: Secret,
    /// What a dialler may prove instead.
    also: Option<Secret>,
    state: State,
    /// The payloads of HELLO and CHALLENGE, which the proofs cover.
    hello: Vec<u8>,
    challenge: Vec<u8>,
    /// The latest incarnation of the acceptor that the dialler has heard of, as its PROOF says.
    dialler_knows: u64,
    peer: Option<Peer>,
}

impl Handshake {
    /// Begins the handshake of a connection this node has opened. `nonce` is fresh random bytes.
    #[must_use]
    pub fn dial(own: &Identity, worker: u16, secret: &Secret, nonce: Nonce, out: &mut Vec<u8>) -> Handshake {
        let mut handshake = Handshake::new(own, worker, secret, nonce, State::AwaitsChallenge);
        handshake.own.encode(&mut handshake.hello);
        put_message(HELLO, &handshake.hello, out);
        handshake
    }

    /// Begins the handshake of a connection this node has accepted, which goes to the [partner](partner) of whoever dials
    /// among its `workers` for clients. `nonce` is fresh random bytes.
    pub fn accept(own: &Identity, workers: u16, secret: &Secret, nonce: Nonce) -> Handshake {
        Handshake::new(own, 0, secret, nonce, State::AwaitsHello { workers })
    }

    /// Lets the dialler prove `other` in place of the secret. An empty one is none.
    #[must_use]
    pub fn taking_also(self, other: Secret) -> Handshake {
        Handshake { also: (!other.0.is_empty()).then_some(other), ..self }
    }

    fn new(own: &Identity, worker: u16, secret: &Secret, nonce: Nonce, state: State) -> Handshake {
        let own = Introduction { identity: own.clone(), worker, nonce };
        let (secret, hello, challenge) = (secret.clone(), Vec::new(), Vec::new());
        Handshake { own, secret, also: None, state, hello, challenge, dialler_knows: 0, peer: None }
    }

    /// Takes what has arrived, beginning where the last call's `consumed` ended, and appends answers to `out`. `heard`
    /// tells the latest incarnation of a node that this one has heard of, 0 if none.
    ///
    /// # Errors
    /// [`HandshakeError`]: send what is in `out` and close. Every later call fails too.
    pub fn receive(
        &mut self,
        input: &[u8],
        heard: &dyn Fn(NodeId) -> u64,
        out: &mut Vec<u8>,
    ) -> Result<Progress, HandshakeError> {
        let mut consumed = 0;
        while let Some((kind, payload)) = read_message(input.get(consumed..).unwrap_or_default())? {
            consumed += HEAD_BYTES + payload.len();
            match self.message(kind, payload, heard, out) {
                Ok(false) => {}
                Ok(true) => return Ok(Progress { consumed, peer: self.peer.take() }),
                Err(error) => {
                    self.state = State::Over;
                    return Err(error);
                }
            }
        }
        Ok(Progress { consumed, peer: None })
    }

    /// Who the other side says to be, once it has said so. Proven only when the handshake is complete.
    pub fn met(&self) -> Option<NodeId> {
        self.peer.as_ref().map(|peer| peer.identity.node)
    }

    /// Takes the peer in that has dialled this node: the last word of a handshake. Appends it to `out`.
    pub fn welcome(&self, out: &mut Vec<u8>) {
        put_message(WELCOME, &self.proof(Role::Acceptor).finalize().into_bytes(), out);
    }

    /// Tells the peer that has dialled this node to end, since another process of its id lives: the last word of a
    /// handshake. Appends it to `out`.
    pub fn turn_away(&self, out: &mut Vec<u8>) {
        put_message(TAKEN, &self.proof(Role::Refuser).finalize().into_bytes(), out);
    }

    /// Answers whether the handshake is complete.
    fn message(
        &mut self,
        kind: u8,
        payload: &[u8],
        heard: &dyn Fn(NodeId) -> u64,
        out: &mut Vec<u8>,
    ) -> Result<bool, HandshakeError> {
        match (self.state, kind) {
            (State::AwaitsHello { workers }, HELLO) => self.hello(workers, payload, heard, out),
            (State::AwaitsChallenge, CHALLENGE) => self.challenge(payload, heard, out),
            (State::AwaitsProof, PROOF) => self.proven(payload, out),
            (State::AwaitsWelcome, WELCOME) => {
                self.verify(Role::Acceptor, payload)?;
                self.state = State::Over;
                Ok(true)
            }
            (State::AwaitsWelcome, TAKEN) => {
                self.verify(Role::Refuser, payload)?;
                Err(HandshakeError::Taken { id: self.own.identity.node })
            }
            (State::AwaitsWelcome, REFUSED) => Err(HandshakeError::WrongSecret),
            _ => Err(HandshakeError::Malformed),
        }
    }

    /// The acceptor introduces itself whether or not it likes the dialler, who so finds out the reason by itself.
    fn hello(
        &mut self,
        workers: u16,
        payload: &[u8],
        heard: &dyn Fn(NodeId) -> u64,
        out: &mut Vec<u8>,
    ) -> Result<bool, HandshakeError> {
        let mut reader = Reader::new(payload);
        let theirs = Introduction::decode(&mut reader)?;
        reader.end()?;
        self.own.worker = partner(theirs.worker, workers);
        let version = common_version(self.own.identity.versions, theirs.identity.versions);
        self.hello = payload.to_vec();
        self.challenge.extend_from_slice(&version.unwrap_or(0).to_le_bytes());
        self.challenge.extend_from_slice(&heard(theirs.identity.node).to_le_bytes());
        self.own.encode(&mut self.challenge);
        put_message(CHALLENGE, &self.challenge, out);
        // What it knows comes with its proof.
        self.meet(theirs, version, 0)?;
        self.state = State::AwaitsProof;
        Ok(false)
    }

    fn challenge(
        &mut self,
        payload: &[u8],
        heard: &dyn Fn(NodeId) -> u64,
        out: &mut Vec<u8>,
    ) -> Result<bool, HandshakeError> {
        let mut reader = Reader::new(payload);
        let (chosen, knows) = (reader.u16()?, reader.u64()?);
        let theirs = Introduction::decode(&mut reader)?;
        reader.end()?;
        let version = common_version(self.own.identity.versions, theirs.identity.versions);
        self.dialler_knows = heard(theirs.identity.node);
        self.meet(theirs, version, knows)?;
        if version != Some(chosen) {
            return Err(HandshakeError::Malformed);
        }
        self.challenge = payload.to_vec();
        let mut proof = self.dialler_knows.to_le_bytes().to_vec();
        proof.extend_from_slice(&self.proof(Role::Dialler).finalize().into_bytes());
        put_message(PROOF, &proof, out);
        self.state = State::AwaitsWelcome;
        Ok(false)
    }

    /// The dialler has proven who it is, or not. Of two processes of one node the one that was started later ends.
    fn proven(&mut self, payload: &[u8], out: &mut Vec<u8>) -> Result<bool, HandshakeError> {
        let (knows, proof) = payload.split_first_chunk::<8>().ok_or(HandshakeError::Malformed)?;
        self.dialler_knows = u64::from_le_bytes(*knows);
        if let Some(other) = self.also.take()
            && self.verify(Role::Dialler, proof).is_err()
        {
            self.secret = other;
        }
        if let Err(wrong) = self.verify(Role::Dialler, proof) {
            put_message(REFUSED, &[], out);
            return Err(wrong);
        }
        self.state = State::Over;
        let (ours, Some(peer)) = (&self.own.identity, &mut self.peer) else {
            return Err(HandshakeError::Malformed);
        };
        peer.knows = self.dialler_knows;
        if peer.identity.node != ours.node {
            return Ok(true);
        }
        let id = ours.node;
        let order = |identity: &Identity| (identity.age_ms, identity.instance);
        if order(&peer.identity) > order(ours) {
            return Err(HandshakeError::Taken { id });
        }
        self.turn_away(out);
        Err(HandshakeError::Twin { id })
    }

    /// Checks whether the other side may be a peer of this node at all.
    fn meet(&mut self, theirs: Introduction, version: Option<u16>, knows: u64) -> Result<(), HandshakeError> {
        let (ours, worker) = (&self.own.identity, theirs.worker);
        let theirs = theirs.identity;
        if theirs.instance == ours.instance {
            return Err(HandshakeError::SelfConnection);
        }
        let Some(version) = version else {
            return Err(HandshakeError::UnsupportedVersion { ours: ours.versions, theirs: theirs.versions });
        };
        if theirs.cluster_name != ours.cluster_name {
            let ours = ours.cluster_name.clone();
            return Err(HandshakeError::OtherClusterName { ours, theirs: theirs.cluster_name });
        }
        let is_one_fresh = theirs.cluster_id == 0 || ours.cluster_id == 0;
        if !is_one_fresh && theirs.cluster_id != ours.cluster_id {
            let (ours, theirs) = (ours.cluster_id, theirs.cluster_id);
            return Err(HandshakeError::OtherClusterId { ours, theirs });
        }
        self.peer = Some(Peer { identity: theirs, worker, version, knows });
        Ok(())
    }

    fn proof(&self, role: Role) -> Hmac<Sha256> {
        let mut mac = Hmac::<Sha256>::new_from_slice(&self.secret.0).expect("HMAC takes keys of any length");
        mac.update(PROOF_LABEL);
        mac.update(&[role as u8]);
        for part in [&self.hello, &self.challenge] {
            mac.update(&(part.len() as u64).to_le_bytes());
            mac.update(part);
        }
        mac.update(&self.dialler_knows.to_le_bytes());
        mac
    }

    fn verify(&self, role: Role, proof: &[u8]) -> Result<(), HandshakeError> {
        self.proof(role).verify_slice(proof).map_err(|_| HandshakeError::WrongSecret)
    }
}

/// Who makes a proof.
#[derive(Clone, Copy)]
enum Role {
    Dialler = 1,
    Acceptor = 2,
    /// The acceptor that turns the dialler away.
    Refuser = 3,
}

/// The newest version in both ranges.
fn common_version(ours: (u16, u16), theirs: (u16, u16)) -> Option<u16> {
    let newest = ours.1.min(theirs.1);
    (newest >= ours.0 && newest >= theirs.0).then_some(newest)
}

/// What each side says first.
#[derive(Debug)]
struct Introduction {
    identity: Identity,
    worker: u16,
    nonce: Nonce,
}

impl Introduction {
    fn encode(&self, out: &mut Vec<u8>) {
        let Identity { cluster_name, cluster_id, node, incarnation, instance, age_ms, versions } =
            &self.identity;
        out.extend_from_slice(&versions.0.to_le_bytes());
        out.extend_from_slice(&versions.1.to_le_bytes());
        put_text(out, cluster_name);
        out.extend_from_slice(&cluster_id.to_le_bytes());
        out.extend_from_slice(&node.0.to_le_bytes());
        out.extend_from_slice(&incarnation.to_le_bytes());
        out.extend_from_slice(&instance.to_le_bytes());
        out.extend_from_slice(&age_ms.to_le_bytes());
        out.extend_from_slice(&self.worker.to_le_bytes());
        out.extend_from_slice(&self.nonce);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Introduction, Malformed> {
        let identity = Identity {
            versions: (reader.u16()?, reader.u16()?),
            cluster_name: reader.text(CLUSTER_NAME_BYTES_MAX)?,
            cluster_id: reader.u128()?,
            node: NodeId::new(reader.u64()?).ok_or(Malformed)?,
            incarnation: reader.u64()?,
            instance: reader.u128()?,
            age_ms: reader.u64()?,
        };
        Ok(Introduction { identity, worker: reader.u16()?, nonce: reader.array()? })
    }
}

fn put_message(kind: u8, payload: &[u8], out: &mut Vec<u8>) {
    debug_assert!(HEAD_BYTES + payload.len() <= HANDSHAKE_BYTES_MAX, "every message fits the bound");
    out.extend_from_slice(&MAGIC);
    out.push(kind);
    // At most HANDSHAKE_BYTES_MAX.
    out.extend_from_slice(&u16::try_from(payload.len()).unwrap_or(u16::MAX).to_le_bytes());
    out.extend_from_slice(payload);
}

/// The message at the start of `input`, or `None` while it is unfinished. Foreign bytes are refused from the first
/// one on, before they can pretend to be a long message.
fn read_message(input: &[u8]) -> Result<Option<(u8, &[u8])>, HandshakeError> {
    if input.first() == Some(&ERROR_REPLY) {
        return Err(HandshakeError::ClientPort);
    }
    if !input.iter().zip(&MAGIC).all(|(found, expected)| found == expected) {
        return Err(HandshakeError::Malformed);
    }
    let Some((head, rest)) = input.split_first_chunk::<HEAD_BYTES>() else { return Ok(None) };
    let [_, _, _, _, _, kind, l0, l1] = *head;
    let length = usize::from(u16::from_le_bytes([l0, l1]));
    if HEAD_BYTES + length > HANDSHAKE_BYTES_MAX {
        return Err(HandshakeError::Malformed);
    }
    Ok(rest.get(..length).map(|payload| (kind, payload)))
}

#[cfg(test)]
mod tests;
