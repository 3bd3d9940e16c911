//! Handshake tests: nodes of the same cluster can connect to each other, and every other connection is
//! rejected with a specific error.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

/// The identity of the node with the ID `node`. It supports the protocol versions 1 to 3.
fn identity(node: u64) -> NodeIdentity {
    NodeIdentity {
        cluster_name: "test".into(),
        cluster_id: 0,
        node: NodeId(node),
        incarnation: node * 10,
        instance_id: u128::from(node) << 64 | 5,
        uptime_ms: 1_000,
        protocol_versions: (1, 3),
    }
}

fn secret(text: &str) -> ClusterSecret {
    ClusterSecret(text.as_bytes().to_vec())
}

/// The last incarnation number of `node` that its peer claims to have seen. The value is arbitrary.
fn known_incarnation(node: NodeId) -> u64 {
    node.0 * 7
}

type Outcome = Result<AuthenticatedPeer, HandshakeError>;

/// Runs a handshake, delivering `read_size` bytes at a time. Returns the outcomes at the dialer, which opens
/// the connection, and at the acceptor.
fn run_handshake(
    dialer: (&NodeIdentity, &ClusterSecret),
    acceptor: (&NodeIdentity, &ClusterSecret),
    read_size: usize,
) -> (Outcome, Outcome) {
    run_handshake_with(dialer, acceptor, read_size, Handshake::welcome)
}

/// Like [`run_handshake`], but `finish` writes the acceptor's final message.
fn run_handshake_with(
    dialer: (&NodeIdentity, &ClusterSecret),
    acceptor: (&NodeIdentity, &ClusterSecret),
    read_size: usize,
    finish: fn(&Handshake, &mut Vec<u8>),
) -> (Outcome, Outcome) {
    let mut to_acceptor = Vec::new();
    let mut to_dialer = Vec::new();
    let mut dialer_side = Handshake::dial(dialer.0, 4, dialer.1, [1; 32], &mut to_acceptor);
    let mut acceptor_side = Handshake::accept(acceptor.0, 3, acceptor.1, [2; 32]);
    let (mut dialer_outcome, mut acceptor_outcome) = (None, None);
    let (mut dialer_inbox, mut acceptor_inbox) = (Vec::new(), Vec::new());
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
        if acceptor_outcome.is_none() {
            acceptor_outcome =
                step(&mut acceptor_side, &mut to_acceptor, &mut acceptor_inbox, &mut to_dialer);
            if let Some(Ok(_)) = acceptor_outcome {
                finish(&acceptor_side, &mut to_dialer);
            }
        }
        if dialer_outcome.is_none() {
            dialer_outcome = step(&mut dialer_side, &mut to_dialer, &mut dialer_inbox, &mut to_acceptor);
        }
    }
    // If one side gives up without replying, the other is left waiting. On a real network, the waiting side
    // would see the connection close. Here, its outcome is reported as `Malformed`.
    (
        dialer_outcome.unwrap_or(Err(HandshakeError::Malformed)),
        acceptor_outcome.unwrap_or(Err(HandshakeError::Malformed)),
    )
}

#[test]
fn peers_of_one_cluster_authenticate_and_exchange_identities() {
    let (node_one, node_two) =
        (identity(1), NodeIdentity { protocol_versions: (2, 9), cluster_id: 4, ..identity(2) });
    for text in ["", "a secret"] {
        for read_size in [1, 7, 1_000] {
            let (dialer_side, acceptor_side) =
                run_handshake((&node_one, &secret(text)), (&node_two, &secret(text)), read_size);
            assert_eq!(
                dialer_side,
                Ok(AuthenticatedPeer {
                    identity: node_two.clone(),
                    worker: 1,
                    protocol_version: 3,
                    last_seen_incarnation: 7
                })
            );
            assert_eq!(
                acceptor_side,
                Ok(AuthenticatedPeer {
                    identity: node_one.clone(),
                    worker: 4,
                    protocol_version: 3,
                    last_seen_incarnation: 14
                })
            );
        }
    }
}

#[test]
fn a_wrong_or_missing_secret_is_rejected_on_both_sides() {
    for (dialer_secret, acceptor_secret) in [("a", "b"), ("a", ""), ("", "b")] {
        let (dialer_side, acceptor_side) = run_handshake(
            (&identity(1), &secret(dialer_secret)),
            (&identity(2), &secret(acceptor_secret)),
            100,
        );
        assert_eq!(
            (dialer_side, acceptor_side),
            (Err(HandshakeError::WrongSecret), Err(HandshakeError::WrongSecret))
        );
    }
}

#[test]
fn the_alternate_secret_is_accepted_unless_it_is_empty() {
    let connect = |dialer_secret: &str, alternate: &str| -> Result<bool, HandshakeError> {
        let [mut hello, mut challenge, mut proof, mut welcome] = [const { Vec::new() }; 4];
        let mut dialer_side = Handshake::dial(&identity(1), 0, &secret(dialer_secret), [1; 32], &mut hello);
        let mut acceptor_side = Handshake::accept(&identity(2), 1, &secret("old"), [2; 32])
            .with_alternate_secret(secret(alternate));
        acceptor_side.receive(&hello, &known_incarnation, &mut challenge)?;
        dialer_side.receive(&challenge, &known_incarnation, &mut proof)?;
        acceptor_side.receive(&proof, &known_incarnation, &mut welcome)?;
        acceptor_side.welcome(&mut welcome);
        Ok(dialer_side
            .receive(&welcome, &known_incarnation, &mut Vec::new())
            .is_ok_and(|progress| progress.peer.is_some()))
    };
    assert_eq!((connect("old", "new"), connect("new", "new")), (Ok(true), Ok(true)));
    for (dialer_secret, alternate) in [("other", "new"), ("", "new"), ("new", ""), ("", "")] {
        assert_eq!(
            connect(dialer_secret, alternate),
            Err(HandshakeError::WrongSecret),
            "{dialer_secret:?} {alternate:?}"
        );
    }
}

#[test]
fn both_sides_report_the_reason_for_an_incompatibility() {
    let assert_rejected = |theirs: NodeIdentity,
                           ours: NodeIdentity,
                           dialer_error: HandshakeError,
                           acceptor_error: HandshakeError| {
        let (dialer_side, acceptor_side) = run_handshake((&ours, &secret("s")), (&theirs, &secret("s")), 100);
        assert_eq!((dialer_side, acceptor_side), (Err(dialer_error), Err(acceptor_error)));
    };
    let name_mismatch = |ours: &str, theirs: &str| HandshakeError::OtherClusterName {
        ours: ours.into(),
        theirs: theirs.into(),
    };
    assert_rejected(
        NodeIdentity { cluster_name: "prod".into(), ..identity(2) },
        identity(1),
        name_mismatch("test", "prod"),
        name_mismatch("prod", "test"),
    );
    let in_cluster = |cluster_id, node| NodeIdentity { cluster_id, ..identity(node) };
    assert_rejected(
        in_cluster(8, 2),
        in_cluster(7, 1),
        HandshakeError::OtherClusterId { ours: 7, theirs: 8 },
        HandshakeError::OtherClusterId { ours: 8, theirs: 7 },
    );
    assert_rejected(
        NodeIdentity { protocol_versions: (4, 6), ..identity(2) },
        identity(1),
        HandshakeError::UnsupportedVersion { ours: (1, 3), theirs: (4, 6) },
        HandshakeError::UnsupportedVersion { ours: (4, 6), theirs: (1, 3) },
    );
    assert_rejected(identity(1), identity(1), HandshakeError::SelfConnection, HandshakeError::SelfConnection);
}

#[test]
fn the_newer_of_two_processes_with_the_same_id_must_exit_no_matter_which_one_dials() {
    let (older, newer) = (identity(1), NodeIdentity { instance_id: 99, uptime_ms: 10, ..identity(1) });
    let (id_in_use_error, duplicate_error) =
        (HandshakeError::IdInUse { id: NodeId(1) }, HandshakeError::DuplicateProcess { id: NodeId(1) });
    let shared_secret = secret("s");
    assert_eq!(
        run_handshake((&newer, &shared_secret), (&older, &shared_secret), 100),
        (Err(id_in_use_error.clone()), Err(duplicate_error))
    );
    let (dialer, acceptor) = run_handshake((&older, &shared_secret), (&newer, &shared_secret), 100);
    assert_eq!(acceptor, Err(id_in_use_error));
    assert_eq!(dialer, Err(HandshakeError::Malformed), "the older process is not told to exit");
}

#[test]
fn a_rejected_dialer_learns_that_its_node_id_is_in_use() {
    let (node_one, node_two, shared_secret) = (identity(1), identity(2), secret("s"));
    let (dialer, _) =
        run_handshake_with((&node_one, &shared_secret), (&node_two, &shared_secret), 100, Handshake::reject);
    assert_eq!(dialer, Err(HandshakeError::IdInUse { id: NodeId(1) }));
    // The rejection (a TAKEN message) is valid only if it proves that the acceptor knows the secret.
    let (dialer, _) =
        run_handshake_with((&node_one, &shared_secret), (&node_two, &shared_secret), 100, |_, out| {
            put_message(TAKEN, &[0; 32], out);
        });
    assert_eq!(dialer, Err(HandshakeError::WrongSecret));
}

#[test]
fn a_client_port_is_recognized_by_its_error_reply() {
    let mut hello = Vec::new();
    let mut dialer = Handshake::dial(&identity(1), 0, &secret("s"), [3; 32], &mut hello);
    // On a client port, Redis and Gyre reply as soon as a line is complete, so HELLO must begin with a
    // complete line.
    assert!(hello.starts_with(b"GYRE\n"));
    let response = dialer.receive(b"-ERR unknown command", &known_incarnation, &mut Vec::new());
    assert_eq!(response, Err(HandshakeError::ClientPort));
}

#[test]
fn a_proof_that_is_sent_back_to_its_sender_is_rejected() {
    // An attacker without the secret replies with the victim's own proof.
    let (victim, shared_secret) = (identity(1), secret("s"));
    let (mut hello, mut proof, mut out) = (Vec::new(), Vec::new(), Vec::new());
    let mut dialer = Handshake::dial(&victim, 0, &shared_secret, [3; 32], &mut hello);
    let mut challenge = [&[1, 0][..], &[0; 8]].concat();
    Introduction {
        identity: NodeIdentity { protocol_versions: (1, 1), ..identity(2) },
        worker: 0,
        nonce: [4; 32],
    }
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
        "after an error, every later call fails too"
    );
}

#[test]
fn the_handshake_fails_if_any_payload_byte_of_the_hello_message_is_altered() {
    let (node_one, node_two, shared_secret) = (identity(1), identity(2), secret("s"));
    let mut hello = Vec::new();
    let _ = Handshake::dial(&node_one, 1, &shared_secret, [1; 32], &mut hello);
    for index in HEADER_BYTES..hello.len() {
        let (mut altered_hello, mut challenge) = (Vec::new(), Vec::new());
        let mut dialer_side = Handshake::dial(&node_one, 1, &shared_secret, [1; 32], &mut altered_hello);
        let mut acceptor_side = Handshake::accept(&node_two, 2, &shared_secret, [2; 32]);
        altered_hello[index] ^= 1;
        let (mut proof, mut response) = (Vec::new(), Vec::new());
        let result = acceptor_side
            .receive(&altered_hello, &known_incarnation, &mut challenge)
            .and_then(|_| dialer_side.receive(&challenge, &known_incarnation, &mut proof))
            .and_then(|_| acceptor_side.receive(&proof, &known_incarnation, &mut response));
        assert!(result.is_err(), "byte {index}");
    }
}

#[test]
fn other_protocols_are_rejected_at_the_first_mismatching_byte() {
    for bytes in [&b"*"[..], b"GET / HTTP/1.1", b"\x16\x03\x01", b"GYRE\n\x01\xff\xff", b"GYRE\n\x09\0\0"] {
        let mut acceptor_side = Handshake::accept(&identity(1), 0, &ClusterSecret::default(), [0; 32]);
        assert_eq!(
            acceptor_side.receive(bytes, &known_incarnation, &mut Vec::new()),
            Err(HandshakeError::Malformed)
        );
    }
}

#[test]
fn the_longest_handshake_message_is_within_the_size_limit() {
    let longest_identity = NodeIdentity { cluster_name: "x".repeat(CLUSTER_NAME_BYTES_MAX), ..identity(1) };
    let mut out = Vec::new();
    let _ = Handshake::dial(&longest_identity, 0, &ClusterSecret::default(), [0; 32], &mut out);
    // The longest message is CHALLENGE, which has 10 more bytes than the HELLO in `out`.
    assert!(out.len() + 10 <= HANDSHAKE_BYTES_MAX);
}

#[test]
fn debug_output_hides_the_secret() {
    assert!(!format!("{:?}", secret("hunter2")).contains("hunter"));
}

proptest! {
    #[test]
    fn random_input_never_authenticates(kind in 0u8..7, payload in vec(any::<u8>(), 0..300), is_dialer: bool) {
        let mut out = Vec::new();
        let mut side = if is_dialer {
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
