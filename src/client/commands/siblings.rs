//! Commands on siblings, the concurrently written values of a key: VC.GET, VC.SET, VC.DEL.
//!
//! VC.GET returns a causal context along with the values. The client treats the context as an opaque string,
//! and passes it to VC.SET or VC.DEL to indicate which values it has seen. An empty context means that the
//! client has seen no values.

use gyre_cluster::rmw::Rmw;
use gyre_cluster::rmw::context::{BadContext, CausalContext};
use gyre_protocol::Reply;
use gyre_storage::{KeyRef, Record, UnixMillis};

use crate::client::commands::options;
use crate::client::commands::value::rmw;
use crate::client::commands::{Arguments, CommandContext, CommandError, CommandResult};
use crate::client::footprint::Footprint;

/// `VC.GET key`: replies with the context, followed by an array of the values, newest first. The reply has
/// the same form in RESP2 and RESP3.
pub async fn get(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let key = args.get(1);
    let record = cx.read(cx.db(), key).await?;
    if record.collection_kind(cx.now()).is_some() {
        return Err(CommandError::WRONG_TYPE);
    }
    let _expansion = Footprint::for_expansion(cx, record.assembled_bytes(), record.bytes())?;
    let context_text = CausalContext::of(&record).token(cluster_id(cx), KeyRef::new(cx.db(), key));
    Ok(Reply::Array(vec![Reply::text(context_text), Reply::Array(sibling_values(&record, cx.now()))]))
}

/// `VC.SET key context value [EX s|PX ms|EXAT s|PXAT ms]`.
pub async fn set(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let context = context_argument(cx, args)?;
    let expiry = options::parse_expiry_only(args.from(4), cx.now(), "vc.set")?;
    rmw(cx, args.get(1), Rmw::SetSibling { context: &context, value: args.get(3), expiry }).await
}

/// `VC.DEL key context`: returns the number of deleted values.
pub async fn delete(cx: &CommandContext, args: &Arguments) -> CommandResult {
    let context = context_argument(cx, args)?;
    rmw(cx, args.get(1), Rmw::DeleteSiblings { context: &context }).await
}

fn sibling_values(record: &Record, now: UnixMillis) -> Vec<Reply> {
    let texts = record.siblings(now).into_iter().filter_map(|sibling| sibling.value.text());
    texts.map(|text| Reply::Bulk(text.into_owned())).collect()
}

/// Validates the context in argument 2 for the key in argument 1, and returns its binary form.
fn context_argument(cx: &CommandContext, args: &Arguments) -> Result<Vec<u8>, CommandError> {
    Ok(parse_context(cx, args.get(2), KeyRef::new(cx.db(), args.get(1)))?)
}

/// Converts a causal context from the string form that clients use, `context_text`, into its binary form. The
/// context must have been issued for `key`.
pub fn parse_context(
    cx: &CommandContext,
    context_text: &[u8],
    key: KeyRef<'_>,
) -> Result<Vec<u8>, BadContext> {
    let context = CausalContext::from_token(context_text, cluster_id(cx), key)?;
    let mut bytes = Vec::new();
    context.encode(&mut bytes);
    Ok(bytes)
}

/// The ID of the cluster. A context is valid only in the cluster that issued it.
pub fn cluster_id(cx: &CommandContext) -> u128 {
    cx.node().topology.load().as_ref().as_ref().map_or(0, |topology| topology.cluster_id)
}

impl From<BadContext> for CommandError {
    fn from(error: BadContext) -> Self {
        CommandError::Text(error.to_string().into())
    }
}
