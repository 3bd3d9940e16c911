//! The HTTP server: the web [`page`], `/kv` for keys, `/metrics` for Prometheus, and `/healthz` for load
//! balancers and probes.
//!
//! A worker serves HTTP connections alongside its Redis clients, and uses the same coordinator for both.
//! [`request`] parses a request, [`keys`] executes it, and [`problem`] formats errors.

mod keys;
mod page;
mod problem;
mod request;

use std::cell::Cell;
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use gyre_commands::table;
use gyre_protocol::OwnedArgs;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::header::{self, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio_io_timeout::TimeoutStream;

use self::problem::Problem;
use crate::client::access::users_not_loaded_reason;
use crate::client::acl::log::AclViolation;
use crate::client::acl::{CommandOrigin, DEFAULT_USER_NAME, UserId, authorize};
use crate::client::health::{self, Health};
use crate::client::shared::backups::PAUSE_POLL_INTERVAL;
use crate::client::state::Connections;
use crate::config::protected_mode_denies;
use crate::net::NetStream;
use crate::worker::Worker;
use crate::worker::clients::{ClientPermit, MetricsRenderer};

/// The time limit for receiving the headers of a request, measured from the end of the previous request. It
/// also limits how long a read from the socket or a write to it may make no progress.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// The maximum size of the request line and headers: enough for the longest path that hyper accepts (64 KiB)
/// and the longest causal context.
const REQUEST_HEAD_BYTES_MAX: usize = 96 << 10;
const OPENAPI: &str = include_str!("openapi.json");

type HttpResponse = Response<Full<Bytes>>;

/// Counts one request as in flight until the guard is dropped. The guard is also dropped if the client
/// disconnects before the request has finished.
struct InFlightGuard<'a>(&'a Cell<usize>);

impl<'a> InFlightGuard<'a> {
    fn new(count: &'a Cell<usize>) -> InFlightGuard<'a> {
        count.set(count.get() + 1);
        InFlightGuard(count)
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

/// One HTTP connection.
struct HttpSession {
    worker: Rc<Worker>,
    connections: Rc<Connections>,
    client_ip: IpAddr,
    render_metrics: MetricsRenderer,
}

/// Serves `stream` until its client disconnects.
pub async fn serve(
    worker: Rc<Worker>,
    connections: Rc<Connections>,
    (stream, client_addr): (NetStream, SocketAddr),
    _permit: ClientPermit,
    render_metrics: MetricsRenderer,
) {
    let session = Rc::new(HttpSession { worker, connections, client_ip: client_addr.ip(), render_metrics });
    let service = service_fn(|request| {
        let session = Rc::clone(&session);
        async move { Ok::<_, Infallible>(session.respond(request).await) }
    });
    let mut server = http1::Builder::new();
    server.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).half_close(true);
    // Without `writev`, hyper copies each body into a buffer of its own, which the memory budget does not
    // count.
    server.max_buf_size(REQUEST_HEAD_BYTES_MAX).writev(true);
    let mut stream = TimeoutStream::new(stream);
    stream.set_read_timeout(Some(IDLE_TIMEOUT));
    stream.set_write_timeout(Some(IDLE_TIMEOUT));
    if let Err(error) = server.serve_connection(TokioIo::new(Box::pin(stream)), service).await {
        tracing::debug!(client = %client_addr, %error, "HTTP connection failed");
    }
}

impl HttpSession {
    async fn respond(&self, request: Request<Incoming>) -> HttpResponse {
        let _in_flight = InFlightGuard::new(&self.connections.http.requests_in_flight);
        let has_body = *request.method() == Method::PUT;
        let is_stopping = self.worker.node().is_stopping.load(Ordering::Acquire);
        let response = if is_stopping { Err(Problem::stopping()) } else { self.route(request).await };
        let mut response = response.unwrap_or_else(Problem::into_response);
        // Close the connection if a request was rejected before its body was read completely, because the
        // unread bytes could be mistaken for the next request.
        let has_unread_body = has_body
            && response.status().is_client_error()
            && response.status() != StatusCode::PRECONDITION_FAILED;
        if is_stopping || has_unread_body {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        response
    }

    async fn route(&self, request: Request<Incoming>) -> Result<HttpResponse, Problem> {
        let path = request.uri().path();
        let require_read = || require_method(request.method(), &[Method::GET, Method::HEAD], "GET, HEAD");
        if let Some(file) = page::static_file(path) {
            return require_read().map(|()| file);
        }
        match path.strip_prefix("/kv") {
            Some("") => {
                require_read()?;
                keys::list_keys(&self.authenticate(&request)?, &request).await
            }
            Some(key) if key.starts_with('/') => {
                const KEY_METHODS: [Method; 4] = [Method::GET, Method::HEAD, Method::PUT, Method::DELETE];
                require_method(request.method(), &KEY_METHODS, "GET, HEAD, PUT, DELETE")?;
                while !request.method().is_safe()
                    && self.connections.shared.backups.are_writes_paused(self.worker.now().mono)
                {
                    tokio::time::sleep(PAUSE_POLL_INTERVAL).await;
                }
                keys::handle_key(&self.authenticate(&request)?, request).await
            }
            _ => {
                let known_paths = ["/healthz", "/livez", "/readyz", "/metrics", "/openapi.json", "/overview"];
                if !known_paths.contains(&path) {
                    return Err(Problem::new(
                        StatusCode::NOT_FOUND,
                        "unknown path; try /, /kv/{key}, /healthz, /livez, /readyz, /metrics or /openapi.json",
                    ));
                }
                require_read()?;
                Ok(match path {
                    "/healthz" => healthz(&health::check(self.worker.node())),
                    "/livez" => probe_response(true, "alive"),
                    "/readyz" => match self.connections.shared.readiness.unready_reason(self.worker.node()) {
                        Some(reason) => probe_response(false, &format!("not ready: {reason}")),
                        None => probe_response(true, "ready"),
                    },
                    "/openapi.json" => ok_response("application/json", OPENAPI),
                    "/overview" => {
                        self.authenticate(&request)?.authorize(&[b"gyre", b"overview"])?;
                        page::overview(self).await
                    }
                    _ => self.metrics().await,
                })
            }
        }
    }

    /// Responds to `GET /metrics`. The metrics are rendered on Tokio's pool of blocking threads, so that the
    /// worker's clients are not delayed. Each worker renders the metrics for only one request at a time. This
    /// endpoint needs no authentication, so without that limit anyone could occupy all threads of the pool,
    /// and so block the disk reads that run on the same pool.
    async fn metrics(&self) -> HttpResponse {
        let render_metrics = Arc::clone(&self.render_metrics);
        let guard = Arc::clone(&self.connections.http.render_lock).lock_owned().await;
        let render = move || {
            let _guard = guard;
            render_metrics()
        };
        let metrics_text = tokio::task::spawn_blocking(render).await;
        ok_response(prometheus::TEXT_FORMAT, metrics_text.unwrap_or_default())
    }

    /// Authenticates the sender of `request`, by the same rules as on the RESP port.
    fn authenticate<B>(&self, request: &Request<B>) -> Result<Caller<'_>, Problem> {
        let config = self.worker.config();
        if protected_mode_denies(&config, self.client_ip) {
            return Err(Problem::new(StatusCode::FORBIDDEN, crate::config::rules::PROTECTED_MODE_TEXT));
        }
        let fetch_site = request.headers().get("sec-fetch-site").map(HeaderValue::as_bytes);
        if fetch_site.is_some_and(|fetch_site| fetch_site != b"same-origin" && fetch_site != b"none") {
            return Err(Problem::new(
                StatusCode::FORBIDDEN,
                "cross-site requests from browsers are not allowed",
            ));
        }
        let users = &self.connections.shared.users;
        if !users.are_loaded() {
            return Err(Problem::unavailable(users_not_loaded_reason(self.worker.node())));
        }
        let user = match request.headers().get(header::AUTHORIZATION) {
            None => users.anonymous_user(&config),
            Some(header) => {
                let (name, password) =
                    request::credentials(header).unwrap_or((DEFAULT_USER_NAME.to_vec(), Vec::new()));
                let user = users.authenticate(&name, &password, &config);
                if user.is_none() {
                    let violation = AclViolation::failed_login(
                        CommandOrigin::TopLevel,
                        b"AUTH",
                        &name,
                        self.client_info(),
                    );
                    users.log.record(config.acllog_max_len, violation, self.worker.now().wall);
                }
                user
            }
        };
        let user = user.ok_or_else(Problem::unauthorized)?;
        // Protects against DNS rebinding: a malicious page can point its own domain at this node, and the
        // browser would then treat the node's responses as same-origin and let the page read them. Such a
        // request has the attacker's domain in its `Host` header.
        let host =
            request.headers().get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
        let is_passwordless =
            users.get_with_requirepass(&user.name, &config).is_none_or(|user| user.accepts_any_password());
        if config.protected_mode && is_passwordless && !request::is_ip_or_localhost(host) {
            return Err(Problem::new(
                StatusCode::FORBIDDEN,
                "without a password, the Host header must be an IP address or localhost (see protected-mode)",
            ));
        }
        Ok(Caller { session: self, user: user.id })
    }

    /// A description of the client, for the `client-info` field of an `ACL LOG` entry.
    fn client_info(&self) -> Vec<u8> {
        format!("addr={} lib-name=http", self.client_ip).into_bytes()
    }
}

/// The authenticated sender of a request.
struct Caller<'a> {
    session: &'a HttpSession,
    user: UserId,
}

impl Caller<'_> {
    /// Checks that the user's current ACL rules allow `command_args`, the name and arguments of the Redis
    /// command that is equivalent to the HTTP request.
    fn authorize(&self, command_args: &[&[u8]]) -> Result<(), Problem> {
        let (node, users) = (self.session.worker.node(), &self.session.connections.shared.users);
        let Some(user) = users.user_if_restricted(self.user) else { return Ok(()) };
        let command_args: OwnedArgs = command_args.iter().collect();
        let command = table::find_by_args(command_args.args())
            .expect("every HTTP request maps to a command in the command table");
        authorize(node, &users.log, &user, (command, command_args.args()), CommandOrigin::TopLevel, || {
            self.session.client_info()
        })
        .map_err(|denial| Problem::new(StatusCode::FORBIDDEN, denial.message))
    }
}

fn require_method(
    method: &Method,
    allowed_methods: &[Method],
    allow_header: &'static str,
) -> Result<(), Problem> {
    if allowed_methods.contains(method) { Ok(()) } else { Err(Problem::method_not_allowed(allow_header)) }
}

fn healthz(Health { state, reason, .. }: &Health) -> HttpResponse {
    probe_response(state.is_available(), &format!("{}: {reason}", state.name()))
}

fn probe_response(has_passed: bool, text: &str) -> HttpResponse {
    let mut response = ok_response("text/plain; charset=utf-8", format!("{text}\n"));
    if !has_passed {
        *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    }
    response
}

fn ok_response(content_type: &'static str, body: impl Into<Bytes>) -> HttpResponse {
    let mut response = Response::new(Full::new(body.into()));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
