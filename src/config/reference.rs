//! Checks that docs/configuration.md matches the settings table.

use super::Config;
use super::setting::SettingScope;
use super::table::SETTINGS;

const DOCUMENT: &str = include_str!("../../docs/configuration.md");

/// The rows that the Markdown table in docs/configuration.md must have, one per setting.
fn rows() -> String {
    let defaults = Config::default();
    let row = |setting: &super::table::Setting| {
        let default = match (setting.default_rule(), (setting.read)(&defaults)) {
            (Some(rule), _) => rule.to_string(),
            (None, text) if text.is_empty() => "unset".to_string(),
            (None, text) => format!("`{text}`"),
        };
        let scope = match setting.scope {
            SettingScope::Startup => "",
            SettingScope::Node => "node",
            SettingScope::Cluster => "cluster",
        };
        let value = setting.value_name.replace('|', "\\|");
        format!("| `{}` | {value} | {default} | {scope} | {} |\n", setting.name, setting.help)
    };
    SETTINGS.iter().map(row).collect()
}

#[test]
fn the_documentation_matches_the_settings_table() {
    let rows = rows();
    assert!(DOCUMENT.contains(&rows), "docs/configuration.md should have these rows:\n{rows}");
}
