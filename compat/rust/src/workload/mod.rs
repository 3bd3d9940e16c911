//! The test cases that all Rust clients run, written against the [`Adapter`] trait. `compat/README.md`
//! describes each case.

mod keys;
mod values;
mod wire;

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::adapter::{Adapter, Reply, ReplyResult};
use crate::job::Job;

const CASE_TIMEOUT_SECONDS: u64 = 40;

/// The result of a case. An error describes the expected and the actual reply.
type CaseResult = Result<(), String>;

/// Sends a raw command, given as its name and arguments.
macro_rules! call {
    ($client:expr, $($arg:expr),+ $(,)?) => {
        $client.call(&[$(AsRef::<[u8]>::as_ref(&$arg)),+]).await
    };
}
use call;

/// Runs the test cases listed in `job`, with the client that the adapter `A` wraps. Opens a new connection
/// for each case, and prints each result as one line.
pub async fn run<A: Adapter>(job: &Job) {
    for case in &job.cases {
        let started = Instant::now();
        let limit = Duration::from_secs(CASE_TIMEOUT_SECONDS);
        let result = tokio::time::timeout(limit, run_case::<A>(job, case)).await;
        let result =
            result.unwrap_or_else(|_| Err(format!("the case took more than {CASE_TIMEOUT_SECONDS} s")));
        job.report(case, result, started.elapsed());
    }
}

async fn run_case<A: Adapter>(job: &Job, case: &str) -> CaseResult {
    let mut client = A::open(job, &job.entry, 0).await?;
    let result = match case {
        "connect" => wire::connect(&mut client, job).await,
        "set" => values::set(&mut client, job).await,
        "strings" => values::strings(&mut client, job).await,
        "collections" => client.collections(job).await,
        "binary" => values::binary(&mut client, job).await,
        "empty" => values::empty(&mut client, job).await,
        "unicode" => values::unicode(&mut client, job).await,
        "1mib" => values::big_value(&mut client, &job.key(case, ""), 1 << 20).await,
        "64mib" => values::big_value(&mut client, &job.key(case, ""), 64 << 20).await,
        "counters" => values::counters(&mut client, job).await,
        "expiry" => keys::expiry(&mut client, job).await,
        "mget-mset" => keys::mget_mset(&mut client, job).await,
        "del-exists" => keys::del_exists(&mut client, job).await,
        "scan" => keys::scan(&mut client, job).await,
        "pipeline" => wire::pipeline(&mut client, job).await,
        "errors" => wire::errors(&mut client, job).await,
        "unknown" => wire::unknown_commands(&mut client).await,
        "reconnect" => wire::reconnect(&mut client, job).await,
        "databases" => wire::databases(&mut client, job).await,
        "nodes" => wire::read_through_every_node::<A>(job).await,
        other => Err(format!("no such case: {other}")),
    };
    client.close().await;
    result
}

/// Fails unless the reply equals `expected`.
fn expect_eq(reply: ReplyResult, expected: impl Into<Expected>, label: &str) -> CaseResult {
    let (reply, expected) = (reply.map_err(|error| format!("{label}: {error}"))?, expected.into().0);
    if reply == expected {
        return Ok(());
    }
    Err(format!("{label}: expected {}, got {}", abbreviate(&expected), abbreviate(&reply)))
}

/// Fails unless the reply is an integer in `low..=high`.
fn expect_range(reply: ReplyResult, low: i64, high: i64, label: &str) -> CaseResult {
    match reply {
        Ok(Reply::Int(n)) if (low..=high).contains(&n) => Ok(()),
        other => Err(format!("{label}: expected {low}..{high}, got {other:?}")),
    }
}

/// Fails unless the reply is an error that contains `substring`.
fn expect_error(reply: ReplyResult, substring: &str) -> CaseResult {
    match reply {
        Err(error) if error.contains(substring) => Ok(()),
        other => Err(format!("expected an error {substring:?}, got {other:?}")),
    }
}

/// Fails with `message` unless `condition` is true.
fn ensure(condition: bool, message: impl Into<String>) -> CaseResult {
    if condition { Ok(()) } else { Err(message.into()) }
}

/// A reply that a test expects, converted from a literal.
struct Expected(Reply);

impl From<i64> for Expected {
    fn from(n: i64) -> Self {
        Expected(Reply::Int(n))
    }
}

impl From<&str> for Expected {
    fn from(text: &str) -> Self {
        Expected(Reply::text(text))
    }
}

impl From<&[u8]> for Expected {
    fn from(bytes: &[u8]) -> Self {
        Expected(Reply::text(bytes))
    }
}

impl From<Reply> for Expected {
    fn from(reply: Reply) -> Self {
        Expected(reply)
    }
}

/// Formats a reply for an error message, and abbreviates it if it is long.
fn abbreviate(reply: &Reply) -> String {
    match reply {
        Reply::Text(bytes) if bytes.len() > 100 => format!("{} bytes", bytes.len()),
        Reply::Text(bytes) => format!("{:?}", String::from_utf8_lossy(bytes)),
        other => format!("{other:?}").chars().take(160).collect(),
    }
}

/// Returns the current time in seconds since the Unix epoch.
fn unix_seconds() -> i64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).expect("the system clock is before 1970");
    i64::try_from(since_epoch.as_secs()).expect("the Unix time overflows i64")
}
