//! RPCs to the shells of other nodes.

use super::{Bench, Tag};
use crate::message::{Message, Reason};
use crate::node::NodeId;
use crate::outcome::Outcome;

fn ask(bench: &mut Bench, nodes: &[u64]) -> Tag {
    let tag = bench.tag();
    let nodes = nodes.iter().copied().map(NodeId).collect();
    bench.core.ask(&mut bench.shell, bench.now, tag, nodes, b"what".to_vec());
    tag
}

fn told(answers: &[(u64, &[u8])]) -> Outcome {
    Outcome::Told(answers.iter().map(|(node, answer)| (NodeId(*node), answer.to_vec())).collect())
}

#[test]
fn all_who_live_answer() {
    let mut bench = Bench::with(5, |_| true);
    bench.down(5);
    let tag = ask(&mut bench, &[2, 3, 4, 5]);
    bench.answer(3, |question, request| {
        assert_eq!(*question, Message::Channels { request, bytes: b"what" });
        Message::Told { request, bytes: b"three" }
    });
    bench.answer(4, |_, request| Message::Failed { request, reason: Reason::Overloaded });
    assert!(bench.is_open(tag));
    bench.answer(2, |_, request| Message::Told { request, bytes: b"two" });
    assert_eq!(bench.outcome(tag), told(&[(3, b"three"), (2, b"two")]));
    let tag = ask(&mut bench, &[5]);
    assert_eq!(bench.outcome(tag), told(&[]));
}

#[test]
fn who_is_lost_or_slow_is_not_waited_for() {
    let mut bench = Bench::new();
    let tag = ask(&mut bench, &[2, 3]);
    bench.down(2);
    assert!(bench.is_open(tag));
    bench.wait(10_000);
    assert_eq!(bench.outcome(tag), told(&[]));
}
