//! `gyre export`: writes all keys to an RDB file that `redis-server` can load.

use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Instant;

use gyre_rdb::{Dialect, RdbWriter};

use super::dump_connection::DumpConnection;
use super::server::{ExpirySource, PROGRESS_TEMPLATE, databases, for_each_key, libraries};
use super::{ImportError, TransferSummary, sink};
use crate::operator::status::{NodeClient, progress_bar};

/// Writes all keys and function libraries to an RDB file, reading them through `client`. The file appears at
/// `path` only once it is complete.
pub fn export(client: &NodeClient, path: &Path, dialect: Dialect) -> Result<(), ImportError> {
    let started = Instant::now();
    let mut partial_path = path.as_os_str().to_owned();
    partial_path.push(".part");
    let partial_path = Path::new(&partial_path);
    let write_result = write_rdb_file(client, partial_path, dialect).and_then(|summary| {
        fs::rename(partial_path, path).map_err(ImportError::io(path))?;
        Ok(summary)
    });
    if write_result.is_err() {
        // Ignore a failure to remove the partial file, which may never have been created. The error that made
        // the export fail is reported below.
        let _ = fs::remove_file(partial_path);
    }
    let summary = write_result.map_err(|error| error.into_export_error(path))?;
    println!("Exported {}", summary.text(started.elapsed()));
    Ok(())
}

fn write_rdb_file(
    client: &NodeClient,
    path: &Path,
    dialect: Dialect,
) -> Result<TransferSummary, ImportError> {
    let name = format!("{}:{}", client.host, client.port);
    let mut connection = sink::connect(client)?;
    let io_error = ImportError::io(path);
    // Only the file's owner may read it, because it contains all keys and values.
    let create_result = File::options().write(true).create(true).truncate(true).mode(0o600).open(path);
    let mut file =
        RdbWriter::new(BufWriter::new(create_result.map_err(&io_error)?), dialect).map_err(&io_error)?;
    for library in libraries(&mut connection).map_err(|error| client.error(&error))? {
        file.add_library(&library).map_err(&io_error)?;
    }
    let (databases, key_count) = databases(&mut connection).map_err(|error| client.error(&error))?;
    let (bar, mut summary) = (progress_bar(key_count, PROGRESS_TEMPLATE), TransferSummary::default());
    let expiry_source = ExpirySource::of(&mut connection);
    let mut connection = DumpConnection::to_node(client)?;
    for db in databases {
        for_each_key(&mut connection, &name, (db, expiry_source), &bar, |key| {
            summary.keys_written += 1;
            let write_result = file.add_large_entry(
                db,
                &key.name,
                key.expiry_ms,
                || key.payload.reader(),
                key.payload.bytes(),
            );
            write_result.map_err(|error| ImportError::file(path, error))
        })?;
    }
    let mut output = file.finish().map_err(&io_error)?;
    output.flush().map_err(&io_error)?;
    output.get_ref().sync_all().map_err(&io_error)?;
    bar.finish_and_clear();
    Ok(summary)
}
