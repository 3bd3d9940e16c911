//! Value types of settings, with their parsing and formatting.

use std::fmt;

use gyre_cluster::topology::Endpoint;

/// A password or shared secret. `Debug` never shows its text.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct SecretString(String);

impl SecretString {
    pub fn new(text: impl Into<String>) -> SecretString {
        SecretString(text.into())
    }

    /// Whether the secret is unset.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the secret in plain text.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for SecretString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_empty() { "Secret(unset)" } else { "Secret(hidden)" })
    }
}

/// Parses `host` or `host:port`. An IPv6 address must be in brackets, as in `[::1]:7000`. The port defaults
/// to `default_port`.
pub fn endpoint(text: &str, default_port: u16) -> Option<Endpoint> {
    let (host, port) = match text.strip_prefix('[') {
        Some(remaining) => {
            let (host, remaining) = remaining.split_once(']')?;
            host.parse::<std::net::Ipv6Addr>().ok()?;
            (host, if remaining.is_empty() { None } else { Some(remaining.strip_prefix(':')?) })
        }
        None => match text.rsplit_once(':') {
            Some((host, port)) => (host, Some(port)),
            None => (text, None),
        },
    };
    let port = port.map_or(Some(default_port), |port| port.parse().ok())?;
    let is_host_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
    let is_host_name = !host.is_empty() && host.len() <= 255 && host.bytes().all(is_host_byte);
    let is_host = is_host_name || text.starts_with('[');
    (is_host && port != 0).then(|| Endpoint::new(host, port))
}

/// Limits on a client's output buffer, beyond which the connection is closed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutputLimit {
    /// The connection is closed immediately if the buffer exceeds this size; 0 = no limit.
    pub hard_bytes: usize,
    /// The connection is closed if the buffer stays above this size for `soft_seconds`; 0 = no limit.
    pub soft_bytes: usize,
    pub soft_seconds: u64,
}

/// Output buffer limits by client class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutputLimits {
    /// The limit for clients that are neither subscribers nor running `MONITOR`.
    pub normal: OutputLimit,
    /// The limit for subscribers, and for clients that are running `MONITOR`.
    pub pubsub: OutputLimit,
}

impl Default for OutputLimits {
    /// Redis's defaults. Normal clients need no limit, because the node stops executing a client's commands
    /// while that client is not reading its replies.
    fn default() -> Self {
        OutputLimits {
            normal: OutputLimit { hard_bytes: 0, soft_bytes: 0, soft_seconds: 0 },
            pubsub: OutputLimit { hard_bytes: 32 << 20, soft_bytes: 8 << 20, soft_seconds: 60 },
        }
    }
}

impl OutputLimits {
    /// Parses one or more groups of `class hard soft seconds`. A class that is not named keeps the limits
    /// that it has in `self`. Redis's `replica` class is accepted and ignored, because Gyre has no such
    /// clients.
    pub fn parse(self, text: &str) -> Option<OutputLimits> {
        let mut limits = self;
        let fields: Vec<&str> = text.split_whitespace().collect();
        if fields.is_empty() {
            return None;
        }
        for group in fields.chunks(4) {
            let [class, hard, soft, seconds] = group else { return None };
            let limit = OutputLimit {
                hard_bytes: size(hard)?,
                soft_bytes: size(soft)?,
                soft_seconds: seconds.parse().ok()?,
            };
            match class.to_ascii_lowercase().as_str() {
                "normal" => limits.normal = limit,
                "pubsub" => limits.pubsub = limit,
                "slave" | "replica" => {}
                _ => return None,
            }
        }
        Some(limits)
    }
}

impl fmt::Display for OutputLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (normal, pubsub) = (self.normal, self.pubsub);
        write!(f, "normal {} {} {} ", normal.hard_bytes, normal.soft_bytes, normal.soft_seconds)?;
        write!(f, "slave 0 0 0 pubsub {} {} {}", pubsub.hard_bytes, pubsub.soft_bytes, pubsub.soft_seconds)
    }
}

/// The server mode that HELLO and INFO report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "lowercase", ascii_case_insensitive)]
pub enum ClientMode {
    /// `redis_mode:standalone`, `cluster_enabled:0`: client libraries do not switch to cluster mode.
    Standalone,
    /// `redis_mode:cluster`, `cluster_enabled:1`.
    Cluster,
}

/// Whether TLS clients must present a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "lowercase", ascii_case_insensitive)]
pub enum TlsClientAuth {
    /// A certificate is required.
    Yes,
    /// No certificate is requested.
    No,
    /// A certificate is optional, but an invalid one is rejected.
    Optional,
}

/// Log verbosity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "lowercase", ascii_case_insensitive)]
pub enum LogLevel {
    /// Failures only.
    Error,
    /// Conditions that need an operator's attention.
    Warn,
    /// Node lifecycle events.
    Info,
    /// Connection and request events.
    Debug,
    /// Everything.
    Trace,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::EnumString)]
#[strum(serialize_all = "lowercase", ascii_case_insensitive)]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// Parses a size in Redis's units, ignoring case: `1k` is 1,000 bytes and `1kb` is 1,024; likewise `m`, `mb`,
/// `g`, `gb`.
pub fn size(text: &str) -> Option<usize> {
    let digit_count = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at_checked(digit_count)?;
    let unit: usize = match unit.to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" => 1_000,
        "kb" => 1 << 10,
        "m" => 1_000_000,
        "mb" => 1 << 20,
        "g" => 1_000_000_000,
        "gb" => 1 << 30,
        _ => return None,
    };
    number.parse::<usize>().ok()?.checked_mul(unit)
}

/// Parses `yes` or `no`, or TOML's `true` or `false`.
pub fn yes_no(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "yes" | "true" => Some(true),
        "no" | "false" => Some(false),
        _ => None,
    }
}

/// Maps Redis's `loglevel` names to Gyre's, and passes other values through.
pub fn from_redis_log_level(value: &str) -> &str {
    match value.to_ascii_lowercase().as_str() {
        "notice" => "info",
        "verbose" => "debug",
        "warning" => "warn",
        "nothing" => "error",
        _ => value,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_in_redis_units() {
        for (text, bytes) in [
            ("0", 0),
            ("17", 17),
            ("5b", 5),
            ("1k", 1000),
            ("1kb", 1024),
            ("64mb", 64 << 20),
            ("64MB", 64 << 20),
            ("3m", 3_000_000),
            ("2g", 2_000_000_000),
            ("1gb", 1 << 30),
        ] {
            assert_eq!(size(text), Some(bytes), "{text}");
        }
        for text in ["", "mb", "1tb", "-1", "1 mb", "1.5gb", "99999999999999999999", "99999999999999gb"] {
            assert_eq!(size(text), None, "{text}");
        }
    }

    #[test]
    fn an_endpoint_is_a_host_with_an_optional_port() {
        let parse = |text| endpoint(text, 16379).map(|address| address.to_string());
        assert_eq!(parse("node-1:7000").as_deref(), Some("node-1:7000"));
        assert_eq!(parse("10.0.0.1").as_deref(), Some("10.0.0.1:16379"));
        assert_eq!(parse("[::1]:7000").as_deref(), Some("[::1]:7000"));
        assert_eq!(parse("[::1]").as_deref(), Some("[::1]:16379"));
        for text in
            ["", ":1", "host:", "host:0", "host:65536", "a b:1", "[::1]7", "[zz]:1", "::1", "http://a:1"]
        {
            assert_eq!(parse(text), None, "{text}");
        }
    }

    #[test]
    fn parsing_output_limits_changes_only_the_named_classes() {
        let limits = OutputLimits::default();
        let new_limits = limits.parse("pubsub 1mb 1k 5").unwrap();
        assert_eq!(new_limits.normal, limits.normal);
        assert_eq!(new_limits.pubsub, OutputLimit { hard_bytes: 1 << 20, soft_bytes: 1000, soft_seconds: 5 });
        assert_eq!(limits.parse(&new_limits.to_string()), Some(new_limits));
        for text in ["", "normal 1 2", "other 1 2 3", "normal x 0 0", "normal 0 0 0 pubsub"] {
            assert_eq!(limits.parse(text), None, "{text}");
        }
    }

    #[test]
    fn debug_output_hides_a_secret() {
        let secret = SecretString::new("hunter2");
        assert_eq!(format!("{secret:?}"), "Secret(hidden)");
    }
}
