//! The web page at `/`. Its files are static and need no authentication. The page fetches its data from
//! `/overview`, which does require authentication.

use std::rc::Rc;

use hyper::header::{self, HeaderValue};

use super::{HttpResponse, HttpSession, ok_response};
use crate::client::monitoring::overview;
use crate::client::state::CommandContext;

/// The page's Content Security Policy. It forbids loading resources from other sites, embedding the page in a
/// frame, and inserting strings into the page as HTML. These restrictions protect against script injection,
/// because the page shows key names, which are untrusted input.
const SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
                      base-uri 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// The response with the page's HTML, CSS or JavaScript file; `None` if `path` names none of them.
pub(super) fn static_file(path: &str) -> Option<HttpResponse> {
    Some(with_security_headers(match path {
        "/" => ok_response("text/html; charset=utf-8", include_str!("index.html")),
        "/page.css" => ok_response("text/css; charset=utf-8", include_str!("page.css")),
        "/page.js" => ok_response("text/javascript; charset=utf-8", include_str!("page.js")),
        _ => return None,
    }))
}

/// `GET /overview`.
pub(super) async fn overview(HttpSession { worker, connections, .. }: &HttpSession) -> HttpResponse {
    let cx = CommandContext::without_connection(
        Rc::clone(worker),
        Rc::clone(connections),
        0,
        worker.config().levels(),
    );
    with_security_headers(ok_response("application/json", overview::json(&cx).await))
}

fn with_security_headers(mut response: HttpResponse) -> HttpResponse {
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(SECURITY_POLICY));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}
