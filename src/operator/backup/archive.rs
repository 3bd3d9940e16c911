//! Backups in an object store, optionally encrypted. The store is an S3 bucket, or a local directory.
//!
//! ```text
//! PREFIX/manifests/TIME     a manifest, which is written last
//! PREFIX/data/FILE.N        part N of a file, whose name is random
//! ```

use std::collections::{HashMap, HashSet};
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use futures_util::TryStreamExt;
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;
use object_store::prefix::PrefixStore;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt};
use tokio::runtime::Runtime;

use super::contents::{Backup, create_file};
use super::encryption::{EncryptionKey, MAGIC, OVERHEAD_BYTES};
use super::manifest::{FileEntry, Manifest};
use super::repository::Repository;
use super::{BackupError, PROGRESS_TEMPLATE, file_error, in_parallel};
use crate::operator::status::progress_bar;
use crate::tls::crypto_provider;

pub(super) const MANIFESTS: &str = "manifests";
const DATA: &str = "data";
const PART_BYTES: u64 = 8 << 20;
/// A part that no manifest has ever named may belong to a running backup, so it is kept for this long.
const UNREFERENCED_AGE_MAX: Duration = Duration::from_secs(7 * 86_400);

pub(super) struct Archive {
    store: Box<dyn ObjectStore>,
    runtime: Runtime,
    key: Option<EncryptionKey>,
    /// The parts that existed when the new backup began.
    existing_parts: HashMap<String, u64>,
}

impl Archive {
    /// Opens `s3://BUCKET/PREFIX` with the settings in the `AWS_*` environment variables, or else a directory.
    pub(super) fn open(location: &str, key: Option<EncryptionKey>) -> Result<Archive, BackupError> {
        let store: Box<dyn ObjectStore> = if let Some(path) = location.strip_prefix("s3://") {
            let (bucket, prefix) = path.split_once('/').unwrap_or((path, ""));
            // This fails only if a provider is already installed.
            let _ = (*crypto_provider()).clone().install_default();
            // Only an endpoint that the operator has given as `http://` uses no TLS.
            Box::new(PrefixStore::new(
                AmazonS3Builder::from_env().with_bucket_name(bucket).with_allow_http(true).build()?,
                prefix,
            ))
        } else {
            let dir = std::path::absolute(location).map_err(file_error(location.as_ref()))?;
            let dir = dir.canonicalize().unwrap_or(dir);
            Box::new(PrefixStore::new(
                LocalFileSystem::new().with_fsync(true),
                object_store::path::Path::from_absolute_path(dir).map_err(object_store::Error::from)?,
            ))
        };
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(file_error(location.as_ref()))?;
        Ok(Archive { store, runtime, key, existing_parts: HashMap::new() })
    }

    fn objects(&self, prefix: &str) -> Result<Vec<ObjectMeta>, BackupError> {
        Ok(self.runtime.block_on(async { self.store.list(Some(&prefix.into())).try_collect().await })?)
    }

    /// The size of the contents of each part.
    fn stored_parts(&self) -> Result<HashMap<String, u64>, BackupError> {
        let overhead_bytes = self.key.as_ref().map_or(0, |_| OVERHEAD_BYTES);
        Ok(self
            .objects(DATA)?
            .into_iter()
            .map(|object| (object.location.into(), object.size.saturating_sub(overhead_bytes)))
            .collect())
    }

    fn write(&self, name: &str, bytes: Vec<u8>) -> Result<(), BackupError> {
        let bytes = self.key.as_ref().map(|key| key.encrypt(name, &bytes)).unwrap_or(bytes);
        Ok(self.runtime.block_on(self.store.put(&name.into(), bytes.into())).map(drop)?)
    }

    fn read(&self, name: &str) -> Result<Vec<u8>, BackupError> {
        let bytes = self.runtime.block_on(async { self.store.get(&name.into()).await?.bytes().await })?;
        let (is_manifest, is_encrypted) = (name.starts_with(MANIFESTS), bytes.starts_with(MAGIC));
        match &self.key {
            None if is_manifest && is_encrypted => Err(BackupError::KeyRequired),
            Some(_) if is_manifest && !is_encrypted => Err(BackupError::NotEncrypted),
            None => Ok(bytes.into()),
            Some(key) => {
                key.decrypt(name, &bytes).ok_or_else(|| BackupError::Undecryptable { name: name.into() })
            }
        }
    }
}

/// The names of the objects that hold `file`.
fn parts(file: &FileEntry) -> impl Iterator<Item = String> {
    (0..file.bytes.div_ceil(PART_BYTES)).map(|index| format!("{DATA}/{}.{index}", file.object))
}

impl Repository for Archive {
    fn list(&self) -> Result<Vec<(String, Manifest)>, BackupError> {
        let read = |ObjectMeta { location, .. }| {
            Ok((
                location.filename().unwrap_or_default().to_string(),
                Manifest::decode(&self.read(location.as_ref())?, location.as_ref())?,
            ))
        };
        self.objects(MANIFESTS)?.into_iter().map(read).collect()
    }

    fn begin(&mut self) -> Result<(), BackupError> {
        self.stored_parts().map(|parts| self.existing_parts = parts)
    }

    fn share(&self, _: &str, _: &Path, file: &FileEntry) -> bool {
        parts(file).filter_map(|part| self.existing_parts.get(&part)).sum::<u64>() == file.bytes
    }

    fn put(&self, path: &Path, file: &mut FileEntry, contents: &mut dyn Read) -> Result<(), BackupError> {
        file.object = format!("{:032x}", rand::random::<u128>());
        parts(file).try_for_each(|name| {
            let mut bytes = Vec::new();
            contents.take(PART_BYTES).read_to_end(&mut bytes).map_err(file_error(path))?;
            self.write(&name, bytes)
        })
    }

    fn commit(&self, manifest: Manifest) -> Result<(), BackupError> {
        let stored_parts = self.stored_parts()?;
        if let Some(name) =
            manifest.files().flat_map(|(_, file)| parts(file)).find(|part| !stored_parts.contains_key(part))
        {
            return Err(BackupError::Corrupt { name, reason: "it was deleted during the backup".into() });
        }
        self.write(&format!("{MANIFESTS}/{}", manifest.name()), manifest.encode())
    }

    fn delete(&self, names: &[String]) -> Result<(), BackupError> {
        let (mut needed, mut released) = (HashSet::new(), HashSet::new());
        for (name, manifest) in self.list()? {
            let files = if names.contains(&name) {
                self.runtime.block_on(self.store.delete(&format!("{MANIFESTS}/{name}").into()))?;
                &mut released
            } else {
                &mut needed
            };
            files.extend(manifest.files().map(|(_, file)| file.object.clone()));
        }
        let oldest_seconds = (jiff::Timestamp::now() - UNREFERENCED_AGE_MAX).as_second();
        for ObjectMeta { location, last_modified, .. } in self.objects(DATA)? {
            let Some((file, _)) = location.filename().and_then(|name| name.split_once('.')) else { continue };
            let is_abandoned = file.len() == 32
                && u128::from_str_radix(file, 16).is_ok()
                && last_modified.timestamp() < oldest_seconds;
            if !needed.contains(file) && (released.contains(file) || is_abandoned) {
                self.runtime.block_on(self.store.delete(&location))?;
            }
        }
        Ok(())
    }

    fn fetch(&self, _: &str, manifest: Manifest) -> Result<Backup, BackupError> {
        let scratch = tempfile::Builder::new()
            .prefix("gyre-restore-")
            .permissions(PermissionsExt::from_mode(0o700))
            .tempdir()
            .map_err(file_error(&std::env::temp_dir()))?;
        let (dir, bar) =
            (scratch.path().to_path_buf(), progress_bar(manifest.total_bytes(), PROGRESS_TEMPLATE));
        in_parallel(&manifest.nodes, |node| {
            node.files.iter().try_for_each(|file| {
                let path = dir.join(node.store_dir()).join(&file.name.0);
                let mut output = bar.wrap_write(create_file(&path)?);
                parts(file)
                    .try_for_each(|part| output.write_all(&self.read(&part)?).map_err(file_error(&path)))
            })
        })?;
        bar.finish_and_clear();
        Backup::open(&dir, manifest, Some(scratch))
    }
}
