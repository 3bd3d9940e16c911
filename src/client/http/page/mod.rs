//! The web page at `/`. Its files are static and need no authentication; it fetches its data from `/overview`.

use std::rc::Rc;

use hyper::header::{self, HeaderValue};

use super::{Answer, Front, text};
use crate::client::commands::Context;
use crate::client::seeing::overview;

/// Forbids external resources, framing, and turning strings into markup, because key names are untrusted input.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
                      base-uri 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

/// The file at `path`, if the page has one there.
pub(super) fn file(path: &str) -> Option<Answer> {
    Some(guarded(match path {
        "/" => text("text/html; charset=utf-8", include_str!("index.html")),
        "/page.css" => text("text/css; charset=utf-8", include_str!("page.css")),
        "/page.js" => text("text/javascript; charset=utf-8", include_str!("page.js")),
        _ => return None,
    }))
}

/// `GET /overview`.
pub(super) async fn overview(Front { worker, connections, .. }: &Front) -> Answer {
    let cx = Context::alone(Rc::clone(worker), Rc::clone(connections), 0, worker.config().levels());
    guarded(text("application/json", overview::json(&cx).await))
}

fn guarded(mut answer: Answer) -> Answer {
    let headers = answer.headers_mut();
    headers.insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    answer
}
