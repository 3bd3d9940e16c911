//! A common interface to the client libraries, so that each test case is written only once.

use crate::job::Job;

/// A reply, normalized to hide the differences between RESP2 and RESP3.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// No value.
    Nil,
    /// An integer, or a boolean as 0 or 1.
    Int(i64),
    /// A simple string, such as `OK`, or a bulk string.
    Text(Vec<u8>),
    /// An array of replies.
    Array(Vec<Reply>),
}

impl Reply {
    /// The status reply `OK`.
    pub fn ok() -> Reply {
        Reply::Text(b"OK".to_vec())
    }

    /// A string reply.
    pub fn text(text: impl AsRef<[u8]>) -> Reply {
        Reply::Text(text.as_ref().to_vec())
    }
}

/// A reply, or an error message.
pub type ReplyResult = Result<Reply, String>;

/// The expiry option of SET.
#[derive(Clone, Copy, Debug)]
pub enum Expiry {
    /// Seconds from now.
    Ex(u64),
    /// Milliseconds from now.
    Px(u64),
    /// A Unix time in seconds.
    ExAt(u64),
    /// A Unix time in milliseconds.
    PxAt(u64),
    /// The key's current expiry time, unchanged (KEEPTTL).
    KeepTtl,
}

/// The condition of SET.
#[derive(Clone, Copy, Debug)]
pub enum Condition {
    /// Only if the key is missing.
    Nx,
    /// Only if the key exists.
    Xx,
}

/// The options of SET.
#[derive(Clone, Copy, Debug, Default)]
pub struct SetOptions {
    /// EX, PX, EXAT, PXAT or KEEPTTL.
    pub expiry: Option<Expiry>,
    /// NX or XX.
    pub condition: Option<Condition>,
    /// Whether to return the key's previous value (the GET option).
    pub return_previous: bool,
}

/// A connected client of one library in one of its modes, such as blocking, async or cluster.
pub trait Adapter: Sized {
    /// Whether this is a Redis Cluster client, which routes each command to a node by its key.
    const IS_CLUSTER_CLIENT: bool;
    /// Whether all keys in a pipeline must be in the same slot.
    const PIPELINE_NEEDS_ONE_SLOT: bool = false;
    /// Whether a pipeline returns a separate result for each command even if one command fails. If this is
    /// false, a pipeline in which a command fails returns only that command's error.
    const PIPELINE_REPORTS_EACH_ERROR: bool = true;

    /// Connects to `address`, and selects the database `db`.
    async fn open(job: &Job, address: &str, db: u8) -> Result<Self, String>;
    /// SET, using the library's typed options.
    async fn set(&mut self, key: &[u8], value: &[u8], options: SetOptions) -> ReplyResult;
    /// GET.
    async fn get(&mut self, key: &[u8]) -> ReplyResult;
    /// MSET.
    async fn mset(&mut self, pairs: &[(String, String)]) -> ReplyResult;
    /// MGET.
    async fn mget(&mut self, keys: &[String]) -> ReplyResult;
    /// DEL.
    async fn del(&mut self, keys: &[String]) -> ReplyResult;
    /// EXISTS.
    async fn exists(&mut self, keys: &[String]) -> ReplyResult;
    /// INCR.
    async fn incr(&mut self, key: &str) -> ReplyResult;
    /// Runs the whole `collections` test case, with the library's typed methods. `job` supplies the key
    /// names.
    async fn collections(&mut self, job: &Job) -> Result<(), String>;
    /// Sends a raw command. A cluster client routes it by its first key.
    async fn call(&mut self, args: &[&[u8]]) -> ReplyResult;
    /// Sends the commands as one pipeline, and returns their replies.
    async fn pipeline(&mut self, commands: Vec<Vec<String>>) -> Result<Vec<ReplyResult>, String>;
    /// Runs SCAN to completion, and returns the keys that match `pattern`. A cluster client scans every node.
    async fn scan(&mut self, pattern: &str) -> Result<Vec<String>, String>;
    /// Sends a raw command to the entry node, even if a cluster client would normally route the command
    /// elsewhere. The entry node (`Job::entry`) is the node to which the client first connected.
    async fn call_entry_node(&mut self, args: &[&str]) -> ReplyResult;
    /// Closes the client.
    async fn close(self) {}
}
