//! Dump files, and append-only files, which may begin with one. Those of Redis 7 are several in a directory, with one that lists them.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};

use gyre_rdb::{Commands, Entry, Item, Value, dump};
use indicatif::ProgressBar;
use redis::{ConnectionLike, Value as Reply};

use super::replay::Replay;
use super::sink::{self, Content, Expiry, Sink};
use super::{ImportError, Tally, bar};
use crate::operator::status::Target;

/// What one key or command may take of this process's memory.
const KEY_BYTES_MAX: u64 = 4 << 30;
/// So much of a file is read at once.
const BUFFER_BYTES: usize = 256 << 10;

const TEMPLATE: &str = "{bar:30} {percent:>3} %  {bytes_per_sec}  {eta} left";

/// Brings over what is in the file at `path`, or in the files of the directory. All is read twice: of a file that is damaged nothing is written.
pub(super) fn import(target: &Target, path: &Path, keeps: bool) -> Result<Tally, ImportError> {
    let files = if path.is_dir() { listed(path)? } else { vec![path.to_path_buf()] };
    let mut length = 0;
    for file in &files {
        length += fs::metadata(file).map_err(ImportError::io(file))?.len();
    }
    let bar = bar(2 * length, TEMPLATE);
    // A pipe can be read only once.
    for file in files.iter().filter(|file| file.is_file()) {
        check(file, files.last() == Some(file), &bar)?;
    }
    let (mut tally, mut replay) = (Tally::default(), None);
    let imported = files.iter().try_for_each(|file| {
        let mut input = open(file, &bar)?;
        if begins_with_dump(&mut input) {
            input = import_dump(target, file, input, keeps, &mut tally)?;
        }
        if input.fill_buf().map_err(ImportError::io(file))?.is_empty() {
            return Ok(());
        }
        if keeps {
            return Err(ImportError::KeepsCommands { file: file.clone() });
        }
        let replay = match &mut replay {
            Some(replay) => replay,
            None => replay.insert(Replay::begin(target)?),
        };
        replay.run(Commands::new(input, KEY_BYTES_MAX), file, &mut tally)
    });
    // Also after a failure: else keys would stay for ever.
    let finished = replay.map_or(Ok(()), Replay::finish);
    bar.finish_and_clear();
    imported.and(finished).map(|()| tally)
}

fn open(file: &Path, bar: &ProgressBar) -> Result<impl BufRead, ImportError> {
    let opened = File::open(file).map_err(ImportError::io(file))?;
    Ok(BufReader::with_capacity(BUFFER_BYTES, bar.wrap_read(opened)))
}

fn begins_with_dump(input: &mut impl BufRead) -> bool {
    input.fill_buf().is_ok_and(|head| head.starts_with(b"RED") || head.starts_with(b"VAL"))
}

/// Reads all of `file`. As in Redis only the last one may end within a command.
fn check(file: &Path, is_last: bool, bar: &ProgressBar) -> Result<(), ImportError> {
    let (mut input, failed) = (open(file, bar)?, |error| ImportError::file(file, error));
    if begins_with_dump(&mut input) {
        let mut dump = gyre_rdb::File::open(input, KEY_BYTES_MAX).map_err(failed)?;
        dump.try_for_each(|item| item.map(drop)).map_err(failed)?;
        input = dump.into_input();
    }
    for command in Commands::new(input, KEY_BYTES_MAX) {
        match command {
            Ok(words) if words.first().is_some_and(|name| name.eq_ignore_ascii_case(b"swapdb")) => {
                return Err(ImportError::Swaps { file: file.to_path_buf() });
            }
            Ok(_) => {}
            Err(gyre_rdb::Error::Truncated) if is_last => {
                bar.suspend(|| eprintln!("{}: its last command is cut off, and is left out", file.display()));
            }
            Err(error) => return Err(failed(error)),
        }
    }
    Ok(())
}

/// The files that the manifest in `directory` lists, in the order in which they were written.
fn listed(directory: &Path) -> Result<Vec<PathBuf>, ImportError> {
    let entries = fs::read_dir(directory).map_err(ImportError::io(directory))?;
    let mut paths = entries.filter_map(|entry| Some(entry.ok()?.path()));
    let manifest = paths.find(|path| path.extension().is_some_and(|extension| extension == "manifest"));
    let manifest = manifest.ok_or_else(|| ImportError::NoManifest { directory: directory.to_path_buf() })?;
    let text = fs::read_to_string(&manifest).map_err(ImportError::io(&manifest))?;
    Ok(text.lines().filter_map(file_of).map(|name| directory.join(name)).collect())
}

/// The file that a line of a manifest names, `file NAME seq NUMBER type b|i|h`, unless it is history.
fn file_of(line: &str) -> Option<&str> {
    let (name, about) = line.strip_prefix("file ")?.rsplit_once(" seq ")?;
    (!about.ends_with("type h")).then(|| name.trim_matches('"'))
}

/// Brings over what is in a dump file. Answers what follows it.
fn import_dump<R: BufRead>(
    target: &Target,
    path: &Path,
    input: R,
    keeps: bool,
    tally: &mut Tally,
) -> Result<R, ImportError> {
    let failed = |error| ImportError::file(path, error);
    let mut file = gyre_rdb::File::open(input, KEY_BYTES_MAX).map_err(failed)?;
    let mut sink = Sink::open(target, keeps)?;
    let mut error = None;
    for item in file.by_ref() {
        match item {
            Ok(Item::Library(source)) => load_library(target, &source, tally)?,
            Ok(Item::Entry(entry)) => put(&mut sink, tally, &entry)?,
            Err(why) => error = Some(why),
        }
    }
    tally.add(sink.finish()?);
    error.map_or_else(|| Ok(file.into_input()), |error| Err(failed(error)))
}

fn put(sink: &mut Sink, tally: &mut Tally, entry: &Entry) -> Result<(), ImportError> {
    let expiry = entry.expiry_ms.map_or(Expiry::Never, Expiry::AtMs);
    match &entry.value {
        Ok(Value::String(string)) => sink.put(entry.db, &entry.key, expiry, Content::String(string)),
        // Redis passes over these, too.
        Ok(value) if value.is_nothing() => Ok(()),
        Ok(value) => sink.put(entry.db, &entry.key, expiry, Content::Dumped(&dump(value))),
        Err(what) => {
            tally.fail(&entry.key, &what.to_string());
            Ok(())
        }
    }
}

/// Gives the cluster a library of functions, in the place of one with the same name.
pub(super) fn load_library(target: &Target, source: &[u8], tally: &mut Tally) -> Result<(), ImportError> {
    let mut load = redis::cmd("FUNCTION");
    load.arg("LOAD").arg("REPLACE").arg(source);
    let replies = sink::connect(target)?.req_packed_commands(&load.get_packed_command(), 0, 1);
    if let Some(Reply::ServerError(error)) = replies.map_err(|error| target.error(&error))?.first() {
        let name = source.split(|byte| *byte == b'\n').next().unwrap_or_default();
        tally.fail(name, &sink::text(error));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manifest_lists_files_in_order_and_history() {
        let text = "file a.aof.2.base.rdb seq 2 type b\nfile a.aof.1.incr.aof seq 1 type h\nfile \"a b.aof.2.incr.aof\" seq 2 type i\n";
        let names: Vec<&str> = text.lines().filter_map(file_of).collect();
        assert_eq!(names, ["a.aof.2.base.rdb", "a b.aof.2.incr.aof"]);
    }
}
