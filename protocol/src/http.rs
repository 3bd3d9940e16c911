//! Detects HTTP requests that would otherwise be parsed as inline commands, to prevent cross-protocol
//! scripting attacks from web browsers.
//!
//! A web page can send an HTTP request with any body to any address, including localhost, and the lines of
//! that body would parse as commands. The node must therefore recognize HTTP by the request line or the
//! headers, and close the connection before the body is parsed.

use crate::request::Args;

/// Whether `name` is a command name that Redis treats as a sign of HTTP.
pub fn is_http_keyword(name: &[u8]) -> bool {
    name.eq_ignore_ascii_case(b"POST") || name.eq_ignore_ascii_case(b"Host:")
}

/// Whether the inline command `args` is part of an HTTP request: it starts with a name matched by
/// [`is_http_keyword`], or is a request line with any method (RFC 9112, section 3).
///
/// Redis checks only for the names `POST` and `Host:`. But a web page can choose any method, including a
/// command name, and Redis would then execute the request line as that command.
pub(crate) fn is_http_line(args: Args<'_>) -> bool {
    is_http_keyword(args.arg(0)) || (args.len() == 3 && args.arg(2).starts_with(b"HTTP/"))
}

#[cfg(test)]
mod tests {
    use super::is_http_line;
    use crate::request::OwnedArgs;

    #[test]
    fn host_headers_and_request_lines_with_any_method_are_recognized_as_http() {
        let is_http = |line: &str| is_http_line(line.split(' ').collect::<OwnedArgs>().args());
        for line in
            ["POST / HTTP/1.1", "post", "PUT /x HTTP/1.1", "SET /key HTTP/1.1", "host: localhost:6379"]
        {
            assert!(is_http(line), "{line}");
        }
        for line in ["SET POST Host:", "SET key HTTP", "GET HTTP/1.1", "DEL a b HTTP/1.1", "Host"] {
            assert!(!is_http(line), "{line}");
        }
    }
}
