//! The staging node: a private, temporary single-node server on which `gyre import` replays an append-only
//! file.
//!
//! The importer does not start the server directly. Instead, it starts a [supervisor](supervise) process,
//! whose standard input is a pipe from the importer. The supervisor starts the server. When the pipe is
//! closed, the supervisor stops the server and removes the server's directory. The kernel closes the pipe no
//! matter how the importer ends, so no process and no files are left behind even if the importer is killed
//! with SIGKILL.

use std::fs::{self, DirBuilder};
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use gyre_cluster::rmw::STRING_BYTES_MAX;

use super::ImportError;
use crate::operator::status::NodeClient;

/// The hidden subcommand that runs [`supervise`].
pub const SUPERVISOR_COMMAND: &str = "import-staging";

const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The staging node's settings. The node needs no durability, because its data is temporary. Its limits on
/// the number of databases and on the size of a value are as high as possible, so that only the limits of the
/// target cluster determine which keys can be imported.
const SETTINGS: [(&str, &str); 12] = [
    ("GYRE_BIND", "127.0.0.1"),
    ("GYRE_HTTP_PORT", "0"),
    ("GYRE_REPLICATION_FACTOR", "1"),
    ("GYRE_BOOTSTRAP_SETTLE_MS", "0"),
    ("GYRE_WORKERS", "1"),
    ("GYRE_DATABASES", "254"),
    ("GYRE_MEMORY", "256mb"),
    ("GYRE_DISK_RESERVE", "16mb"),
    ("GYRE_APPENDFSYNC", "no"),
    ("GYRE_MAXCLIENTS", "64"),
    ("GYRE_REQUEST_TIMEOUT_MS", "600000"),
    ("GYRE_LOG_LEVEL", "error"),
];

/// A running staging node. Dropping this value stops the node and removes the node's data.
pub(super) struct StagingNode {
    /// A client for the staging node, with the node's address and random password.
    pub(super) client: NodeClient,
    supervisor: Child,
}

impl StagingNode {
    /// Starts an empty node in the system's temporary directory, and waits until it accepts writes.
    pub(super) fn start() -> Result<StagingNode, ImportError> {
        let mut staging = StagingNode::spawn().map_err(ImportError::staging)?;
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            // Probe with a harmless write. The node rejects writes until it has bootstrapped and has finished
            // checking its clock.
            let probe = staging.client.query(&["FLUSHDB"]);
            if let Some(status) = staging.supervisor.try_wait().map_err(ImportError::staging)? {
                return Err(ImportError::staging(format!("the node did not start ({status})")));
            }
            match probe {
                Ok(_) => return Ok(staging),
                Err(error) if Instant::now() > deadline => return Err(ImportError::staging(error)),
                Err(_) => thread::sleep(POLL_INTERVAL),
            }
        }
    }

    fn spawn() -> io::Result<StagingNode> {
        let (port, peer_port) = free_ports()?;
        let password = random_hex();
        let mut command = Command::new(std::env::current_exe()?);
        // Remove the `GYRE_` variables that the operator has set, because they are meant for the cluster's
        // nodes.
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"GYRE_"))
        {
            command.env_remove(name);
        }
        command.env_remove("NOTIFY_SOCKET").envs(SETTINGS);
        command.env("GYRE_PORT", port.to_string()).env("GYRE_PEER_PORT", peer_port.to_string());
        command.env("GYRE_PROTO_MAX_BULK_LEN", STRING_BYTES_MAX.to_string());
        // Pass secrets in the environment, because other users of this machine can read a command line.
        command.env("GYRE_REQUIREPASS", &password).env("GYRE_CLUSTER_SECRET", random_hex());
        // Use a separate process group, so that Ctrl-C does not end the supervisor before it has cleaned up.
        command.arg(SUPERVISOR_COMMAND).stdin(Stdio::piped()).stdout(Stdio::null()).process_group(0);
        let host = Ipv4Addr::LOCALHOST.to_string();
        let client = NodeClient { host, port, user: None, password: Some(password), tls: None };
        Ok(StagingNode { client, supervisor: command.spawn()? })
    }
}

impl Drop for StagingNode {
    fn drop(&mut self) {
        // `wait` first closes the supervisor's standard input, which makes the supervisor clean up and exit.
        // The result can be ignored, because the supervisor prints its own errors.
        let _ = self.supervisor.wait();
    }
}

/// Runs a server in a new temporary directory until standard input is closed or the server exits, then
/// removes the directory.
///
/// # Errors
/// Fails if the directory cannot be created or removed, or if the server cannot be started.
pub fn supervise() -> Result<(), ImportError> {
    let dir = std::env::temp_dir().join(format!("gyre-import-{}", random_hex()));
    DirBuilder::new().mode(0o700).create(&dir).map_err(ImportError::io(&dir))?;
    let serve_result = serve_until_input_ends(&dir);
    serve_result.and(fs::remove_dir_all(&dir)).map_err(ImportError::io(&dir))
}

fn serve_until_input_ends(dir: &Path) -> io::Result<()> {
    let mut command = Command::new(std::env::current_exe()?);
    let mut server = command.arg("server").arg("--dir").arg(dir).stdin(Stdio::null()).spawn()?;
    let input_reader = thread::spawn(|| io::copy(&mut io::stdin(), &mut io::sink()));
    while !input_reader.is_finished() && matches!(server.try_wait(), Ok(None)) {
        thread::sleep(POLL_INTERVAL);
    }
    server.kill()?;
    server.wait().map(drop)
}

/// Two different loopback ports that were free a moment ago.
fn free_ports() -> io::Result<(u16, u16)> {
    let bind = || TcpListener::bind((Ipv4Addr::LOCALHOST, 0));
    let (first, second) = (bind()?, bind()?);
    Ok((first.local_addr()?.port(), second.local_addr()?.port()))
}

fn random_hex() -> String {
    format!("{:032x}", rand::random::<u128>())
}
