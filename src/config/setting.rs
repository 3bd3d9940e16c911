//! The description of one setting.

use super::Config;

/// Where `CONFIG SET` changes a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingScope {
    /// Nowhere: the setting can be given only at startup.
    Startup,
    /// On the node that receives the command, until that node restarts.
    Node,
    /// On all nodes, permanently. The value is stored in the topology, the cluster state that all nodes
    /// share.
    Cluster,
}

/// One entry of `SETTINGS`.
pub struct Setting {
    /// The name, in kebab case.
    pub name: &'static str,
    /// The placeholder for the value in the help text.
    pub value_name: &'static str,
    /// The help text, which `gyre server --help` and docs/configuration.md show.
    pub help: &'static str,
    /// A description of the valid values, for the error message "bad value for …; it must be {expected}".
    pub expected: &'static str,
    /// Where CONFIG SET changes the setting.
    pub scope: SettingScope,
    /// Formats the current value in a form that `write` accepts.
    pub read: fn(&Config) -> String,
    /// Parses and stores a value. Returns `None` if the text is invalid.
    pub write: fn(&mut Config, &str) -> Option<()>,
}

impl Setting {
    /// Whether the value is a secret, which must never be logged, or copied from a flag or environment
    /// variable into the config file.
    pub fn is_secret(&self) -> bool {
        matches!(self.name, "requirepass" | "cluster-secret" | "cluster-secret-secondary")
    }

    /// Describes how the default is derived, or returns `None` if it is a constant.
    pub fn default_rule(&self) -> Option<&'static str> {
        match self.name {
            "workers" => Some("number of cores minus 1"),
            "tombstone-grace" => {
                Some("72 hours, or 1 hour if max-data is set and maxmemory-policy is an allkeys policy")
            }
            "peer-port" => Some("port + 10000"),
            "http-port" => Some("port + 1000"),
            "memory" => Some("half of the machine's or container's memory"),
            "memtable-size" | "block-cache-size" | "row-cache-size" => Some("derived from memory"),
            _ => None,
        }
    }
}
