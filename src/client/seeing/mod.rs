//! The whole cluster, seen from any node: its [`overview`], made of a [`report`] of each node; `GYRE ALL`; [`monitor`].
//!
//! The node that receives the request queries all others over the existing peer links. Data is collected only on demand.

pub mod monitor;
pub mod overview;
pub mod report;

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use gyre_cluster::topology::Member;
use gyre_protocol::{Args, Reply, Resp, Writer};

use crate::client::acl::{Denial, Origin};
use crate::client::commands::{Answer, Arguments, CommandError, Context};
use crate::client::connections::Connections;
use crate::client::{errands, jobs, table};
use crate::worker::Worker;

/// Begins every question of this module to another node. One of the next three follows.
pub const SEE: &[u8] = b"see";
const REPORT: &[u8] = b"report";
/// Followed by the protocol of the reply, and a command.
const COMMAND: &[u8] = b"command";
/// Followed by the name of a monitor.
const LINES: &[u8] = b"lines";

/// How long a node is waited for.
const ANSWER_TIME_MAX: Duration = Duration::from_secs(3);

/// `GYRE ALL command …`: the address of each node, and what it answers.
pub async fn all(cx: &Context, args: &Arguments) -> Answer {
    let inner = args.args().from(2);
    let name = match table::resolve(inner) {
        Ok(command) => command.name,
        Err(refusal) => return Ok(refusal),
    };
    if !matches!(name.split_once('|'), Some(("slowlog" | "latency", _) | ("client", "list") | ("acl", "log")))
    {
        return Err(CommandError::text("ERR GYRE ALL takes only SLOWLOG, LATENCY, CLIENT LIST or ACL LOG"));
    }
    cx.authorize(Origin::TopLevel, inner).map_err(Denial::into_error)?;
    let resp = if cx.at_once(|cx| cx.settings.resp) == Some(Resp::Three) { b"3" } else { b"2" };
    let question: Vec<&[u8]> = [SEE, COMMAND, resp].into_iter().chain(args.from(2)).collect();
    let answers = ask_all(cx, &question).await.into_iter().map(|(member, answer)| {
        (Reply::text(member.client_addr.to_string()), answer.map_or(Reply::Null, Reply::Raw))
    });
    Ok(Reply::Map(answers.collect()))
}

/// All members in the order of their addresses, this node among them, and what each answers in time.
async fn ask_all(cx: &Context, question: &[&[u8]]) -> Vec<(Member, Option<Vec<u8>>)> {
    let here = cx.node();
    let mut members = match (**here.topology.load()).as_ref() {
        Some(topology) => topology.present().cloned().collect(),
        None => vec![here.member()],
    };
    members.sort_by_cached_key(|member| member.client_addr.to_string());
    let ask = async |member: Member| {
        let told = if member.id == here.id {
            let question: Arguments = question.iter().collect();
            Some(answer(cx.worker(), cx.connections(), question.args()).await)
        } else if here.peers.is_up(member.id) {
            let told = errands::tell(cx.worker(), member.id, question, []);
            tokio::time::timeout(ANSWER_TIME_MAX, told).await.ok().flatten()
        } else {
            None
        };
        (member, told.filter(|told| !told.is_empty()))
    };
    join_all(members.into_iter().map(ask)).await
}

/// What this node answers to [`ask_all`]: nothing, if it does not know the question.
pub async fn answer(worker: &Rc<Worker>, connections: &Rc<Connections>, question: Args<'_>) -> Vec<u8> {
    let cx = Context::alone(Rc::clone(worker), Rc::clone(connections), 0, worker.config().levels());
    match question.arg(1) {
        REPORT => serde_json::to_vec(&report::Report::of(&cx).await).unwrap_or_default(),
        LINES => cx.shared().monitors.take(question.arg(2), cx.node()),
        COMMAND => {
            let resp = if question.arg(2) == b"3" { Resp::Three } else { Resp::Two };
            let (command, mut out) = (question.from(3).to_owned(), Vec::new());
            let reply = match table::resolve(command.args()) {
                Ok(row) => jobs::call(&cx, row, &command).await,
                Err(refusal) => refusal,
            };
            reply.write(&mut Writer::new(&mut out, resp));
            out
        }
        _ => Vec::new(),
    }
}
