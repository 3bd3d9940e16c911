//! The sections of `INFO`, and how a request selects them.

use gyre_commands::args::is_keyword;
use strum::VariantArray;

/// The variants are in output order, and their names are the section names that `INFO` accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::AsRefStr, VariantArray)]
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
    /// The Redis modules whose commands are built in.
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

/// The sections that the arguments of `INFO` select, each once, in output order. Unknown names are ignored.
pub fn selected(names: &[&[u8]]) -> Vec<Section> {
    let is_requested = |name: &str| names.iter().any(|given_name| is_keyword(given_name, name));
    let (wants_all, wants_default) =
        (is_requested("all") || is_requested("everything"), names.is_empty() || is_requested("default"));
    let is_wanted = |section: &Section| {
        let is_default = !matches!(section, Section::Commandstats | Section::Latencystats);
        wants_all || (wants_default && is_default) || is_requested(section.as_ref())
    };
    Section::VARIANTS.iter().copied().filter(is_wanted).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sections_for(names: &str) -> Vec<Section> {
        selected(&names.split_whitespace().map(str::as_bytes).collect::<Vec<_>>())
    }

    #[test]
    fn each_selected_section_appears_once_and_in_a_fixed_order() {
        assert_eq!(sections_for("memory SERVER memory"), [Section::Server, Section::Memory]);
        assert_eq!(sections_for("nosuch"), []);
        assert_eq!(sections_for("all").len(), Section::VARIANTS.len());
        assert_eq!(sections_for("everything"), sections_for("all"));
    }

    #[test]
    fn command_statistics_appear_only_on_request() {
        let default_sections = sections_for("");
        assert_eq!(default_sections, sections_for("default"));
        assert!(
            !default_sections.contains(&Section::Commandstats)
                && default_sections.contains(&Section::Keyspace)
        );
        assert!(sections_for("default commandstats").contains(&Section::Commandstats));
    }
}
