//! Resolves the location of backups that the operator has given.

use std::path::Path;

use indicatif::HumanBytes;

use super::BackupError;
use super::archive::{Archive, MANIFESTS};
use super::contents::Backup;
use super::directory::Directory;
use super::encryption::EncryptionKey;
use super::manifest::{Manifest, NAME_FORMAT};
use super::repository::Repository;
use crate::operator::status::key_count_text;

/// Where backups are kept.
#[derive(Clone, Copy)]
pub struct Location<'a> {
    /// A directory or `s3://BUCKET/PREFIX`, optionally followed by `/` and the name of one backup.
    pub text: &'a str,
    pub encryption_key_file: Option<&'a Path>,
}

impl Location<'_> {
    /// `gyre backup list`.
    pub fn list(self) -> Result<(), BackupError> {
        for (_, manifest) in self.open()?.list_by_age()? {
            println!(
                "{}: cluster: {}, nodes: {}, total size: {}",
                self.of_backup(&manifest),
                manifest.cluster_id,
                manifest.nodes.len(),
                HumanBytes(manifest.total_bytes())
            );
        }
        Ok(())
    }

    /// `gyre backup verify`: reads everything that a restore would read.
    pub fn verify(self) -> Result<(), BackupError> {
        let backup = self.fetch(None, true)?;
        println!("The backup {} is intact: {}", backup.manifest.name(), key_count_text(backup.verify()?));
        Ok(())
    }

    pub(super) fn of_backup(self, manifest: &Manifest) -> String {
        format!("{}/{}", self.text.trim_end_matches('/'), manifest.name())
    }

    pub(super) fn open(self) -> Result<Box<dyn Repository>, BackupError> {
        let (key, dir) =
            (self.encryption_key_file.map(EncryptionKey::read).transpose()?, Path::new(self.text));
        match self.text.split_once("://") {
            Some((scheme, path)) if scheme != "s3" || path.is_empty() || path.starts_with('/') => {
                Err(BackupError::BadUrl { url: self.text.into() })
            }
            None if dir.is_file() => Err(BackupError::NotADirectory { path: self.text.into() }),
            None if key.is_none() && !dir.join(MANIFESTS).is_dir() => Ok(Box::new(Directory::new(dir))),
            None if Directory::new(dir).list().is_ok_and(|backups| !backups.is_empty()) => {
                Err(BackupError::NotEncrypted)
            }
            _ => Ok(Box::new(Archive::open(self.text, key)?)),
        }
    }

    /// Opens the backup that the location names, or else the newest one of the cluster `cluster_id`. If there is
    /// none, `may_be_foreign` allows the newest one of the only other cluster.
    pub(super) fn fetch(self, cluster_id: Option<&str>, may_be_foreign: bool) -> Result<Backup, BackupError> {
        let is_backup_name = |name: &str| jiff::civil::DateTime::strptime(NAME_FORMAT, name).is_ok();
        let (text, wanted) = match self.text.trim_end_matches('/').rsplit_once('/') {
            Some((parent, name)) if is_backup_name(name) && !Path::new(self.text).exists() => {
                (parent, Some(name))
            }
            _ => (self.text, None),
        };
        let repository = Location { text, ..self }.open()?;
        let mut backups = repository.list_by_age()?;
        // The name is empty if the location is itself the directory of a backup.
        if wanted.is_none() && cluster_id.is_some() && backups.iter().any(|(name, _)| !name.is_empty()) {
            let clusters = std::collections::BTreeSet::from_iter(
                backups.iter().map(|(_, manifest)| manifest.cluster_id.as_str()),
            );
            if cluster_id.is_some_and(|id| clusters.contains(id)) {
                backups.retain(|(_, manifest)| Some(&*manifest.cluster_id) == cluster_id);
            } else if clusters.len() > usize::from(may_be_foreign) {
                return Err(BackupError::ForeignBackups);
            }
        }
        let backup = backups.into_iter().rfind(|(name, _)| wanted.is_none_or(|wanted| wanted == name));
        let (name, manifest) = backup.ok_or_else(|| BackupError::NoBackup { location: self.text.into() })?;
        repository.fetch(&name, manifest)
    }
}
