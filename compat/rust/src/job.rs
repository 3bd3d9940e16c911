//! The command line and the JSON output of this program, which runs test cases with one client library.

use std::time::Duration;

const DETAIL_CHARS_MAX: usize = 500;

/// The work that `compat/run.py` assigns to one run of this program.
#[derive(Clone, Debug, Default)]
pub struct Job {
    /// The client's name in `compat/harness/matrix.py`.
    pub client: String,
    /// The address of the entry node, which is the node to connect to first, as `host:port`.
    pub entry: String,
    /// The addresses of all nodes, as `host:port`.
    pub nodes: Vec<String>,
    /// The cases to run, in order.
    pub cases: Vec<String>,
    /// The prefix of every key in this run.
    pub prefix: String,
    /// The number of keys in the `scan` case, and of commands in the `pipeline` case.
    pub item_count: usize,
    /// Whether a case may flush a database. This is allowed only if `compat/run.py` has started the servers
    /// itself.
    pub may_flush: bool,
}

impl Job {
    /// Parses `--name value` pairs and `--may-flush`. Ignores unknown options, because `compat/run.py` also
    /// passes options that only the programs for the Python and Node.js clients need.
    pub fn from_arguments(mut arguments: impl Iterator<Item = String>) -> Job {
        let mut job = Job { item_count: 10_000, ..Job::default() };
        let split_list = |value: String| value.split(',').map(str::to_owned).collect();
        while let Some(name) = arguments.next() {
            if name == "--may-flush" {
                job.may_flush = true;
                continue;
            }
            let value = arguments.next().unwrap_or_else(|| panic!("{name} needs a value"));
            match name.as_str() {
                "--client" => job.client = value,
                "--entry" => job.entry = value,
                "--nodes" => job.nodes = split_list(value),
                "--cases" => job.cases = split_list(value),
                "--prefix" => job.prefix = value,
                "--item-count" => job.item_count = value.parse().expect("--item-count must be a number"),
                _ => {}
            }
        }
        job
    }

    /// Builds a key name. The keys of a case share a hash tag, so cluster clients accept them in one command.
    pub fn key(&self, case: &str, name: impl std::fmt::Display) -> String {
        format!("{{{}:{case}}}:{name}", self.prefix)
    }

    /// Builds a key name like [`Job::key`], but without a hash tag, so the keys are spread over many slots.
    pub fn untagged_key(&self, case: &str, name: impl std::fmt::Display) -> String {
        format!("{}:{case}:{name}", self.prefix)
    }

    /// Prints the result of a case as one line of JSON.
    pub fn report(&self, case: &str, result: Result<(), String>, elapsed: Duration) {
        let ok = result.is_ok();
        let detail: String = result.err().unwrap_or_default().chars().take(DETAIL_CHARS_MAX).collect();
        println!(
            r#"{{"client": "{}", "case": "{case}", "ok": {ok}, "detail": "{}", "ms": {}}}"#,
            self.client,
            escape_json(&detail),
            elapsed.as_millis()
        );
    }
}

/// Splits `host:port` into host and port.
pub fn split_address(address: &str) -> (&str, u16) {
    let (host, port) = address.rsplit_once(':').expect("an address must be host:port");
    (host, port.parse().expect("a port must be a number"))
}

/// Escapes `text` for use in a JSON string.
fn escape_json(text: &str) -> String {
    text.chars()
        .flat_map(|c| match c {
            '"' | '\\' => vec!['\\', c],
            c if c.is_control() => format!("\\u{:04x}", u32::from(c)).chars().collect(),
            c => vec![c],
        })
        .collect()
}
