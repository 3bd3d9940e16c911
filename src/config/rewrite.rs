//! CONFIG REWRITE: writes the current settings back to the config file.

use std::fs;
use std::io::{self, Write};
use std::path::Path;

use toml_edit::{Array, DocumentMut, Item, value};

use super::Config;
use super::error::ConfigError;
use super::load::{item_text, read_document};
use super::memory;
use super::table::{SETTINGS, Setting};

impl Config {
    /// Writes the settings that differ from their defaults, or were changed by CONFIG SET, to the `--config`
    /// file.
    ///
    /// Preserves comments, order, unchanged entries and file permissions. The new file is synced before it
    /// atomically replaces the old one. A secret passed by flag or environment variable is not added to the
    /// file.
    pub fn rewrite(&self) -> Result<(), ConfigError> {
        let path = self.file.as_deref().ok_or(ConfigError::NoFile)?;
        if self.redis_conf.is_some() {
            return Err(ConfigError::RedisConfRewrite);
        }
        let mut document = read_document(path)?;
        self.write_into(&mut document);
        replace_file(path, document.to_string().as_bytes())
            .map_err(|source| ConfigError::FileAccess { path: path.to_path_buf(), source })
    }

    fn write_into(&self, document: &mut DocumentMut) {
        for setting in SETTINGS {
            let text = (setting.read)(self);
            let existing_item = document.get(setting.name);
            if existing_item.is_some_and(|item| self.item_has_value(setting, item, &text)) {
                continue;
            }
            let was_set_at_runtime = self.changed_settings.contains(setting.name);
            let is_non_secret_override = !setting.is_secret() && !self.is_default(setting);
            if existing_item.is_some() || was_set_at_runtime || is_non_secret_override {
                document[setting.name] = toml_item(setting, &text);
            }
        }
    }

    /// Whether the file's `item` already has the value `text`. The item may use another notation, such as
    /// `1kb` for `1024`.
    fn item_has_value(&self, setting: &Setting, item: &Item, text: &str) -> bool {
        let mut scratch_config = Config::default();
        let parse_result = item_text(item).and_then(|item| (setting.write)(&mut scratch_config, &item));
        parse_result.is_some() && (setting.read)(&scratch_config) == text
    }

    /// Whether the setting has its default value. Some defaults are computed from other settings or from the
    /// machine's resources. Such a default must not be written to the file, because the value would then stay
    /// fixed when those settings or resources change.
    fn is_default(&self, setting: &Setting) -> bool {
        let is_same_as = |other: &Config| (setting.read)(self) == (setting.read)(other);
        match setting.name {
            "peer-port" => Some(self.peer_port) == self.client_port().checked_add(super::PEER_PORT_OFFSET),
            "http-port" => self.http_port.is_none(),
            "memory" => self.memory == memory::default_bytes_per_node(1),
            "memtable-size" | "block-cache-size" | "row-cache-size" => {
                let mut derived_config = Config::default();
                derived_config.set_memory(self.memory);
                is_same_as(&derived_config)
            }
            "workers" => self.workers == super::load::default_worker_count(),
            "tombstone-grace" => self.tombstone_grace_seconds.is_none(),
            _ => is_same_as(&Config::default()),
        }
    }
}

/// Converts `text` to the most natural TOML type: an array for `seeds`, an integer for a number that is not a
/// secret, or else a string.
fn toml_item(setting: &Setting, text: &str) -> Item {
    if setting.name == "seeds" {
        return value(text.split(',').filter(|seed| !seed.is_empty()).collect::<Array>());
    }
    match text.parse::<i64>() {
        Ok(number) if !setting.is_secret() => value(number),
        _ => value(text),
    }
}

/// Atomically replaces the contents of the file at `path` with `bytes`.
pub fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    // If the path is a symbolic link, keep the link and replace its target.
    let path = fs::canonicalize(path)?;
    let directory = path.parent().unwrap_or(Path::new("."));
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let temporary_path = directory.join(format!(".{name}.{}.tmp", std::process::id()));
    let result =
        write_temporary_file(&temporary_path, &path, bytes).and_then(|()| fs::rename(&temporary_path, &path));
    if result.is_err() {
        let _ = fs::remove_file(&temporary_path);
    }
    result.and_then(|()| fs::File::open(directory)?.sync_all())
}

/// Creates a file at `temporary_path` with the permissions of the file at `old_path`, writes `bytes` to it,
/// and syncs it.
fn write_temporary_file(temporary_path: &Path, old_path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = fs::File::create(temporary_path)?;
    file.set_permissions(fs::metadata(old_path)?.permissions())?;
    file.write_all(bytes)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn load_from_file(text: &str, flags: &[(&str, &str)]) -> (tempfile::TempDir, Config) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("gyre.toml");
        fs::write(&path, text).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        let mut all_flags = vec![("config".to_string(), path.to_str().unwrap().to_string())];
        all_flags.extend(flags.iter().map(|(name, value)| (name.to_string(), value.to_string())));
        (dir, Config::load(all_flags, []).unwrap())
    }

    #[test]
    fn a_rewrite_keeps_comments_and_adds_changed_settings() {
        let (dir, mut config) = load_from_file(
            "# header\nmemtable-size = \"32mb\" # small\nmaxclients = 10\n",
            &[("databases", "4")],
        );
        config.set("maxclients", "20").unwrap();
        config.set("requirepass", "12345").unwrap();
        config.rewrite().unwrap();
        let path = dir.path().join("gyre.toml");
        let text = fs::read_to_string(&path).unwrap();
        assert_eq!(
            text,
            "# header\nmemtable-size = \"32mb\" # small\nmaxclients = 20\nrequirepass = \"12345\"\ndatabases = 4\n"
        );
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "no temporary file is left behind");
        let reloaded =
            Config::load([("config".to_string(), path.to_str().unwrap().to_string())], []).unwrap();
        assert_eq!((reloaded.maxclients, reloaded.databases, reloaded.memtable_size), (20, 4, 32 << 20));
        assert_eq!(reloaded.requirepass.expose(), "12345");
    }

    #[test]
    fn a_peer_port_that_is_derived_from_the_tls_port_is_not_written() {
        let config = Config { port: 0, tls_port: 7000, peer_port: 17_000, ..Config::default() };
        assert!(config.is_default(crate::config::table::find("peer-port").unwrap()));
    }

    #[test]
    fn sizes_derived_from_the_memory_setting_are_not_written_to_the_file() {
        let (dir, config) = load_from_file("", &[("memory", "1001mb"), ("block-cache-size", "5mb")]);
        config.rewrite().unwrap();
        let text = fs::read_to_string(dir.path().join("gyre.toml")).unwrap();
        assert_eq!(text, "memory = 1049624576\nblock-cache-size = 5242880\n");
    }

    #[test]
    fn secrets_given_as_flags_are_not_written_to_the_file() {
        let (dir, config) =
            load_from_file("", &[("requirepass", "p"), ("cluster-secret", "s"), ("seeds", "a:1,b:2")]);
        config.rewrite().unwrap();
        let text = fs::read_to_string(dir.path().join("gyre.toml")).unwrap();
        assert_eq!(text, "seeds = [\"a:1\", \"b:2\"]\n");
    }

    #[test]
    fn a_rewrite_without_a_config_file_fails_with_the_same_error_as_in_redis() {
        let error = Config::default().rewrite().unwrap_err();
        assert_eq!(error.reply_text(), "ERR The server is running without a config file");
    }
}
