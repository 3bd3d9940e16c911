//! Commands on siblings, the concurrently written values of a key: `VC.GET`, `VC.SET`, `VC.DEL`.
//!
//! `VC.GET` returns a causal context along with the values. The client treats the context as an opaque
//! string, and passes it to `VC.SET` or `VC.DEL` to indicate which values it has seen. An empty context means
//! that the client has seen no values.

use gyre_protocol::{OwnedArgs, Reply};
use gyre_storage::{KeyRef, Record, UnixMillis};

use crate::error::{CommandError, CommandResult};
use crate::footprint::Footprint;
use crate::keyspace::DynKeyspace;
use crate::operation::Rmw;
use crate::operation::context::{BadContext, CausalContext};
use crate::options;
use crate::spec::key_spec::key;
use crate::spec::{CommandSpec, Group, Handler};
use crate::value::rmw;

#[rustfmt::skip]
pub(crate) const COMMANDS: &[CommandSpec] = &[
    Group::Gyre.command("vc.get", 2, Handler::Keys(|cx, args| Box::pin(get(cx, args))))
        .flags("readonly fast").acl("string").key_specs(&[key("RO access")])
        .arguments("key").since("1.0.0").complexity("O(N) for N siblings")
        .summary("Read all concurrent values (siblings) of a key, and their causal context"),
    // A write with a causal context needs a *dot*, which identifies the write in the key's dotted version
    // vector. Only the key's primary can assign a dot, so the write cannot be buffered in a transaction. The
    // flags `noscript` and `no_multi` therefore forbid the command in scripts and after `MULTI`.
    Group::Gyre.command("vc.set", -4, Handler::Keys(|cx, args| Box::pin(set(cx, args))))
        .flags("write denyoom noscript no_multi").acl("string").key_specs(&[key("RW update")])
        .events('$', |log| log.strings_set(false))
        .arguments("key context value [expiration:<EX seconds:integer|PX milliseconds:integer|EXAT unix-time-seconds:unix-time|PXAT unix-time-milliseconds:unix-time>]")
        .since("1.0.0").complexity("O(N) for N siblings")
        .summary("Write a value that replaces the siblings covered by a causal context from VC.GET; all other siblings are kept"),
    Group::Gyre.command("vc.del", 3, Handler::Keys(|cx, args| Box::pin(delete(cx, args))))
        .flags("write noscript no_multi").acl("string").key_specs(&[key("RW delete")])
        .events('$', |log| log.replaced("vc.del"))
        .arguments("key context").since("1.0.0").complexity("O(N) for N siblings")
        .summary("Delete the siblings covered by a causal context from VC.GET; all other siblings are kept"),
];

/// `VC.GET key`: replies with the context, followed by an array of the values, newest first. The reply has
/// the same form in RESP2 and RESP3.
async fn get(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    let key = args.get(1);
    let record = cx.read_summary(cx.db(), key).await?;
    if record.collection_kind(cx.now()).is_some() {
        return Err(CommandError::WRONG_TYPE);
    }
    // A sparse string is stored without its runs of zeros. Reserve the memory for expanding it.
    let _expansion = Footprint::for_expansion(cx, record.assembled_bytes(), record.bytes())?;
    let context_text = CausalContext::of(&record).token(cx.cluster_id(), KeyRef::new(cx.db(), key));
    Ok(Reply::Array(vec![Reply::text(context_text), Reply::Array(sibling_values(&record, cx.now()))]))
}

/// `VC.SET key context value [EX s|PX ms|EXAT s|PXAT ms]`.
async fn set(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    let context = context_argument(cx, args)?;
    let expiry = options::parse_expiry_only(args.from(4), cx.now(), "vc.set")?;
    rmw(cx, args.get(1), Rmw::SetSibling { context: &context, value: args.get(3), expiry }).await
}

/// `VC.DEL key context`: returns the number of deleted values.
async fn delete(cx: &dyn DynKeyspace, args: &OwnedArgs) -> CommandResult {
    let context = context_argument(cx, args)?;
    rmw(cx, args.get(1), Rmw::DeleteSiblings { context: &context }).await
}

fn sibling_values(record: &Record, now: UnixMillis) -> Vec<Reply> {
    let texts = record.siblings(now).into_iter().filter_map(|sibling| sibling.value.text());
    texts.map(|text| Reply::Bulk(text.into_owned())).collect()
}

/// Validates the context in argument 2 for the key in argument 1, and returns its binary form.
fn context_argument(cx: &dyn DynKeyspace, args: &OwnedArgs) -> Result<Vec<u8>, CommandError> {
    Ok(parse_context(cx, args.get(2), KeyRef::new(cx.db(), args.get(1)))?)
}

/// Converts a causal context from the string form that clients use, `context_text`, into its binary form. The
/// context must have been issued for `key`.
pub fn parse_context(
    cx: &dyn DynKeyspace,
    context_text: &[u8],
    key: KeyRef<'_>,
) -> Result<Vec<u8>, BadContext> {
    let context = CausalContext::from_token(context_text, cx.cluster_id(), key)?;
    let mut bytes = Vec::new();
    context.encode(&mut bytes);
    Ok(bytes)
}

impl From<BadContext> for CommandError {
    fn from(error: BadContext) -> Self {
        CommandError::Text(error.to_string().into())
    }
}
