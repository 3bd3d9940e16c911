//! The HTTP server: the web [`page`], `/kv` for keys, `/metrics` for Prometheus, and `/healthz` for load balancers and probes.
//!
//! A worker serves its HTTP connections beside those of Redis clients, and by the same coordinator. What is asked for becomes a
//! [`question`], [`keys`] does it, and what goes wrong is told as a [`problem`].

mod keys;
mod page;
mod problem;
mod question;

use std::cell::Cell;
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::Mutex;
use tokio_io_timeout::TimeoutStream;

use self::problem::Problem;
use crate::client::access::why_users_are_unknown;
use crate::client::acl::log::Refusal;
use crate::client::acl::{DEFAULT, Origin, UserId, authorize};
use crate::client::commands::Arguments;
use crate::client::connections::Connections;
use crate::client::health::{self, Health, Word};
use crate::client::table;
use crate::config::protected_mode_denies;
use crate::net::Stream;
use crate::worker::Worker;
use crate::worker::clients::{ClientPermit, Exposition};

/// How long a client may take to send the head of a request, also the next one; and how long nothing may move on a connection.
const IDLE_TIME_MAX: Duration = Duration::from_secs(75);
/// What is kept of a head that does not end: room for the longest path that hyper takes, 64 KiB, and the longest context.
const HEAD_BYTES_MAX: usize = 96 << 10;
const OPENAPI: &str = include_str!("openapi.json");

type Answer = Response<Full<Bytes>>;

/// The HTTP connections of one worker.
#[derive(Default)]
pub struct HttpState {
    /// Requests under way.
    pub busy: Cell<usize>,
    /// Held while metrics are rendered.
    rendering: Arc<Mutex<()>>,
}

/// Counts one more, until it is dropped: a request ends there, too, if its client hangs up.
struct Counted<'a>(&'a Cell<usize>);

impl<'a> Counted<'a> {
    fn new(count: &'a Cell<usize>) -> Counted<'a> {
        count.set(count.get() + 1);
        Counted(count)
    }
}

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

/// One connection.
struct Front {
    worker: Rc<Worker>,
    connections: Rc<Connections>,
    from: IpAddr,
    exposition: Exposition,
}

/// Serves `stream` until its client hangs up.
pub async fn serve(
    worker: Rc<Worker>,
    connections: Rc<Connections>,
    (stream, from): (Stream, SocketAddr),
    _permit: ClientPermit,
    exposition: Exposition,
) {
    let front = Rc::new(Front { worker, connections, from: from.ip(), exposition });
    let service = service_fn(|request| {
        let front = Rc::clone(&front);
        async move { Ok::<_, Infallible>(front.answer(request).await) }
    });
    let mut server = http1::Builder::new();
    server.timer(TokioTimer::new()).header_read_timeout(IDLE_TIME_MAX).half_close(true);
    // Without `writev` hyper copies each body into a buffer of its own, which the memory budget does not count.
    server.max_buf_size(HEAD_BYTES_MAX).writev(true);
    let mut stream = TimeoutStream::new(stream);
    stream.set_read_timeout(Some(IDLE_TIME_MAX));
    stream.set_write_timeout(Some(IDLE_TIME_MAX));
    if let Err(error) = server.serve_connection(TokioIo::new(Box::pin(stream)), service).await {
        tracing::debug!(client = %from, %error, "HTTP connection failed");
    }
}

impl Front {
    async fn answer(&self, request: Request<Incoming>) -> Answer {
        let _counted = Counted::new(&self.connections.http.busy);
        let has_body = *request.method() == Method::PUT;
        let is_stopping = self.worker.node().stopping.load(Ordering::Acquire);
        let answer = if is_stopping { Err(Problem::stopping()) } else { self.route(request).await };
        let mut answer = answer.unwrap_or_else(Problem::into_answer);
        // What a refused body has left unread cannot be told from the next request.
        let is_unread = has_body
            && answer.status().is_client_error()
            && answer.status() != StatusCode::PRECONDITION_FAILED;
        if is_stopping || is_unread {
            answer.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        answer
    }

    async fn route(&self, request: Request<Incoming>) -> Result<Answer, Problem> {
        let path = request.uri().path();
        if let Some(file) = page::file(path) {
            return allow(request.method(), &[Method::GET, Method::HEAD], "GET, HEAD").map(|()| file);
        }
        match path.strip_prefix("/kv") {
            Some("") => {
                allow(request.method(), &[Method::GET, Method::HEAD], "GET, HEAD")?;
                keys::list(&self.authenticate(&request)?, &request).await
            }
            Some(key) if key.starts_with('/') => {
                const ALL: [Method; 4] = [Method::GET, Method::HEAD, Method::PUT, Method::DELETE];
                allow(request.method(), &ALL, "GET, HEAD, PUT, DELETE")?;
                keys::one(&self.authenticate(&request)?, request).await
            }
            _ => {
                let known = ["/healthz", "/metrics", "/openapi.json", "/overview"];
                if !known.contains(&path) {
                    return Err(Problem::new(
                        StatusCode::NOT_FOUND,
                        "unknown path; try /, /kv/{key}, /healthz, /metrics or /openapi.json",
                    ));
                }
                allow(request.method(), &[Method::GET, Method::HEAD], "GET, HEAD")?;
                Ok(match path {
                    "/healthz" => healthz(&health::of(self.worker.node())),
                    "/openapi.json" => text("application/json", OPENAPI),
                    "/overview" => {
                        self.authenticate(&request)?.authorize(&[b"gyre", b"overview"])?;
                        page::overview(self).await
                    }
                    _ => self.metrics().await,
                })
            }
        }
    }

    /// Renders on the blocking pool, so that the worker's clients are not delayed. Scrapes run one at a time, because they
    /// need no authentication and share that pool with disk reads.
    async fn metrics(&self) -> Answer {
        let exposition = Arc::clone(&self.exposition);
        let alone = Arc::clone(&self.connections.http.rendering).lock_owned().await;
        let render = move || {
            let _alone = alone;
            exposition()
        };
        let rendered = tokio::task::spawn_blocking(render).await;
        text(prometheus::TEXT_FORMAT, rendered.unwrap_or_default())
    }

    /// Identifies the user of `request`, by the same rules as at the client port.
    fn authenticate<B>(&self, request: &Request<B>) -> Result<Caller<'_>, Problem> {
        let config = self.worker.config();
        if protected_mode_denies(&config, self.from) {
            return Err(Problem::new(StatusCode::FORBIDDEN, crate::config::rules::PROTECTED_MODE_TEXT));
        }
        let site = request.headers().get("sec-fetch-site").map(HeaderValue::as_bytes);
        if site.is_some_and(|site| site != b"same-origin" && site != b"none") {
            return Err(Problem::new(
                StatusCode::FORBIDDEN,
                "cross-site requests from browsers are not allowed",
            ));
        }
        let users = &self.connections.shared.users;
        if !users.are_known() {
            return Err(Problem::unavailable(why_users_are_unknown(self.worker.node())));
        }
        let user = match request.headers().get(header::AUTHORIZATION) {
            None => users.anonymous(&config),
            Some(header) => {
                let (name, password) =
                    question::credentials(header).unwrap_or((DEFAULT.to_vec(), Vec::new()));
                let user = users.log_in(&name, &password, &config);
                if user.is_none() {
                    let refusal = Refusal::failed_login(Origin::TopLevel, b"AUTH", &name, self.client_info());
                    users.log.record(config.acllog_max_len, refusal, self.worker.now().wall);
                }
                user
            }
        };
        let user = user.ok_or_else(Problem::unauthorized)?;
        // A page from elsewhere may have had its own name point here, and then reads what browsers take for its own.
        let host =
            request.headers().get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
        let is_anybody = users.find(&user.name, &config).is_none_or(|user| user.needs_no_password());
        if config.protected_mode && is_anybody && !question::is_address(host) {
            return Err(Problem::new(
                StatusCode::FORBIDDEN,
                "without a password, the Host header must be an IP address or localhost (see protected-mode)",
            ));
        }
        Ok(Caller { front: self, user: user.id })
    }

    /// The client, for an `ACL LOG` entry.
    fn client_info(&self) -> Vec<u8> {
        format!("addr={} lib-name=http", self.from).into_bytes()
    }
}

/// The authenticated sender of a request.
struct Caller<'a> {
    front: &'a Front,
    user: UserId,
}

impl Caller<'_> {
    /// Checks that the user may currently send `request`, the Redis command that has the same effect.
    fn authorize(&self, request: &[&[u8]]) -> Result<(), Problem> {
        let (node, users) = (self.front.worker.node(), &self.front.connections.shared.users);
        let Some(user) = users.restrictions(self.user) else { return Ok(()) };
        let request: Arguments = request.iter().collect();
        let command =
            table::named(request.args()).expect("an HTTP request corresponds to a command of the table");
        authorize(node, &users.log, &user, (command, request.args()), Origin::TopLevel, || {
            self.front.client_info()
        })
        .map_err(|denial| Problem::new(StatusCode::FORBIDDEN, denial.message))
    }
}

fn allow(method: &Method, allowed: &[Method], names: &'static str) -> Result<(), Problem> {
    if allowed.contains(method) { Ok(()) } else { Err(Problem::method_not_allowed(names)) }
}

fn healthz(Health { word, reason, .. }: &Health) -> Answer {
    let mut answer = text("text/plain; charset=utf-8", format!("{}: {reason}\n", word.name()));
    if *word != Word::Ok {
        *answer.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    }
    answer
}

fn text(content_type: &'static str, body: impl Into<Bytes>) -> Answer {
    let mut answer = Response::new(Full::new(body.into()));
    answer.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    answer
}
