//! The sections of `INFO`, and how a request selects them.

use crate::client::commands::args::is;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Section {
    /// The process and its version.
    Server,
    /// Specific to Gyre: the node and its cluster.
    Gyre,
    /// Client connections.
    Clients,
    Memory,
    /// Loading and durability.
    Persistence,
    /// Totals over all commands.
    Stats,
    /// Redis's replication fields.
    Replication,
    /// CPU time.
    Cpu,
    /// Always empty, because Gyre has no modules.
    Modules,
    /// The number of calls and the time spent, for each command.
    Commandstats,
    /// The number of error replies for each error code.
    Errorstats,
    /// Latency percentiles for each command.
    Latencystats,
    /// Whether clients should treat the server as a Redis Cluster.
    Cluster,
    /// The number of keys in each database.
    Keyspace,
}

/// All sections in output order, each with its name and whether it is included by default.
const SECTIONS: [(Section, &str, bool); 14] = [
    (Section::Server, "server", true),
    (Section::Gyre, "gyre", true),
    (Section::Clients, "clients", true),
    (Section::Memory, "memory", true),
    (Section::Persistence, "persistence", true),
    (Section::Stats, "stats", true),
    (Section::Replication, "replication", true),
    (Section::Cpu, "cpu", true),
    (Section::Modules, "modules", true),
    (Section::Commandstats, "commandstats", false),
    (Section::Errorstats, "errorstats", true),
    (Section::Latencystats, "latencystats", false),
    (Section::Cluster, "cluster", true),
    (Section::Keyspace, "keyspace", true),
];

/// The sections that the arguments of `INFO` select, each once, in output order. Unknown names are ignored.
pub fn selected(names: &[&[u8]]) -> Vec<Section> {
    let has = |name: &str| names.iter().any(|given| is(given, name));
    let (all, default) = (has("all") || has("everything"), names.is_empty() || has("default"));
    let wanted = SECTIONS.iter().filter(|(_, name, is_default)| all || (default && *is_default) || has(name));
    wanted.map(|(section, _, _)| *section).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(names: &str) -> Vec<Section> {
        selected(&names.split_whitespace().map(str::as_bytes).collect::<Vec<_>>())
    }

    #[test]
    fn each_selected_section_appears_once_and_in_a_fixed_order() {
        assert_eq!(of("memory SERVER memory"), [Section::Server, Section::Memory]);
        assert_eq!(of("nosuch"), []);
        assert_eq!(of("all").len(), SECTIONS.len());
        assert_eq!(of("everything"), of("all"));
    }

    #[test]
    fn command_statistics_appear_only_on_request() {
        let default = of("");
        assert_eq!(default, of("default"));
        assert!(!default.contains(&Section::Commandstats) && default.contains(&Section::Keyspace));
        assert!(of("default commandstats").contains(&Section::Commandstats));
    }
}
