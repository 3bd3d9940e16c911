//! Handshake tests: peers of one cluster connect, and all others are rejected with a specific error.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

fn identity(node: u64) -> NodeIdentity {
    NodeIdentity {
        cluster_name: "test".into(),
        cluster_id: 0,
        node: NodeId(node),
        incarnation: node * 10,
        instance: u128::from(node) << 64 | 5,
        uptime_ms: 1_000,
        versions: (1, 3),
    }
}

fn secret(text: &str) -> ClusterSecret {
    ClusterSecret(text.as_bytes().to_vec())
}

/// The latest incarnation of `node` that each side knows.
fn known_incarnation(node: NodeId) -> u64 {
    node.0 * 7
}

type Outcome = Result<AuthenticatedPeer, HandshakeError>;

/// Runs a handshake, delivering `read_size` bytes at a time. Returns the dialer's and the acceptor's outcome.
fn run(
    dialer: (&NodeIdentity, &ClusterSecret),
    acceptor: (&NodeIdentity, &ClusterSecret),
    read_size: usize,
) -> (Outcome, Outcome) {
    run_with(dialer, acceptor, read_size, Handshake::welcome)
}

/// Like [`run`], but `finish` writes the acceptor's final message.
fn run_with(
    dialer: (&NodeIdentity, &ClusterSecret),
    acceptor: (&NodeIdentity, &ClusterSecret),
    read_size: usize,
    finish: fn(&Handshake, &mut Vec<u8>),
) -> (Outcome, Outcome) {
    let mut to_acceptor = Vec::new();
    let mut to_dialer = Vec::new();
    let mut d = Handshake::dial(dialer.0, 4, dialer.1, [1; 32], &mut to_acceptor);
    let mut a = Handshake::accept(acceptor.0, 3, acceptor.1, [2; 32]);
    let (mut d_end, mut a_end) = (None, None);
    let (mut d_inbox, mut a_inbox) = (Vec::new(), Vec::new());
    for _ in 0..10_000 {
        let step = |side: &mut Handshake, wire: &mut Vec<u8>, inbox: &mut Vec<u8>, out: &mut Vec<u8>| {
            inbox.extend(wire.drain(..read_size.min(wire.len())));
            match side.receive(inbox, &known_incarnation, out) {
                Ok(progress) => {
                    inbox.drain(..progress.consumed);
                    progress.peer.map(Ok)
                }
                Err(error) => Some(Err(error)),
            }
        };
        if a_end.is_none() {
            a_end = step(&mut a, &mut to_acceptor, &mut a_inbox, &mut to_dialer);
            if let Some(Ok(_)) = a_end {
                finish(&a, &mut to_dialer);
            }
        }
        if d_end.is_none() {
            d_end = step(&mut d, &mut to_dialer, &mut d_inbox, &mut to_acceptor);
        }
    }
    // A side that receives nothing more would see the connection close.
    (d_end.unwrap_or(Err(HandshakeError::Malformed)), a_end.unwrap_or(Err(HandshakeError::Malformed)))
}

#[test]
fn peers_of_one_cluster_authenticate_and_exchange_identities() {
    let (one, two) = (identity(1), NodeIdentity { versions: (2, 9), cluster_id: 4, ..identity(2) });
    for text in ["", "a secret"] {
        for read_size in [1, 7, 1_000] {
            let (d, a) = run((&one, &secret(text)), (&two, &secret(text)), read_size);
            assert_eq!(
                d,
                Ok(AuthenticatedPeer {
                    identity: two.clone(),
                    worker: 1,
                    version: 3,
                    last_seen_incarnation: 7
                })
            );
            assert_eq!(
                a,
                Ok(AuthenticatedPeer {
                    identity: one.clone(),
                    worker: 4,
                    version: 3,
                    last_seen_incarnation: 14
                })
            );
        }
    }
}

#[test]
fn a_wrong_or_missing_secret_is_rejected_on_both_sides() {
    for (ours, theirs) in [("a", "b"), ("a", ""), ("", "b")] {
        let (d, a) = run((&identity(1), &secret(ours)), (&identity(2), &secret(theirs)), 100);
        assert_eq!((d, a), (Err(HandshakeError::WrongSecret), Err(HandshakeError::WrongSecret)));
    }
}

#[test]
fn the_alternate_secret_is_accepted_unless_it_is_empty() {
    let connect = |proven: &str, alternate: &str| -> Result<bool, HandshakeError> {
        let [mut hello, mut challenge, mut proof, mut welcome] = [const { Vec::new() }; 4];
        let mut d = Handshake::dial(&identity(1), 0, &secret(proven), [1; 32], &mut hello);
        let mut a = Handshake::accept(&identity(2), 1, &secret("old"), [2; 32])
            .with_alternate_secret(secret(alternate));
        a.receive(&hello, &known_incarnation, &mut challenge)?;
        d.receive(&challenge, &known_incarnation, &mut proof)?;
        a.receive(&proof, &known_incarnation, &mut welcome)?;
        a.welcome(&mut welcome);
        Ok(d.receive(&welcome, &known_incarnation, &mut Vec::new())
            .is_ok_and(|progress| progress.peer.is_some()))
    };
    assert_eq!((connect("old", "new"), connect("new", "new")), (Ok(true), Ok(true)));
    for (proven, alternate) in [("other", "new"), ("", "new"), ("new", ""), ("", "")] {
        assert_eq!(connect(proven, alternate), Err(HandshakeError::WrongSecret), "{proven:?} {alternate:?}");
    }
}

#[test]
fn both_sides_learn_why_they_cannot_be_peers() {
    let assert_rejected =
        |other: NodeIdentity, ours: NodeIdentity, error: HandshakeError, mirrored: HandshakeError| {
            let (d, a) = run((&ours, &secret("s")), (&other, &secret("s")), 100);
            assert_eq!((d, a), (Err(error), Err(mirrored)));
        };
    let name = |ours: &str, theirs: &str| HandshakeError::OtherClusterName {
        ours: ours.into(),
        theirs: theirs.into(),
    };
    assert_rejected(
        NodeIdentity { cluster_name: "prod".into(), ..identity(2) },
        identity(1),
        name("test", "prod"),
        name("prod", "test"),
    );
    let in_cluster = |cluster_id, node| NodeIdentity { cluster_id, ..identity(node) };
    assert_rejected(
        in_cluster(8, 2),
        in_cluster(7, 1),
        HandshakeError::OtherClusterId { ours: 7, theirs: 8 },
        HandshakeError::OtherClusterId { ours: 8, theirs: 7 },
    );
    assert_rejected(
        NodeIdentity { versions: (4, 6), ..identity(2) },
        identity(1),
        HandshakeError::UnsupportedVersion { ours: (1, 3), theirs: (4, 6) },
        HandshakeError::UnsupportedVersion { ours: (4, 6), theirs: (1, 3) },
    );
    assert_rejected(identity(1), identity(1), HandshakeError::SelfConnection, HandshakeError::SelfConnection);
}

#[test]
fn the_newer_of_two_processes_with_one_id_exits_whichever_dials() {
    let (old, young) = (identity(1), NodeIdentity { instance: 99, uptime_ms: 10, ..identity(1) });
    let (in_use, duplicate) =
        (HandshakeError::IdInUse { id: NodeId(1) }, HandshakeError::DuplicateProcess { id: NodeId(1) });
    let key = secret("s");
    assert_eq!(run((&young, &key), (&old, &key), 100), (Err(in_use.clone()), Err(duplicate)));
    let (dialer, acceptor) = run((&old, &key), (&young, &key), 100);
    assert_eq!(acceptor, Err(in_use));
    assert_eq!(dialer, Err(HandshakeError::Malformed), "the older process gets no reply and keeps running");
}

#[test]
fn a_rejected_dialer_learns_that_its_id_is_in_use() {
    let (one, two, key) = (identity(1), identity(2), secret("s"));
    let (dialer, _) = run_with((&one, &key), (&two, &key), 100, Handshake::reject);
    assert_eq!(dialer, Err(HandshakeError::IdInUse { id: NodeId(1) }));
    // TAKEN is valid only with a proof of the secret.
    let (dialer, _) = run_with((&one, &key), (&two, &key), 100, |_, out| put_message(TAKEN, &[0; 32], out));
    assert_eq!(dialer, Err(HandshakeError::WrongSecret));
}

#[test]
fn a_client_port_is_recognized_by_its_error_reply() {
    let mut hello = Vec::new();
    let mut dialer = Handshake::dial(&identity(1), 0, &secret("s"), [3; 32], &mut hello);
    // Redis and Gyre reply to a client after each complete line.
    assert!(hello.starts_with(b"GYRE\n"));
    let response = dialer.receive(b"-ERR unknown command", &known_incarnation, &mut Vec::new());
    assert_eq!(response, Err(HandshakeError::ClientPort));
}

#[test]
fn a_proof_cannot_be_reflected() {
    // An attacker without the secret replies with the victim's own proof.
    let (victim, key) = (identity(1), secret("s"));
    let (mut hello, mut proof, mut out) = (Vec::new(), Vec::new(), Vec::new());
    let mut dialer = Handshake::dial(&victim, 0, &key, [3; 32], &mut hello);
    let mut challenge = [&[1, 0][..], &[0; 8]].concat();
    Introduction { identity: NodeIdentity { versions: (1, 1), ..identity(2) }, worker: 0, nonce: [4; 32] }
        .encode(&mut challenge);
    let mut message = Vec::new();
    put_message(CHALLENGE, &challenge, &mut message);
    dialer.receive(&message, &known_incarnation, &mut proof).unwrap();
    let mut welcome = Vec::new();
    put_message(WELCOME, &proof[HEADER_BYTES + 8..], &mut welcome);
    assert_eq!(dialer.receive(&welcome, &known_incarnation, &mut out), Err(HandshakeError::WrongSecret));
    assert_eq!(
        dialer.receive(&welcome, &known_incarnation, &mut out),
        Err(HandshakeError::Malformed),
        "a failed handshake stays failed"
    );
}

#[test]
fn altering_any_byte_of_hello_invalidates_the_proof() {
    let (one, two, key) = (identity(1), identity(2), secret("s"));
    let mut hello = Vec::new();
    let _ = Handshake::dial(&one, 1, &key, [1; 32], &mut hello);
    for at in HEADER_BYTES..hello.len() {
        let (mut first, mut challenge) = (Vec::new(), Vec::new());
        let mut d = Handshake::dial(&one, 1, &key, [1; 32], &mut first);
        let mut a = Handshake::accept(&two, 2, &key, [2; 32]);
        first[at] ^= 1;
        let (mut proof, mut response) = (Vec::new(), Vec::new());
        let result = a
            .receive(&first, &known_incarnation, &mut challenge)
            .and_then(|_| d.receive(&challenge, &known_incarnation, &mut proof))
            .and_then(|_| a.receive(&proof, &known_incarnation, &mut response));
        assert!(result.is_err(), "byte {at}");
    }
}

#[test]
fn other_protocols_are_rejected_at_the_first_mismatching_byte() {
    for bytes in [&b"*"[..], b"GET / HTTP/1.1", b"\x16\x03\x01", b"GYRE\n\x01\xff\xff", b"GYRE\n\x09\0\0"] {
        let mut a = Handshake::accept(&identity(1), 0, &ClusterSecret::default(), [0; 32]);
        assert_eq!(a.receive(bytes, &known_incarnation, &mut Vec::new()), Err(HandshakeError::Malformed));
    }
}

#[test]
fn the_longest_message_fits_the_bound() {
    let long = NodeIdentity { cluster_name: "x".repeat(CLUSTER_NAME_BYTES_MAX), ..identity(1) };
    let mut out = Vec::new();
    let _ = Handshake::dial(&long, 0, &ClusterSecret::default(), [0; 32], &mut out);
    assert!(out.len() + 10 <= HANDSHAKE_BYTES_MAX);
}

#[test]
fn debug_output_hides_the_secret() {
    assert!(!format!("{:?}", secret("hunter2")).contains("hunter"));
}

proptest! {
    #[test]
    fn random_input_never_authenticates(kind in 0u8..7, payload in vec(any::<u8>(), 0..300), dials: bool) {
        let mut out = Vec::new();
        let mut side = if dials {
            Handshake::dial(&identity(1), 0, &secret("s"), [0; 32], &mut out)
        } else {
            Handshake::accept(&identity(1), 0, &secret("s"), [0; 32])
        };
        let mut bytes = Vec::new();
        put_message(kind, &payload, &mut bytes);
        for _ in 0..3 {
            if let Ok(progress) = side.receive(&bytes, &known_incarnation, &mut out) {
                prop_assert!(progress.peer.is_none());
            }
        }
    }
}
