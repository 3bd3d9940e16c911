//! One server process of the local cluster that `gyre dev` runs.

use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use super::{DevError, DevNodeSpec, MEMORY_VARIABLE, PER_NODE_VARIABLES, system_error};

/// Maximum number of bytes shown from the end of a log.
const TAIL_BYTES: u64 = 2_000;
/// Maximum number of lines shown from the end of a log.
const TAIL_LINES: usize = 10;

/// A running or exited server process. Dropping this value kills the process.
pub(super) struct NodeProcess {
    pub(super) spec: DevNodeSpec,
    child: Child,
}

impl NodeProcess {
    /// Starts `program` with `arguments`, appending its output to the node's log. `memory` is the node's
    /// `memory` setting. It is passed in the environment variable `GYRE_MEMORY`, so a `--memory` flag in
    /// `arguments` overrides it.
    pub(super) fn start(
        program: &Path,
        spec: &DevNodeSpec,
        arguments: &[String],
        memory: &OsStr,
    ) -> Result<NodeProcess, DevError> {
        fs::create_dir_all(&spec.dir).map_err(system_error(format!("create {}", spec.dir.display())))?;
        let path = spec.log_path();
        let open = || -> io::Result<(File, File)> {
            let log = OpenOptions::new().create(true).append(true).open(&path)?;
            Ok((log.try_clone()?, log))
        };
        let (out, err) = open().map_err(system_error(format!("open {}", path.display())))?;
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::null()).stdout(out).stderr(err);
        PER_NODE_VARIABLES.iter().for_each(|name| {
            command.env_remove(name);
        });
        command.env(MEMORY_VARIABLE, memory);
        // Use a separate process group, so that Ctrl-C reaches only `gyre dev`, which then stops the nodes
        // gracefully.
        command.process_group(0);
        let child = command.spawn().map_err(system_error(format!("start node {}", spec.number)))?;
        Ok(NodeProcess { spec: spec.clone(), child })
    }

    /// The exit status, if the process has exited.
    pub(super) fn exit_status(&mut self) -> Option<String> {
        match self.child.try_wait() {
            Ok(status) => status.map(|status| status.to_string()),
            Err(error) => Some(error.to_string()),
        }
    }

    /// Sends SIGTERM to the process.
    pub(super) fn terminate(&mut self) {
        // Do not signal a reaped process: its PID may have been reused.
        if self.exit_status().is_none() {
            // Sending the signal fails only if the process has just exited.
            let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
        }
    }

    /// Kills and reaps the process.
    pub(super) fn kill(&mut self) {
        // These calls fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        if self.exit_status().is_none() {
            self.kill();
        }
    }
}

/// The last lines of a log, indented.
pub(super) fn tail(log: &Path) -> String {
    let read = || -> io::Result<Vec<u8>> {
        let mut file = File::open(log)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
        let mut bytes = Vec::new();
        file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let bytes = read().unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    let lines: Vec<&str> = text.lines().collect();
    let last_lines = lines.get(lines.len().saturating_sub(TAIL_LINES)..).unwrap_or_default();
    last_lines.iter().map(|line| format!("  {line}\n")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start_shell_script(dir: &Path, script: &str) -> NodeProcess {
        let spec =
            DevNodeSpec { datacenter: None, number: 1, port: 1, peer_port: 2, dir: dir.join("node-1") };
        NodeProcess::start(Path::new("/bin/sh"), &spec, &["-c".into(), script.into()], "64mb".as_ref())
            .unwrap()
    }

    fn wait(node: &mut NodeProcess) -> String {
        node.child.wait().unwrap();
        node.exit_status().unwrap()
    }

    #[test]
    fn output_is_appended_to_the_log_across_runs() {
        let dir = tempfile::tempdir().unwrap();
        let mut first = start_shell_script(dir.path(), "echo one, $GYRE_MEMORY");
        assert_eq!(wait(&mut first), "exit status: 0");
        let mut second = start_shell_script(dir.path(), "echo two >&2; exit 3");
        assert_eq!(wait(&mut second), "exit status: 3");
        assert_eq!(tail(&second.spec.log_path()), "  one, 64mb\n  two\n");
    }

    #[test]
    fn terminate_sends_sigterm_and_kill_sends_sigkill() {
        let dir = tempfile::tempdir().unwrap();
        let mut terminated_node = start_shell_script(dir.path(), "exec sleep 100");
        terminated_node.terminate();
        assert!(wait(&mut terminated_node).contains("15"));
        let mut killed_node = start_shell_script(dir.path(), "exec sleep 100");
        assert_eq!(killed_node.exit_status(), None);
        killed_node.kill();
        assert!(killed_node.exit_status().unwrap().contains('9'));
    }

    #[test]
    fn the_error_for_a_failed_spawn_names_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let spec = DevNodeSpec { datacenter: None, number: 7, port: 1, peer_port: 2, dir: dir.path().into() };
        let Err(error) = NodeProcess::start(Path::new("/nonexistent"), &spec, &[], "64mb".as_ref()) else {
            panic!("starting a nonexistent program must fail")
        };
        assert!(error.to_string().starts_with("cannot start node 7"), "{error}");
    }
}
