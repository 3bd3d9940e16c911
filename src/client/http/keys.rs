//! The `/kv` endpoints, which list, read, write and delete keys.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use gyre_cluster::rmw::context::CausalContext;
use gyre_cluster::rmw::{Rmw, RmwReply, SetCondition};
use gyre_commands::footprint::OUT_OF_MEMORY;
use gyre_commands::siblings::parse_context;
use gyre_commands::{CommandError, Environment};
use gyre_protocol::Reservation;
use gyre_storage::{KeyRef, LiveSibling, Record, UnixMillis, Version};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::{Method, Request, Response, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use super::problem::Problem;
use super::request::{self, Precondition, QueryParams};
use super::{Caller, HttpResponse, ok_response};
use crate::client::access::MAX_DATA_EXCEEDED;
use crate::client::commands::scan::{RING_END, next_position};
use crate::client::state::CommandContext;

/// The header with the causal context, which a GET returns and the client sends back with a later write (see
/// [`gyre_commands::siblings`]).
const CONTEXT_HEADER: HeaderName = HeaderName::from_static("gyre-context");
/// The maximum number of pages of keys that one `GET /kv` request reads from the replicas. The request keeps
/// reading pages until it has enough keys that match the `prefix` parameter, so this limit bounds the work if
/// few keys match.
const SCAN_PAGES_MAX: usize = 10;
/// The `Content-Type` with which stored values are returned.
const VALUE_CONTENT_TYPE: &str = "application/octet-stream";

impl Caller<'_> {
    /// Parses the query string of `request`, which may contain only the parameters in `allowed_names`, and
    /// checks that the user may run `command`, the Redis command that is equivalent to the request.
    fn parse_and_authorize<B>(
        &self,
        request: &Request<B>,
        allowed_names: &[&str],
        command: &[&[u8]],
    ) -> Result<(CommandContext, QueryParams), Problem> {
        let (worker, connections) = (&self.session.worker, &self.session.connections);
        let (node, config) = (worker.node(), worker.config());
        if !node.is_bootstrapped() {
            return Err(Problem::bootstrapping(&node.control_status.load().bootstrap_wait_reason));
        }
        let params =
            QueryParams::parse(request.uri().query(), allowed_names, config.levels(), config.databases)?;
        self.authorize_with_params(&params, command)?;
        let cx =
            CommandContext::without_connection(worker.clone(), connections.clone(), params.db, params.levels);
        Ok((cx, params))
    }

    /// Checks that the user may run `command`. If `params` has a database or consistency levels other than
    /// the defaults, also checks that the user may run `SELECT` or `CONSISTENCY`, which a Redis client would
    /// have to send first.
    fn authorize_with_params(&self, params: &QueryParams, command: &[&[u8]]) -> Result<(), Problem> {
        if params.db != 0 {
            self.authorize(&[b"select", params.db.to_string().as_bytes()])?;
        }
        if params.levels != self.session.worker.config().levels() {
            self.authorize(&[b"consistency", params.levels.write.name().as_bytes()])?;
        }
        self.authorize(command)
    }
}

/// `GET /kv`: returns one page of percent-encoded keys, and the cursor of the next page.
pub async fn list_keys<B>(caller: &Caller<'_>, request: &Request<B>) -> Result<HttpResponse, Problem> {
    let allowed_names = ["prefix", "cursor", "limit", "db", "consistency", "mode"];
    let (cx, params) = caller.parse_and_authorize(request, &allowed_names, &[b"scan", b"0"])?;
    let (mut body, mut key_count, mut next_cursor) = (BudgetedBody::new(&cx), 0, Some(params.cursor));
    // Percent-encoded names need no JSON escapes.
    body.append(br#"{"keys":["#)?;
    for _ in 0..SCAN_PAGES_MAX {
        let Some(start) = next_cursor.filter(|_| key_count < params.keys_max) else { break };
        let page = cx.scan(params.db, start, RING_END, params.keys_max).await?;
        next_cursor = next_position(&page, start, RING_END);
        let now = cx.now();
        let live_keys = page.keys.iter().filter(|key| key.expiry.is_none_or(|at| at > now));
        for key in live_keys.filter(|key| key.name.starts_with(&params.prefix)) {
            let separator = if key_count == 0 { "" } else { "," };
            body.append(
                format!(r#"{separator}"{}""#, percent_encode(&key.name, NON_ALPHANUMERIC)).as_bytes(),
            )?;
            key_count += 1;
        }
    }
    let cursor = serde_json::json!(next_cursor.map(|cursor| cursor.to_string()));
    body.append(format!("],\"cursor\":{cursor}}}\n").as_bytes())?;
    Ok(ok_response("application/json", Bytes::from_owner(body)))
}

/// `/kv/{key}`: passes a request for one key to the handler for its HTTP method.
pub async fn handle_key(caller: &Caller<'_>, request: Request<Incoming>) -> Result<HttpResponse, Problem> {
    let path = request.uri().path().strip_prefix("/kv/").unwrap_or_default().to_owned();
    let key = request::percent_decoded(&path);
    match *request.method() {
        Method::PUT => put(caller, request, &key).await,
        Method::DELETE => delete(caller, &request, &key).await,
        _ => get(caller, &request, &key).await,
    }
}

async fn get<B>(caller: &Caller<'_>, request: &Request<B>, key: &[u8]) -> Result<HttpResponse, Problem> {
    let (cx, params) = caller.parse_and_authorize(request, &["consistency", "mode", "db"], &[b"get", key])?;
    let record = match gyre_commands::Keyspace::read_summary(&cx, params.db, key).await {
        Err(gyre_commands::CommandError::NeedsOffload) => cx.read(params.db, key).await?,
        result => result?,
    };
    if record.collection_kind(cx.now()).is_some() {
        return Err(Problem::new(
            StatusCode::CONFLICT,
            "the key holds a collection, which only the Redis protocol can read",
        ));
    }
    let record = record.into_resident().map_err(gyre_commands::CommandError::from)?;
    let siblings = record.siblings(cx.now());
    let mut response = match siblings[..] {
        [] => Problem::new(StatusCode::NOT_FOUND, "the key does not exist").into_response(),
        [ref sibling] => value_response(&cx, request, &record, sibling)?,
        ref all_siblings => {
            caller.authorize(&[b"vc.get", key]).and_then(|()| siblings_response(&cx, all_siblings))?
        }
    };
    let context = CausalContext::of(&record).token(cx.cluster_id(), KeyRef::new(params.db, key));
    response.headers_mut().insert(CONTEXT_HEADER, header_value(context)?);
    Ok(response)
}

fn value_response<B>(
    cx: &CommandContext,
    request: &Request<B>,
    record: &Record,
    sibling: &LiveSibling<'_>,
) -> Result<HttpResponse, Problem> {
    let version = record.newest_version();
    let mut response = if request::is_not_modified(request.headers(), version) {
        let mut not_modified = Response::new(Full::default());
        *not_modified.status_mut() = StatusCode::NOT_MODIFIED;
        not_modified
    } else {
        let mut body = BudgetedBody::new(cx);
        body.append(&sibling.value.text().unwrap_or_default())?;
        ok_response(VALUE_CONTENT_TYPE, Bytes::from_owner(body))
    };
    let headers = response.headers_mut();
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::ETAG, header_value(request::etag(version))?);
    headers.insert(header::LAST_MODIFIED, header_value(http_date(UnixMillis(version.hlc.millis())))?);
    if let Some(at) = sibling.expiry {
        headers.insert(header::EXPIRES, header_value(http_date(at))?);
    }
    Ok(response)
}

/// A multipart response with all siblings (concurrently written values), newest first.
fn siblings_response(cx: &CommandContext, siblings: &[LiveSibling<'_>]) -> Result<HttpResponse, Problem> {
    let boundary = format!("gyre-{:032x}", rand::random::<u128>());
    let mut body = BudgetedBody::new(cx);
    for sibling in siblings {
        body.append(format!("--{boundary}\r\nContent-Type: {VALUE_CONTENT_TYPE}\r\n\r\n").as_bytes())?;
        body.append(&sibling.value.text().unwrap_or_default())?;
        body.append(b"\r\n")?;
    }
    body.append(format!("--{boundary}--\r\n").as_bytes())?;
    let mut response = ok_response(VALUE_CONTENT_TYPE, Bytes::from_owner(body));
    *response.status_mut() = StatusCode::MULTIPLE_CHOICES;
    let content_type = header_value(format!("multipart/mixed; boundary={boundary}"))?;
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    Ok(response)
}

async fn put(caller: &Caller<'_>, request: Request<Incoming>, key: &[u8]) -> Result<HttpResponse, Problem> {
    let command_name: &[u8] = if request.headers().contains_key(CONTEXT_HEADER) { b"vc.set" } else { b"set" };
    let (cx, params) = caller.parse_and_authorize(
        &request,
        &["consistency", "mode", "db", "ttl", "px"],
        &[command_name, key],
    )?;
    reject_forms(&request)?;
    if request.headers().contains_key(header::CONTENT_RANGE) {
        return Err(Problem::bad_request("Content-Range is not supported: send the whole value"));
    }
    let condition = request::precondition(request.headers())?;
    let context = parse_context_header(&cx, &request, condition, params.db, key)?;
    let value = read_body(&cx, request).await?;
    // The user's ACL rules may have changed during the upload.
    caller.authorize_with_params(&params, &[command_name, key])?;
    if cx.node().is_over_max_data.load(Ordering::Relaxed) {
        return Err(Problem::new(StatusCode::INSUFFICIENT_STORAGE, MAX_DATA_EXCEEDED));
    }
    cx.worker().wait_while_paused(KeyRef::new(params.db, key)).await;
    let expiry = params.expiry(cx.now())?;
    let rmw = match (&context, condition) {
        (Some(context), _) => Rmw::SetSibling { context, value: &value, expiry },
        (None, Precondition::Unconditional) => {
            let version = cx.write(params.db, key, Some(&value), expiry).await?;
            return no_content(Some(version));
        }
        (None, Precondition::KeyAbsent) => Rmw::set(&value, SetCondition::Nx, expiry),
        (None, Precondition::KeyExists) => Rmw::set(&value, SetCondition::Xx, expiry),
        (None, Precondition::KeyHasVersion(version)) => Rmw::SetIfVersion { version, value: &value, expiry },
    };
    match cx.rmw(params.db, key, &rmw).await? {
        RmwReply::Nil => Err(precondition_failed()),
        _ => no_content(None),
    }
}

async fn delete<B>(caller: &Caller<'_>, request: &Request<B>, key: &[u8]) -> Result<HttpResponse, Problem> {
    let command_name: &[u8] = if request.headers().contains_key(CONTEXT_HEADER) { b"vc.del" } else { b"del" };
    let (cx, params) =
        caller.parse_and_authorize(request, &["consistency", "mode", "db"], &[command_name, key])?;
    let condition = request::precondition(request.headers())?;
    let context = parse_context_header(&cx, request, condition, params.db, key)?;
    let rmw = match (&context, condition) {
        (Some(context), _) => Rmw::DeleteSiblings { context },
        (None, Precondition::Unconditional | Precondition::KeyExists) => Rmw::Delete,
        (None, Precondition::KeyHasVersion(version)) => Rmw::DeleteIfVersion { version },
        (None, Precondition::KeyAbsent) => {
            return Err(Problem::bad_request("DELETE does not support If-None-Match"));
        }
    };
    cx.worker().wait_while_paused(KeyRef::new(params.db, key)).await;
    match cx.rmw(params.db, key, &rmw).await? {
        // A delete with a context removes only the siblings that the client has seen. It succeeds even if
        // none of those siblings still exists.
        _ if context.is_some() => no_content(None),
        RmwReply::Integer(0) if condition == Precondition::Unconditional => {
            Err(Problem::new(StatusCode::NOT_FOUND, "the key does not exist"))
        }
        RmwReply::Integer(0) => Err(precondition_failed()),
        _ => no_content(None),
    }
}

/// Validates and decodes the causal context in the `Gyre-Context` header of a write. Returns `None` if there
/// is no such header.
fn parse_context_header<B>(
    cx: &CommandContext,
    request: &Request<B>,
    condition: Precondition,
    db: u8,
    key: &[u8],
) -> Result<Option<Vec<u8>>, Problem> {
    match request.headers().get(CONTEXT_HEADER) {
        Some(_) if condition != Precondition::Unconditional => {
            Err(Problem::bad_request("Gyre-Context cannot be combined with If-Match or If-None-Match"))
        }
        Some(context_text) => Ok(Some(
            parse_context(cx, context_text.as_bytes(), KeyRef::new(db, key)).map_err(CommandError::from)?,
        )),
        None => Ok(None),
    }
}

/// Rejects a request whose body has the content type of an HTML form. That protects against cross-site
/// request forgery (CSRF), because a page on another site can submit a form without a CORS preflight request.
fn reject_forms<B>(request: &Request<B>) -> Result<(), Problem> {
    let content_type =
        request.headers().get(header::CONTENT_TYPE).and_then(|content_type| content_type.to_str().ok());
    let is_form = |content_type: &str| {
        let content_type = content_type.to_ascii_lowercase();
        content_type.starts_with("application/x-www-form-urlencoded")
            || content_type.starts_with("multipart/form-data")
    };
    if content_type.is_some_and(is_form) {
        let detail =
            "forms are not accepted: send the raw value with another Content-Type, or none (curl -T, not -d)";
        return Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, detail));
    }
    Ok(())
}

/// Receives the request body, and counts its bytes against the node's memory budget as they arrive.
async fn read_body(cx: &CommandContext, request: Request<Incoming>) -> Result<Bytes, Problem> {
    let bytes_max = cx.string_bytes_max();
    let too_long_error = || {
        let detail = format!("the value exceeds {bytes_max} bytes (proto-max-bulk-len)");
        Problem::new(StatusCode::PAYLOAD_TOO_LARGE, detail)
    };
    let length =
        request.headers().get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    if length.is_some_and(|length: u64| length > bytes_max) {
        return Err(too_long_error());
    }
    let (mut body, mut value) = (request.into_body(), BudgetedBody::new(cx));
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| Problem::bad_request(format!("cannot read the body: {error}")))?;
        let data = frame.into_data().unwrap_or_default();
        if (value.bytes.len() + data.len()) as u64 > bytes_max {
            return Err(too_long_error());
        }
        value.append(&data)?;
    }
    Ok(Bytes::from_owner(value))
}

/// A request or response body that counts against the node's memory budget for as long as it exists.
struct BudgetedBody {
    bytes: Vec<u8>,
    memory: Reservation,
}

impl BudgetedBody {
    fn new(cx: &CommandContext) -> BudgetedBody {
        BudgetedBody { bytes: Vec::new(), memory: cx.shared().memory_budget.reservation() }
    }

    fn append(&mut self, bytes: &[u8]) -> Result<(), Problem> {
        self.memory.grow(bytes.len()).map_err(|_| Problem::unavailable(OUT_OF_MEMORY))?;
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }
}

impl AsRef<[u8]> for BudgetedBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

fn no_content(version: Option<Version>) -> Result<HttpResponse, Problem> {
    let mut response = Response::new(Full::default());
    *response.status_mut() = StatusCode::NO_CONTENT;
    if let Some(version) = version {
        response.headers_mut().insert(header::ETAG, header_value(request::etag(version))?);
    }
    Ok(response)
}

fn precondition_failed() -> Problem {
    Problem::new(StatusCode::PRECONDITION_FAILED, "the key does not satisfy If-Match or If-None-Match")
}

/// Formats `at` as an HTTP date. The format supports no year after 9999, so any later time is clamped to the
/// end of that year.
fn http_date(at: UnixMillis) -> String {
    const END_OF_YEAR_9999_MS: u64 = 253_402_300_799_000;
    let since_epoch = std::time::Duration::from_millis(at.0.min(END_OF_YEAR_9999_MS));
    httpdate::fmt_http_date(std::time::UNIX_EPOCH + since_epoch)
}

fn header_value(value: String) -> Result<HeaderValue, Problem> {
    HeaderValue::try_from(value)
        .map_err(|error| Problem::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}
