//! `/kv`: keys and their values.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use gyre_cluster::modify::context::CausalContext;
use gyre_cluster::modify::{ExpiryChange, Modify, ModifyReply, SetCondition};
use gyre_protocol::Reservation;
use gyre_storage::{KeyRef, LiveSibling, Record, UnixMillis, Version};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use super::problem::Problem;
use super::question::{self, Condition, Question};
use super::{Answer, Caller, text};
use crate::client::access::OVERWEIGHT;
use crate::client::commands::scan::{RING_END, next_of};
use crate::client::commands::siblings::{cluster, context_of};
use crate::client::commands::{CommandError, Context};
use crate::client::footprint::OUT_OF_MEMORY;

/// What a value was written with, and a write of it gives back ([`crate::client::commands::siblings`]).
const CONTEXT: HeaderName = HeaderName::from_static("gyre-context");
/// How often a page is read on while nothing with its prefix is found.
const SCANS_MAX: usize = 10;
const VALUE_TYPE: &str = "application/octet-stream";

impl Caller<'_> {
    /// Reads the parameters `names` of `request`, and authorizes it as `command`.
    fn ask<B>(
        &self,
        request: &Request<B>,
        names: &[&str],
        command: &[&[u8]],
    ) -> Result<(Context, Question), Problem> {
        let (worker, connections) = (&self.front.worker, &self.front.connections);
        let (node, config) = (worker.node(), worker.config());
        if !node.has_formed() {
            return Err(Problem::forming(&node.control.load().awaited));
        }
        let asked = Question::read(request.uri().query(), names, config.levels(), config.databases)?;
        self.authorize_with(&asked, command)?;
        let cx = Context::alone(worker.clone(), connections.clone(), asked.db, asked.levels);
        Ok((cx, asked))
    }

    /// Authorizes `command`, and the commands that a Redis client would send first to get the parameters `asked`.
    fn authorize_with(&self, asked: &Question, command: &[&[u8]]) -> Result<(), Problem> {
        if asked.db != 0 {
            self.authorize(&[b"select", asked.db.to_string().as_bytes()])?;
        }
        if asked.levels != self.front.worker.config().levels() {
            self.authorize(&[b"consistency", asked.levels.write.name().as_bytes()])?;
        }
        self.authorize(command)
    }
}

/// `GET /kv`: a page of keys, percent-encoded as in a path, and where the next one begins.
pub async fn list<B>(caller: &Caller<'_>, request: &Request<B>) -> Result<Answer, Problem> {
    let names = ["prefix", "cursor", "limit", "db", "consistency", "mode"];
    let (cx, asked) = caller.ask(request, &names, &[b"scan", b"0"])?;
    let (mut keys, mut from) = (Vec::new(), Some(asked.cursor));
    for _ in 0..SCANS_MAX {
        let Some(start) = from.filter(|_| keys.len() < asked.keys_max) else { break };
        let page = cx.scan(asked.db, start, RING_END, asked.keys_max).await?;
        from = next_of(&page, start, RING_END);
        let (now, names) = (cx.now(), page.keys.into_iter());
        let live = names.filter(|key| key.expiry.is_none_or(|at| at > now)).map(|key| key.name);
        let encoded = |name: Vec<u8>| percent_encode(&name, NON_ALPHANUMERIC).to_string();
        keys.extend(live.filter(|name| name.starts_with(&asked.prefix)).map(encoded));
    }
    let page = serde_json::json!({ "keys": keys, "cursor": from.map(|cursor| cursor.to_string()) });
    Ok(text("application/json", format!("{page}\n")))
}

/// What is asked of one key.
pub async fn one(caller: &Caller<'_>, request: Request<Incoming>) -> Result<Answer, Problem> {
    let path = request.uri().path().strip_prefix("/kv/").unwrap_or_default().to_owned();
    let key = question::decoded(&path);
    match *request.method() {
        Method::PUT => put(caller, request, &key).await,
        Method::DELETE => delete(caller, &request, &key).await,
        _ => get(caller, &request, &key).await,
    }
}

async fn get<B>(caller: &Caller<'_>, request: &Request<B>, key: &[u8]) -> Result<Answer, Problem> {
    let (cx, asked) = caller.ask(request, &["consistency", "mode", "db"], &[b"get", key])?;
    let record = cx.read(asked.db, key).await?;
    if record.kind(cx.now()).is_some() {
        return Err(Problem::new(
            StatusCode::CONFLICT,
            "the key holds a collection, which only the Redis protocol can read",
        ));
    }
    let siblings = record.siblings(cx.now());
    let mut answer = match siblings[..] {
        [] => Problem::new(StatusCode::NOT_FOUND, "the key does not exist").into_answer(),
        [ref only] => value(&cx, request, &record, only)?,
        ref all => caller.authorize(&[b"vc.get", key]).and_then(|()| several(&cx, all))?,
    };
    let context = CausalContext::of(&record).token(cluster(&cx), KeyRef::new(asked.db, key));
    answer.headers_mut().insert(CONTEXT, header(context)?);
    Ok(answer)
}

fn value<B>(
    cx: &Context,
    request: &Request<B>,
    record: &Record,
    only: &LiveSibling<'_>,
) -> Result<Answer, Problem> {
    let version = record.newest_version();
    let mut answer = if question::is_known(request.headers(), version) {
        let mut unchanged = Response::new(Full::default());
        *unchanged.status_mut() = StatusCode::NOT_MODIFIED;
        unchanged
    } else {
        let mut body = Reserved::new(cx);
        body.append(&only.value.text().unwrap_or_default())?;
        text(VALUE_TYPE, Bytes::from_owner(body))
    };
    let headers = answer.headers_mut();
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::ETAG, header(question::tag(version))?);
    headers.insert(header::LAST_MODIFIED, header(date(UnixMillis(version.hlc.millis())))?);
    if let Some(at) = only.expiry {
        headers.insert(header::EXPIRES, header(date(at))?);
    }
    Ok(answer)
}

/// All values that were written concurrently, newest first, as one message of several parts.
fn several(cx: &Context, siblings: &[LiveSibling<'_>]) -> Result<Answer, Problem> {
    let boundary = format!("gyre-{:032x}", rand::random::<u128>());
    let mut body = Reserved::new(cx);
    for sibling in siblings {
        body.append(format!("--{boundary}\r\nContent-Type: {VALUE_TYPE}\r\n\r\n").as_bytes())?;
        body.append(&sibling.value.text().unwrap_or_default())?;
        body.append(b"\r\n")?;
    }
    body.append(format!("--{boundary}--\r\n").as_bytes())?;
    let mut answer = text(VALUE_TYPE, Bytes::from_owner(body));
    *answer.status_mut() = StatusCode::MULTIPLE_CHOICES;
    let content_type = header(format!("multipart/mixed; boundary={boundary}"))?;
    answer.headers_mut().insert(header::CONTENT_TYPE, content_type);
    Ok(answer)
}

async fn put(caller: &Caller<'_>, request: Request<Incoming>, key: &[u8]) -> Result<Answer, Problem> {
    let name: &[u8] = if request.headers().contains_key(CONTEXT) { b"vc.set" } else { b"set" };
    let (cx, asked) = caller.ask(&request, &["consistency", "mode", "db", "ttl", "px"], &[name, key])?;
    refuse_forms(&request)?;
    if request.headers().contains_key(header::CONTENT_RANGE) {
        return Err(Problem::bad("Content-Range is not supported: send the whole value"));
    }
    let condition = question::condition(request.headers())?;
    let context = context(&cx, &request, condition, asked.db, key)?;
    let value = body(&cx, request).await?;
    // The rules may have changed during the upload.
    caller.authorize_with(&asked, &[name, key])?;
    if cx.node().is_overweight.load(Ordering::Relaxed) {
        return Err(Problem::new(StatusCode::INSUFFICIENT_STORAGE, OVERWEIGHT));
    }
    let expiry = asked.expiry(cx.now())?;
    let set = |condition| {
        let expiry = expiry.map_or(ExpiryChange::Clear, ExpiryChange::At);
        Modify::Set { value: &value, form: None, condition, expiry, get: false }
    };
    let modify = match (&context, condition) {
        (Some(context), _) => Modify::SetSibling { context, value: &value, expiry },
        (None, Condition::Always) => {
            let version = cx.write(asked.db, key, Some(&value), expiry).await?;
            return done(Some(version));
        }
        (None, Condition::Absent) => set(SetCondition::Nx),
        (None, Condition::Present) => set(SetCondition::Xx),
        (None, Condition::Unchanged(version)) => Modify::SetIfVersion { version, value: &value, expiry },
    };
    match cx.modify(asked.db, key, &modify).await? {
        ModifyReply::Nil => Err(has_changed()),
        _ => done(None),
    }
}

async fn delete<B>(caller: &Caller<'_>, request: &Request<B>, key: &[u8]) -> Result<Answer, Problem> {
    let name: &[u8] = if request.headers().contains_key(CONTEXT) { b"vc.del" } else { b"del" };
    let (cx, asked) = caller.ask(request, &["consistency", "mode", "db"], &[name, key])?;
    let condition = question::condition(request.headers())?;
    let context = context(&cx, request, condition, asked.db, key)?;
    let modify = match (&context, condition) {
        (Some(context), _) => Modify::DeleteSiblings { context },
        (None, Condition::Always | Condition::Present) => Modify::Delete,
        (None, Condition::Unchanged(version)) => Modify::DeleteIfVersion { version },
        (None, Condition::Absent) => return Err(Problem::bad("DELETE does not support If-None-Match")),
    };
    match cx.modify(asked.db, key, &modify).await? {
        // What the context has not seen stays.
        _ if context.is_some() => done(None),
        ModifyReply::Integer(0) if condition == Condition::Always => {
            Err(Problem::new(StatusCode::NOT_FOUND, "the key does not exist"))
        }
        ModifyReply::Integer(0) => Err(has_changed()),
        _ => done(None),
    }
}

/// The context that a write gives back, checked, in its binary form.
fn context<B>(
    cx: &Context,
    request: &Request<B>,
    condition: Condition,
    db: u8,
    key: &[u8],
) -> Result<Option<Vec<u8>>, Problem> {
    match request.headers().get(CONTEXT) {
        Some(_) if condition != Condition::Always => {
            Err(Problem::bad("Gyre-Context cannot be combined with If-Match or If-None-Match"))
        }
        Some(token) => {
            Ok(Some(context_of(cx, token.as_bytes(), KeyRef::new(db, key)).map_err(CommandError::from)?))
        }
        None => Ok(None),
    }
}

/// Pages from elsewhere can send forms without asking first.
fn refuse_forms<B>(request: &Request<B>) -> Result<(), Problem> {
    let given = request.headers().get(header::CONTENT_TYPE).and_then(|given| given.to_str().ok());
    let is_form = |given: &str| {
        let given = given.to_ascii_lowercase();
        given.starts_with("application/x-www-form-urlencoded") || given.starts_with("multipart/form-data")
    };
    if given.is_some_and(is_form) {
        let detail =
            "forms are not accepted: send the raw value with another Content-Type, or none (curl -T, not -d)";
        return Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, detail));
    }
    Ok(())
}

/// Receives the body, which draws on the node's memory budget as it arrives.
async fn body(cx: &Context, request: Request<Incoming>) -> Result<Bytes, Problem> {
    let bytes_max = cx.string_bytes_max();
    let too_long = || {
        let detail = format!("the value exceeds {bytes_max} bytes (proto-max-bulk-len)");
        Problem::new(StatusCode::PAYLOAD_TOO_LARGE, detail)
    };
    let length =
        request.headers().get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    if length.is_some_and(|length: u64| length > bytes_max) {
        return Err(too_long());
    }
    let (mut body, mut value) = (request.into_body(), Reserved::new(cx));
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Problem::bad(format!("cannot read the body: {error}")))?;
        let data = frame.into_data().unwrap_or_default();
        if (value.bytes.len() + data.len()) as u64 > bytes_max {
            return Err(too_long());
        }
        value.append(&data)?;
    }
    Ok(Bytes::from_owner(value))
}

/// A request or response body that draws on the node's memory budget for as long as it exists.
struct Reserved {
    bytes: Vec<u8>,
    memory: Reservation,
}

impl Reserved {
    fn new(cx: &Context) -> Reserved {
        Reserved { bytes: Vec::new(), memory: cx.shared().request_memory.reservation() }
    }

    fn append(&mut self, bytes: &[u8]) -> Result<(), Problem> {
        self.memory.grow(bytes.len()).map_err(|_| Problem::unavailable(OUT_OF_MEMORY))?;
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }
}

impl AsRef<[u8]> for Reserved {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

fn done(version: Option<Version>) -> Result<Answer, Problem> {
    let mut answer = Response::new(Full::default());
    *answer.status_mut() = StatusCode::NO_CONTENT;
    if let Some(version) = version {
        answer.headers_mut().insert(header::ETAG, header(question::tag(version))?);
    }
    Ok(answer)
}

fn has_changed() -> Problem {
    Problem::new(StatusCode::PRECONDITION_FAILED, "the key does not satisfy If-Match or If-None-Match")
}

/// Years beyond 9999 have no such form.
fn date(at: UnixMillis) -> String {
    const LAST_MS: u64 = 253_402_300_799_000;
    let since_epoch = std::time::Duration::from_millis(at.0.min(LAST_MS));
    httpdate::fmt_http_date(std::time::UNIX_EPOCH + since_epoch)
}

fn header(value: String) -> Result<HeaderValue, Problem> {
    HeaderValue::try_from(value)
        .map_err(|error| Problem::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}
