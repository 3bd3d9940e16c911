//! Import from RDB files and append-only files, which may start with an RDB preamble. A Redis 7 append-only
//! file is a directory of several files and a manifest.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};

use gyre_rdb::{Commands, Entry, Item, Value, dump};
use indicatif::ProgressBar;

use super::replay::{Replay, postponed};
use super::sink::{Content, Sink, load_library};
use super::{ImportError, Tally, bar};
use crate::operator::status::Target;

/// Memory limit for decoding one key or command.
const KEY_BYTES_MAX: u64 = 4 << 30;
/// Size of the read buffer.
const BUFFER_BYTES: usize = 256 << 10;

const TEMPLATE: &str = "{bar:30} {percent:>3} %  {bytes_per_sec}  {eta} left";

/// Imports the file at `path`, or the files that the manifest in that directory lists. If a file is corrupt,
/// nothing is written to `target`.
pub(super) fn import(target: &Target, path: &Path, keeps: bool) -> Result<Tally, ImportError> {
    let files = if path.is_dir() { listed(path)? } else { vec![path.to_path_buf()] };
    let mut length = 0;
    for file in &files {
        length += fs::metadata(file).map_err(ImportError::io(file))?.len();
    }
    let bar = bar(2 * length, TEMPLATE);
    let mut needs_staging = false;
    for file in &files {
        // A pipe can be read only once, so it is checked while it is staged.
        needs_staging |= !file.is_file() || check(file, files.last() == Some(file), &bar)?;
    }
    let mut tally = Tally::default();
    if needs_staging {
        let replay = stage(&files, &bar, &mut tally).map_err(ImportError::while_staging)?;
        bar.finish_and_clear();
        // Keys are counted when they reach the cluster.
        tally.keys = 0;
        tally.add(replay.copy_to(target, keeps, &tally.incomplete).map_err(ImportError::unfinished)?);
        return Ok(tally);
    }
    for file in &files {
        let mut input = open(file, &bar)?;
        if begins_with_dump(&mut input) {
            let imported = import_dump(target, (file, input), keeps, |at_ms| at_ms, &mut tally);
            imported.map_err(ImportError::unfinished)?;
        }
    }
    bar.finish_and_clear();
    Ok(tally)
}

/// Loads `files` into a new staging node.
fn stage(files: &[PathBuf], bar: &ProgressBar, tally: &mut Tally) -> Result<Replay, ImportError> {
    let mut replay = Replay::begin()?;
    for file in files {
        let mut input = open(file, bar)?;
        if begins_with_dump(&mut input) {
            input = import_dump(replay.node(), (file, input), false, postponed, tally)?;
        }
        replay.run(Commands::new(input, KEY_BYTES_MAX), file, tally)?;
    }
    Ok(replay)
}

fn open(file: &Path, bar: &ProgressBar) -> Result<impl BufRead, ImportError> {
    let opened = File::open(file).map_err(ImportError::io(file))?;
    Ok(BufReader::with_capacity(BUFFER_BYTES, bar.wrap_read(opened)))
}

fn begins_with_dump(input: &mut impl BufRead) -> bool {
    input.fill_buf().is_ok_and(|head| head.starts_with(b"RED") || head.starts_with(b"VAL"))
}

/// Validates all of `file`, and returns whether it has commands. As in Redis, only the last file may end within a command.
fn check(file: &Path, is_last: bool, bar: &ProgressBar) -> Result<bool, ImportError> {
    let (mut input, failed) = (open(file, bar)?, |error| ImportError::file(file, error));
    if begins_with_dump(&mut input) {
        let mut dump = gyre_rdb::File::open(input, KEY_BYTES_MAX).map_err(failed)?;
        dump.try_for_each(|item| item.map(drop)).map_err(failed)?;
        input = dump.into_input();
    }
    let mut has_commands = false;
    for command in Commands::new(input, KEY_BYTES_MAX) {
        match command {
            Ok(words) if words.first().is_some_and(|name| name.eq_ignore_ascii_case(b"swapdb")) => {
                return Err(ImportError::Swaps { file: file.to_path_buf() });
            }
            Ok(_) => has_commands = true,
            // The replay reports it.
            Err(gyre_rdb::Error::Truncated) if is_last => has_commands = true,
            Err(error) => return Err(failed(error)),
        }
    }
    Ok(has_commands)
}

/// The files that the manifest in `directory` lists, in the order in which they were written.
fn listed(directory: &Path) -> Result<Vec<PathBuf>, ImportError> {
    let entries = fs::read_dir(directory).map_err(ImportError::io(directory))?;
    let mut paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    let manifest = paths.find(|path| path.extension().is_some_and(|extension| extension == "manifest"));
    let manifest = manifest.ok_or_else(|| ImportError::NoManifest { directory: directory.to_path_buf() })?;
    let text = fs::read_to_string(&manifest).map_err(ImportError::io(&manifest))?;
    let names = names_in(&text).ok_or(ImportError::BadManifest { file: manifest })?;
    Ok(names.into_iter().map(|name| directory.join(name)).collect())
}

/// The current files of a manifest, whose lines are `file NAME seq NUMBER type b|i|h`; `h` is history. `None`
/// if there are none, or if a line is malformed: skipping it would silently drop the writes in its file.
fn names_in(manifest: &str) -> Option<Vec<&str>> {
    let mut names = Vec::new();
    for line in manifest.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (name, about) = line.strip_prefix("file ")?.rsplit_once(" seq ")?;
        if !about.contains("type h") {
            names.push(name.trim_matches('"'));
        }
    }
    Some(names).filter(|names| !names.is_empty())
}

/// Writes the keys and functions of a dump file to `target`, with each deadline mapped by `deadline`. Returns the input that follows.
fn import_dump<R: BufRead>(
    target: &Target,
    (path, input): (&Path, R),
    keeps: bool,
    deadline: fn(u64) -> u64,
    tally: &mut Tally,
) -> Result<R, ImportError> {
    let failed = |error| ImportError::file(path, error);
    let mut file = gyre_rdb::File::open(input, KEY_BYTES_MAX).map_err(failed)?;
    let mut sink = Sink::open(target, keeps)?;
    let mut error = None;
    for item in file.by_ref() {
        match item {
            Ok(Item::Library(source)) => load_library(target, &source, tally)?,
            Ok(Item::Entry(entry)) => put(&mut sink, tally, &entry, entry.expiry_ms.map(deadline))?,
            Err(why) => error = Some(why),
        }
    }
    tally.add(sink.finish()?);
    error.map_or_else(|| Ok(file.into_input()), |error| Err(failed(error)))
}

fn put(sink: &mut Sink, tally: &mut Tally, entry: &Entry, expiry: Option<u64>) -> Result<(), ImportError> {
    match &entry.value {
        Ok(Value::String(string)) => sink.put(entry.db, &entry.key, expiry, Content::String(string)),
        // Redis skips empty collections too.
        Ok(value) if value.is_nothing() => Ok(()),
        Ok(value) => sink.put(entry.db, &entry.key, expiry, Content::Dumped(&dump(value))),
        Err(what) => {
            tally.fail_key(entry.db, &entry.key, &what.to_string());
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manifest_lists_files_in_order_and_history() {
        let text = "file a.aof.2.base.rdb seq 2 type b\nfile a.aof.1.incr.aof seq 1 type h\nfile \"a b.aof.2.incr.aof\" seq 2 type i\n";
        assert_eq!(names_in(text).unwrap(), ["a.aof.2.base.rdb", "a b.aof.2.incr.aof"]);
        assert_eq!(names_in(&format!("{text}file a.aof.3.in")), None);
        assert_eq!(names_in("# nothing\n"), None);
    }
}
