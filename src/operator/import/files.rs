//! Imports RDB files and append-only files. An append-only file may start with a snapshot in the RDB format
//! (the RDB preamble). Redis 7 splits the append-only file into several files, and keeps them in a directory
//! with a manifest that lists them.
//!
//! Keys from an RDB file are written directly to the cluster. If there are commands to replay, everything is
//! first loaded into a temporary [staging node](super::staging), and the resulting keys are copied from
//! there.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};

use gyre_rdb::{AofReader, DumpEntry, FileItem, Value, dump};
use indicatif::ProgressBar;

use super::compression::decompress;
use super::payload::Payload;
use super::replay::{AofReplay, postponed_expiry_ms};
use super::sink::{ImportValue, Sink, load_library};
use super::{ImportError, TransferSummary};
use crate::operator::status::{NodeClient, progress_bar};

/// Memory limit for decoding one key or command.
pub(super) const DECODED_BYTES_MAX: u64 = 4 << 30;
/// Size of the read buffer.
const BUFFER_BYTES: usize = 256 << 10;

const PROGRESS_TEMPLATE: &str = "{bar:30} {percent:>3} %  {bytes_per_sec}  {eta} left";

/// Imports the file at `path`. If `path` is a directory, imports the files that its manifest lists. If a file
/// is corrupt, nothing is written to `target`.
pub(super) fn import(
    target: &NodeClient,
    path: &Path,
    keep_existing: bool,
) -> Result<TransferSummary, ImportError> {
    let files = if path.is_dir() { manifest_files(path)? } else { vec![path.to_path_buf()] };
    let mut total_bytes = 0;
    for file in &files {
        total_bytes += fs::metadata(file).map_err(ImportError::io(file))?.len();
    }
    if total_bytes == 0 && path.is_file() {
        return Err(ImportError::EmptyFile { file: path.to_path_buf() });
    }
    // Each file is read twice: first to validate it, and then to import it.
    let bar = progress_bar(2 * total_bytes, PROGRESS_TEMPLATE);
    let mut needs_staging = false;
    for file in &files {
        // A pipe can be read only once, so it cannot be validated in advance. Its contents are always loaded
        // into the staging node, so that an error in them is found before anything is written to the cluster.
        needs_staging |= !file.is_file() || validate_file(file, files.last() == Some(file), &bar)?;
    }
    let mut summary = TransferSummary::default();
    if needs_staging {
        let replay =
            load_into_staging_node(&files, &bar, &mut summary).map_err(ImportError::into_staging_error)?;
        bar.finish_and_clear();
        // Discard the count of keys written to the staging node: `copy_to` counts the keys that reach the
        // cluster.
        summary.keys_written = 0;
        summary.add(
            replay
                .copy_to(target, keep_existing, &summary.incomplete_keys)
                .map_err(ImportError::into_partial_import_error)?,
        );
        return Ok(summary);
    }
    for file in &files {
        let mut input = open(file, &bar)?;
        if begins_with_rdb(&mut input) {
            let import_result = import_rdb(target, (file, input), keep_existing, |at_ms| at_ms, &mut summary);
            import_result.map_err(ImportError::into_partial_import_error)?;
        }
    }
    bar.finish_and_clear();
    Ok(summary)
}

/// Loads `files` into a new staging node.
fn load_into_staging_node(
    files: &[PathBuf],
    bar: &ProgressBar,
    summary: &mut TransferSummary,
) -> Result<AofReplay, ImportError> {
    let mut replay = AofReplay::start()?;
    for file in files {
        let mut input = open(file, bar)?;
        if begins_with_rdb(&mut input) {
            input = import_rdb(replay.staging_client(), (file, input), false, postponed_expiry_ms, summary)?;
        }
        replay.run(AofReader::new(input, DECODED_BYTES_MAX), file, summary)?;
    }
    Ok(replay)
}

fn open(file: &Path, bar: &ProgressBar) -> Result<impl BufRead, ImportError> {
    let opened_file = File::open(file).map_err(ImportError::io(file))?;
    let input = decompress(BufReader::new(bar.wrap_read(opened_file))).map_err(ImportError::io(file))?;
    let mut input = BufReader::with_capacity(BUFFER_BYTES, input);
    input.fill_buf().map_err(ImportError::io(file))?;
    Ok(input)
}

/// Whether `input` begins with the first three letters of an RDB file's magic string, `REDIS` or `VALKEY`.
fn begins_with_rdb(input: &mut impl BufRead) -> bool {
    input.fill_buf().is_ok_and(|head| head.starts_with(b"RED") || head.starts_with(b"VAL"))
}

/// Validates all of `file`, and returns whether it contains commands. `is_last` means that `file` is the last
/// of the files to import. As in Redis, only that file may end in the middle of a command.
fn validate_file(file: &Path, is_last: bool, bar: &ProgressBar) -> Result<bool, ImportError> {
    let (mut input, to_error) = (open(file, bar)?, |error| ImportError::file(file, error));
    if begins_with_rdb(&mut input) {
        let mut dump =
            gyre_rdb::RdbReader::<_, std::io::Sink>::open(input, DECODED_BYTES_MAX).map_err(to_error)?;
        dump.try_for_each(|item| item.map(drop)).map_err(to_error)?;
        input = dump.into_input();
    }
    let mut has_commands = false;
    for command in AofReader::new(input, DECODED_BYTES_MAX) {
        match command {
            Ok(args) if args.first().is_some_and(|name| name.eq_ignore_ascii_case(b"swapdb")) => {
                return Err(ImportError::UnsupportedSwapDb { file: file.to_path_buf() });
            }
            Ok(_) => has_commands = true,
            // Replay the file even if its only command is the truncated one, so that the replay prints a
            // warning about the truncation.
            Err(gyre_rdb::Error::Truncated) if is_last => has_commands = true,
            Err(error) => return Err(to_error(error)),
        }
    }
    Ok(has_commands)
}

/// The files that the manifest in `directory` lists, in the order in which they were written.
fn manifest_files(directory: &Path) -> Result<Vec<PathBuf>, ImportError> {
    let entries = fs::read_dir(directory).map_err(ImportError::io(directory))?;
    let mut paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    let manifest = paths.find(|path| path.extension().is_some_and(|extension| extension == "manifest"));
    let manifest = manifest.ok_or_else(|| ImportError::NoManifest { directory: directory.to_path_buf() })?;
    let text = fs::read_to_string(&manifest).map_err(ImportError::io(&manifest))?;
    let names = parse_manifest(&text).ok_or(ImportError::BadManifest { file: manifest })?;
    Ok(names.into_iter().map(|name| directory.join(name)).collect())
}

/// The names of the files to import, according to `manifest`. Each line of a manifest has the form
/// `file NAME seq NUMBER type TYPE`, where the type is `b` (base), `i` (incremental) or `h` (history).
/// History files are obsolete, and are left out.
///
/// Returns `None` if the manifest lists no file to import. Also returns `None` if a line is malformed,
/// because skipping the line would silently drop the writes in the file that it names.
fn parse_manifest(manifest: &str) -> Option<Vec<&str>> {
    let mut names = Vec::new();
    for line in manifest.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (name, attributes) = line.strip_prefix("file ")?.rsplit_once(" seq ")?;
        if !attributes.contains("type h") {
            names.push(name.trim_matches('"'));
        }
    }
    Some(names).filter(|names| !names.is_empty())
}

/// Writes the keys and function libraries of an RDB file or RDB preamble to `target`. Each key's expiry time
/// is first passed through `map_expiry`. Returns the rest of the input, which follows the RDB data.
fn import_rdb<R: BufRead>(
    target: &NodeClient,
    (path, input): (&Path, R),
    keep_existing: bool,
    map_expiry: fn(u64) -> u64,
    summary: &mut TransferSummary,
) -> Result<R, ImportError> {
    let to_error = |error| ImportError::file(path, error);
    let mut file = gyre_rdb::RdbReader::open(input, DECODED_BYTES_MAX).map_err(to_error)?;
    let mut sink = Sink::open(target, keep_existing)?;
    let mut error = None;
    for item in file.by_ref() {
        match item {
            Ok(FileItem::Library(source)) => load_library(target, &source, summary)?,
            Ok(FileItem::Entry(mut entry)) => {
                entry.value.iter_mut().for_each(|value| value.map_field_expiries(map_expiry));
                queue_entry(&mut sink, summary, &entry, entry.expiry_ms.map(map_expiry))?;
            }
            Ok(FileItem::LargeEntry(DumpEntry { db, key, value, expiry_ms })) => {
                let value = Payload::map_field_expiries(value, map_expiry).map_err(to_error)?;
                sink.write_large(db, &key, expiry_ms.map(map_expiry), value)?;
            }
            Err(read_error) => error = Some(read_error),
        }
    }
    summary.add(sink.drain()?);
    error.map_or_else(|| Ok(file.into_input()), |error| Err(to_error(error)))
}

pub(super) fn queue_entry(
    sink: &mut Sink,
    summary: &mut TransferSummary,
    entry: &DumpEntry,
    expiry_ms: Option<u64>,
) -> Result<(), ImportError> {
    match &entry.value {
        Ok(Value::String(string)) => {
            sink.queue_key(entry.db, &entry.key, expiry_ms, ImportValue::String(string))
        }
        // Redis skips empty collections too.
        Ok(value) if value.is_empty_collection() => Ok(()),
        Ok(value) => sink.queue_key(entry.db, &entry.key, expiry_ms, ImportValue::DumpPayload(&dump(value))),
        Err(reason) => {
            summary.record_key_failure(entry.db, &entry.key, &reason.to_string());
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsing_a_manifest_returns_its_files_in_order_without_the_history_files() {
        let text = "file a.aof.2.base.rdb seq 2 type b\nfile a.aof.1.incr.aof seq 1 type h\nfile \"a b.aof.2.incr.aof\" seq 2 type i\n";
        assert_eq!(parse_manifest(text).unwrap(), ["a.aof.2.base.rdb", "a b.aof.2.incr.aof"]);
        assert_eq!(parse_manifest(&format!("{text}file a.aof.3.in")), None);
        assert_eq!(parse_manifest("# nothing\n"), None);
    }
}
