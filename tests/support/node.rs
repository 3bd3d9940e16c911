//! One `gyre server` process.

use std::fs::{self, File};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use super::{Client, Reply, eventually, ports};

const LOG_TAIL_LINES: usize = 25;

/// A node's data directory and ports, and its server process while it is running.
pub(crate) struct Node {
    pub(crate) host: IpAddr,
    pub(crate) port: u16,
    pub(crate) peer_port: u16,
    /// The network namespace in which the server runs, or `None` to use the namespace of the test process.
    namespace: Option<String>,
    data_dir: PathBuf,
    flags: Vec<String>,
    /// Additional environment variables.
    environment: Vec<(String, String)>,
    /// The soft and hard limits on open files, or `None` to inherit them.
    open_files_limits: Option<(u32, u32)>,
    child: Option<Child>,
}

impl Node {
    /// Creates a node that will listen on the loopback address, without starting it. Its data directory is
    /// the subdirectory `name` of `dir`.
    pub(crate) fn new(dir: &Path, name: &str) -> Node {
        let address = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), ports::find_free());
        Node::with_address(address, ports::find_free(), None, dir.join(name))
    }

    /// Creates a node that will run in the network namespace `namespace`, without starting it. The node uses
    /// the address `host` and the default ports.
    pub(crate) fn in_namespace(namespace: &str, host: IpAddr, dir: &Path, name: &str) -> Node {
        Node::with_address(SocketAddr::new(host, 6379), 16379, Some(namespace.to_string()), dir.join(name))
    }

    fn with_address(
        address: SocketAddr,
        peer_port: u16,
        namespace: Option<String>,
        data_dir: PathBuf,
    ) -> Node {
        let (host, port) = (address.ip(), address.port());
        Node {
            host,
            port,
            peer_port,
            namespace,
            data_dir,
            flags: Vec::new(),
            environment: Vec::new(),
            open_files_limits: None,
            child: None,
        }
    }

    /// Starts the process with `flags`, in addition to the default test flags.
    pub(crate) fn start(&mut self, flags: &[&str]) {
        assert!(self.child.is_none(), "the node is already running");
        self.flags = flags.iter().map(ToString::to_string).collect();
        fs::create_dir_all(&self.data_dir).unwrap();
        let log = File::options().create(true).append(true).open(self.log_path()).unwrap();
        let mut command = self.server_command();
        command.arg("server").arg("--dir").arg(&self.data_dir);
        command.args(["--port", &self.port.to_string(), "--peer-port", &self.peer_port.to_string()]);
        // Tests run in parallel, so two dozen servers may share the machine. Each server therefore gets few
        // threads, little memory and long timeouts.
        let host = self.host.to_string();
        let defaults = [
            ("--workers", "2"),
            ("--memory", "256mb"),
            ("--bind", &host),
            ("--request-timeout-ms", "20000"),
            ("--stall-timeout-ms", "10000"),
            // Disable HTTP, because its default port (the client port plus 1000) may have been allocated to
            // another test.
            ("--http-port", "0"),
        ];
        for (name, value) in defaults {
            if !flags.contains(&name) {
                command.args([name, value]);
            }
        }
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        command.args(flags).stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.child = Some(command.spawn().unwrap());
    }

    /// Starts the process again with its previous flags.
    pub(crate) fn restart(&mut self) {
        let flags = self.flags.clone();
        self.start(&flags.iter().map(String::as_str).collect::<Vec<_>>());
    }

    /// Places the node in the datacenter `dc1` for index 0, and so on.
    pub(crate) fn in_datacenter(mut self, index: usize) -> Node {
        self.set_environment("GYRE_DATACENTER", &format!("dc{}", index + 1));
        self
    }

    /// The datacenter from [`Node::in_datacenter`].
    pub(crate) fn datacenter(&self) -> Option<&String> {
        self.environment.iter().find(|(name, _)| name == "GYRE_DATACENTER").map(|(_, value)| value)
    }

    /// Sets an environment variable for all later starts.
    pub(crate) fn set_environment(&mut self, name: &str, value: &str) {
        self.environment.push((name.to_string(), value.to_string()));
    }

    /// Sets the soft and hard limits on open files for all later starts.
    pub(crate) fn limit_open_files(&mut self, soft: u32, hard: u32) {
        self.open_files_limits = Some((soft, hard));
    }

    /// Kills the process with SIGKILL, to simulate a crash.
    pub(crate) fn kill(&mut self) {
        let mut child = self.child.take().expect("the node is running");
        child.kill().unwrap();
        child.wait().unwrap();
    }

    /// Simulates the loss of the node's disk by deleting its store. The node must be stopped.
    pub(crate) fn lose_disk(&self) {
        assert!(self.child.is_none(), "the node must be stopped");
        fs::remove_dir_all(self.store_dir()).unwrap();
    }

    /// Creates a node with its own ports and a copy of this node's store. If this node is running, it is
    /// frozen while its store is copied.
    pub(crate) fn copy(&self, dir: &Path, name: &str) -> Node {
        let copy = Node::new(dir, name);
        let is_running = self.child.is_some();
        if is_running {
            self.freeze();
        }
        copy_files(&self.store_dir(), &copy.store_dir());
        if is_running {
            self.thaw();
        }
        copy
    }

    /// Replaces the node's store with that of `backup`. The node must be stopped.
    pub(crate) fn restore(&self, backup: &Node) {
        self.lose_disk();
        copy_files(&backup.store_dir(), &self.store_dir());
    }

    /// Assigns new ports for the next start.
    pub(crate) fn reassign_ports(&mut self) {
        assert!(self.child.is_none(), "the node must be stopped");
        (self.port, self.peer_port) = (ports::find_free(), ports::find_free());
    }

    /// The directory of the node's store.
    pub(crate) fn store_dir(&self) -> PathBuf {
        self.data_dir.join("store")
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub(crate) fn terminate(&mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        self.wait_for_exit()
    }

    /// Freezes the process with SIGSTOP. Its connections stay open, but it does not reply to requests.
    pub(crate) fn freeze(&self) {
        self.signal(Signal::STOP);
    }

    /// Freezes the process and waits until all of its threads have stopped. [`Node::freeze`] only sends the
    /// signal, so a worker may still reply to a request just after that method has returned.
    pub(crate) fn freeze_and_wait(&self) {
        self.freeze();
        let threads_dir = format!("/proc/{}/task", self.child.as_ref().unwrap().id());
        super::eventually_equals("all threads have stopped", &true, || {
            let mut thread_statuses = fs::read_dir(&threads_dir)
                .unwrap()
                .filter_map(|task| fs::read_to_string(task.ok()?.path().join("status")).ok());
            thread_statuses.all(|status| status.contains("State:\tT"))
        });
    }

    /// Resumes the process after [`Node::freeze`].
    pub(crate) fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    /// Sends SIGHUP, the signal that a process receives when its terminal closes.
    pub(crate) fn send_sighup(&self) {
        self.signal(Signal::HUP);
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(self.child.as_ref().expect("the node is running")), signal).unwrap();
    }

    /// Waits for the process to exit.
    pub(crate) fn wait_for_exit(&mut self) -> ExitStatus {
        let child = self.child.as_mut().expect("the node is running");
        let status = eventually("the process exits", || child.try_wait().unwrap().ok_or("still running"));
        self.child = None;
        status
    }

    /// The peak resident memory so far, in bytes.
    pub(crate) fn peak_memory_bytes(&self) -> u64 {
        peak_memory_bytes(self.child.as_ref().expect("the node is running").id()).unwrap()
    }

    /// The bytes that the process has written to files so far.
    pub(crate) fn written_bytes(&self) -> u64 {
        self.io_counter("wchar: ")
    }

    /// The bytes that the process has read from files so far.
    pub(crate) fn read_bytes(&self) -> u64 {
        self.io_counter("rchar: ")
    }

    fn io_counter(&self, prefix: &str) -> u64 {
        let id = self.child.as_ref().expect("the node is running").id();
        let statistics = fs::read_to_string(format!("/proc/{id}/io")).unwrap();
        statistics.lines().find_map(|line| line.strip_prefix(prefix)).unwrap().parse().unwrap()
    }

    /// The number of voluntary context switches of the thread `name` so far.
    pub(crate) fn context_switches(&self, name: &str) -> u64 {
        let id = self.child.as_ref().expect("the node is running").id();
        let threads = fs::read_dir(format!("/proc/{id}/task")).unwrap();
        let switches_of_thread = |thread: fs::DirEntry| {
            let status = fs::read_to_string(thread.path().join("status")).ok()?;
            let field = |name: &str| {
                Some(status.lines().find_map(|line| line.strip_prefix(name))?.trim().to_string())
            };
            (field("Name:")? == name).then(|| field("voluntary_ctxt_switches:")?.parse::<u64>().ok())?
        };
        threads.filter_map(|thread| switches_of_thread(thread.unwrap())).next().expect("the thread exists")
    }

    /// Whether the process is running.
    pub(crate) fn is_running(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| child.try_wait().unwrap().is_none())
    }

    /// The address for client connections.
    pub(crate) fn address(&self) -> SocketAddr {
        SocketAddr::new(self.host, self.port)
    }

    pub(crate) fn client(&self) -> Client {
        Client::try_connect(self.address()).unwrap()
    }

    /// Waits until the node has loaded the ACL users and serves clients, and returns a connection.
    pub(crate) fn client_when_ready(&mut self) -> Client {
        let mut client = self.client_when_listening();
        eventually("the node serves clients", || match client.run("PING") {
            Reply::Error(error) if error.starts_with("UNAVAILABLE") => Err(error),
            _ => Ok(()),
        });
        client
    }

    /// Waits until the node accepts connections, and returns a connection. Commands may still fail with
    /// `UNAVAILABLE`.
    pub(crate) fn client_when_listening(&mut self) -> Client {
        let address = self.address();
        eventually(&format!("{address} accepts connections"), || {
            assert!(self.is_running(), "the server has exited:\n{}", self.log_tail());
            let mut client = Client::try_connect(address).map_err(|error| error.to_string())?;
            client.try_run("PING").map_err(|error| error.to_string())?;
            Ok::<_, String>(client)
        })
    }

    /// Runs a `gyre` subcommand against the node.
    pub(crate) fn run_cli(&self, arguments: &[&str]) -> Output {
        gyre().args(arguments).args(["--port", &self.port.to_string()]).output().unwrap()
    }

    /// Runs a subcommand, which must succeed, and returns its JSON output.
    pub(crate) fn run_cli_json(&self, arguments: &[&str]) -> Value {
        let output = self.run_cli(&[arguments, &["--json"]].concat());
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// The cluster state and the number of known nodes, from `CLUSTER INFO`.
    pub(crate) fn cluster_info(&self) -> Result<(String, usize), String> {
        let query = || Client::try_connect(self.address())?.try_run("CLUSTER INFO");
        let text = match query().map_err(|error| error.to_string())? {
            Reply::Error(error) => return Err(error),
            reply => reply.text(),
        };
        let field = |name: &str| {
            let mut pairs = text.lines().filter_map(|line| line.split_once(':'));
            pairs.find(|(field, _)| *field == name).map(|(_, value)| value.trim().to_string())
        };
        let known_nodes = field("cluster_known_nodes").and_then(|number| number.parse().ok());
        Ok((field("cluster_state").unwrap(), known_nodes.unwrap()))
    }

    /// The number of members that `CLUSTER NODES` reports as down.
    pub(crate) fn down_count(&self) -> usize {
        let nodes = self.client().run("CLUSTER NODES").text();
        nodes.lines().filter(|line| line.contains("fail")).count()
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.log_path()).unwrap_or_default()
    }

    /// Waits until the log contains the given text.
    pub(crate) fn wait_for_log(&self, fragment: &str) {
        eventually(&format!("the log contains {fragment:?}"), || {
            let log = self.log();
            if log.contains(fragment) { Ok(()) } else { Err(log) }
        });
    }

    /// The command that runs `gyre`, wrapped in `ip netns exec` if the node has a network namespace, and in
    /// `prlimit` if it has limits on open files. Both wrappers replace themselves with the program that they
    /// run, so the child's process ID is that of the server.
    fn server_command(&self) -> Command {
        let program = gyre();
        let mut wrapper: Vec<String> = Vec::new();
        if let Some(namespace) = &self.namespace {
            wrapper.extend(["ip", "netns", "exec", namespace].map(String::from));
        }
        if let Some((soft, hard)) = self.open_files_limits {
            wrapper.extend(["prlimit".into(), format!("--nofile={soft}:{hard}")]);
        }
        let Some((wrapper_program, wrapper_arguments)) = wrapper.split_first() else { return program };
        let mut command = Command::new(wrapper_program);
        command.args(wrapper_arguments).arg(program.get_program());
        for (name, _) in program.get_envs() {
            command.env_remove(name);
        }
        command
    }

    fn log_path(&self) -> PathBuf {
        self.data_dir.join("log")
    }

    pub(crate) fn log_tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_TAIL_LINES)..].join("\n")
    }
}

fn copy_files(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let (path, name) = entry.map(|entry| (entry.path(), entry.file_name())).unwrap();
        if path.is_dir() {
            copy_files(&path, &to.join(name));
        } else {
            fs::copy(&path, to.join(name)).unwrap();
        }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Fails only if the process has already exited.
            let _ = child.kill();
            let _ = child.wait();
        }
        if std::thread::panicking() {
            eprintln!("--- log of the node at {}\n{}", self.address(), self.log_tail());
        }
    }
}

/// A command that runs `gyre` and does not inherit any `GYRE_*` environment variables. It runs the binary
/// that the environment variable `GYRE_BINARY` names, or else the binary that Cargo built for the tests.
pub(crate) fn gyre() -> Command {
    let binary = std::env::var_os("GYRE_BINARY").unwrap_or_else(|| env!("CARGO_BIN_EXE_gyre").into());
    let mut command = Command::new(binary);
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("GYRE_") {
            command.env_remove(name);
        }
    }
    command
}

/// The peak resident memory of a process, or `None` if it has exited.
pub(crate) fn peak_memory_bytes(process_id: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{process_id}/status")).ok()?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"))?;
    Some(peak.trim().parse::<u64>().unwrap() << 10)
}
