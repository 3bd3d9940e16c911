//! HTTP error responses, as `application/problem+json` (RFC 9457).

use bytes::Bytes;
use gyre_cluster::outcome::Failure;
use gyre_cluster::rmw::RmwError;
use gyre_commands::CommandError;
use http_body_util::Full;
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::{Response, StatusCode};

use super::HttpResponse;

/// An HTTP error response, which RFC 9457 calls a *problem*.
#[derive(Debug)]
pub struct Problem {
    pub status: StatusCode,
    detail: String,
    /// An additional header for the response, such as `Retry-After`.
    header: Option<(HeaderName, &'static str)>,
}

impl Problem {
    pub fn new(status: StatusCode, detail: impl Into<String>) -> Problem {
        Problem { status, detail: detail.into(), header: None }
    }

    /// The request is invalid.
    pub fn bad_request(detail: impl Into<String>) -> Problem {
        Problem::new(StatusCode::BAD_REQUEST, detail)
    }

    pub fn unauthorized() -> Problem {
        // The header offers only the `Basic` scheme, although `Bearer` is accepted too, because Chromium does
        // not prompt for a password if one header lists both schemes.
        let header = Some((header::WWW_AUTHENTICATE, "Basic realm=\"gyre\""));
        Problem { header, ..Problem::new(StatusCode::UNAUTHORIZED, "missing or wrong user name or password") }
    }

    pub fn method_not_allowed(allowed_methods: &'static str) -> Problem {
        let detail = format!("this path allows only {allowed_methods}");
        Problem {
            header: Some((header::ALLOW, allowed_methods)),
            ..Problem::new(StatusCode::METHOD_NOT_ALLOWED, detail)
        }
    }

    /// The request was not executed, and may succeed if it is retried soon.
    pub fn unavailable(detail: impl Into<String>) -> Problem {
        let header = Some((header::RETRY_AFTER, "1"));
        Problem { header, ..Problem::new(StatusCode::SERVICE_UNAVAILABLE, detail) }
    }

    pub fn stopping() -> Problem {
        Problem::unavailable("this node is shutting down; the request was not executed")
    }

    pub fn bootstrapping(wait_reason: &str) -> Problem {
        Problem::unavailable(format!("the cluster is still bootstrapping: {wait_reason}"))
    }

    pub fn into_response(self) -> HttpResponse {
        let body = serde_json::json!({
            "type": "about:blank",
            "title": self.status.canonical_reason().unwrap_or_default(),
            "status": self.status.as_u16(),
            "detail": self.detail,
        });
        let mut response = Response::new(Full::new(Bytes::from(format!("{body}\n"))));
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        if let Some((name, value)) = self.header {
            headers.insert(name, HeaderValue::from_static(value));
        }
        response
    }
}

impl From<CommandError> for Problem {
    fn from(error: CommandError) -> Problem {
        match error {
            CommandError::Text(text) => Problem::bad_request(text),
            CommandError::Cluster(failure) => {
                let detail = failure.to_string();
                match failure {
                    Failure::Timeout { .. } => Problem::new(
                        StatusCode::GATEWAY_TIMEOUT,
                        format!(
                            "{detail}: too few replicas responded in time; a write may have been applied"
                        ),
                    ),
                    Failure::DiskFull { .. } => Problem::new(StatusCode::INSUFFICIENT_STORAGE, detail),
                    _ => Problem::unavailable(format!("{detail}: the request was not executed")),
                }
            }
            CommandError::Rmw(error @ (RmwError::StringTooLong | RmwError::SiblingTooLong)) => {
                Problem::new(StatusCode::PAYLOAD_TOO_LARGE, error.to_string())
            }
            CommandError::Rmw(error) => Problem::bad_request(error.to_string()),
            CommandError::LongReply | CommandError::NeedsOffload => {
                Problem::unavailable("a replica sent an unexpected response")
            }
            CommandError::InvalidOptions => unreachable!("the HTTP API runs no subcommands"),
        }
    }
}
