//! The settings that `CONFIG SET` changes on all nodes, stored as a last-write-wins map.

use std::collections::BTreeMap;

use gyre_storage::Hlc;
use serde::{Deserialize, Deserializer, Serialize};

use crate::codec;

/// Maximum number of settings.
const SETTINGS_MAX: usize = 256;
/// Maximum length of a setting's name or value, in bytes.
const TEXT_BYTES_MAX: usize = 255;

/// The latest value of each cluster-wide setting that has been changed at runtime. Names and values are
/// opaque strings here; the server crate interprets them. Of two values with the same timestamp, the
/// lexicographically greater one wins.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSettings(#[serde(deserialize_with = "read_settings")] BTreeMap<String, (Hlc, String)>);

impl ClusterSettings {
    /// Sets `name` to `value` at the time `now`. The new value wins even if the current value has a later
    /// timestamp, so a wrong clock cannot make a value permanent.
    ///
    /// # Panics
    /// If `name` or `value` is longer than 255 bytes.
    pub fn set(&mut self, name: &str, value: &str, now: Hlc) {
        assert!(name.len().max(value.len()) <= TEXT_BYTES_MAX, "the setting {name} is too long to encode");
        let timestamp =
            self.0.get(name).map_or(now, |(current, _)| now.max(Hlc(current.0.saturating_add(1))));
        self.merge_entry(name, &(timestamp, value.to_owned()));
    }

    /// The names and values, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, (_, value))| (name.as_str(), value.as_str()))
    }

    /// Adopts the newer values of `other`. Returns whether anything changed.
    pub(super) fn merge(&mut self, other: &ClusterSettings) -> bool {
        other.0.iter().fold(false, |is_changed, (name, entry)| self.merge_entry(name, entry) | is_changed)
    }

    fn merge_entry(&mut self, name: &str, entry: &(Hlc, String)) -> bool {
        let is_adopted = self.0.get(name).map_or(self.0.len() < SETTINGS_MAX, |current| current < entry);
        if is_adopted {
            self.0.insert(name.to_owned(), entry.clone());
        }
        is_adopted
    }
}

fn read_settings<'de, D: Deserializer<'de>>(input: D) -> Result<BTreeMap<String, (Hlc, String)>, D::Error> {
    codec::check(codec::map::<SETTINGS_MAX, String, (Hlc, String), _>(input)?, |settings| {
        settings.iter().all(|(name, (_, value))| name.len().max(value.len()) <= TEXT_BYTES_MAX)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_replaces_a_value_whose_timestamp_is_in_the_future() {
        let mut earlier = ClusterSettings::default();
        earlier.set("mode", "z", Hlc(1_000));
        let mut later = earlier.clone();
        later.set("mode", "a", Hlc(1));
        assert!(!later.merge(&earlier) && earlier.merge(&later));
        assert!(earlier.iter().eq([("mode", "a")]));
    }
}
