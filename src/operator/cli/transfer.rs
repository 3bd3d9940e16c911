//! The subcommands that move data: `gyre import`, `export`, `backup` and `restore`.

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use clap::{Arg, ArgMatches, Command, value_parser};

use super::{client_command, flag, node_client, option};
use crate::operator::backup::{self, BackupError, Location, RestoreMode, Selection, TakeOptions};
use crate::operator::import::{self, FollowOptions, ImportError};
use crate::operator::status::ClientTlsOptions;

pub(super) fn import_command() -> Command {
    let source = Arg::new("source").value_name("SOURCE").required(true).help(
        "A server URL, redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE] (rediss:// for TLS), or the path \
         of an RDB file, an append-only file or a Redis 7 appendonlydir directory",
    );
    let file = |name, help| option(name, "FILE").value_parser(value_parser!(PathBuf)).help(help);
    client_command("import", "Import all keys from a Redis server or file")
        .arg(source)
        .arg(
            flag("keep")
                .conflicts_with_all(["follow", "verify"])
                .help("Skip keys that exist, instead of replacing them; values are not merged"),
        )
        .arg(
            flag("follow")
                .help("Replicate the server until Ctrl-C, then check that both sides are identical"),
        )
        .arg(
            flag("replace")
                .requires("follow")
                .help("Delete the cluster's existing keys, as a Redis replica does"),
        )
        .arg(
            option("state", "FILE")
                .requires("follow")
                .value_parser(value_parser!(PathBuf))
                .help("Save the replication offsets, so that a restart needs no new snapshot"),
        )
        .arg(flag("verify").help("Only compare the server with the cluster, and list the differences"))
        .args([
            file(
                "source-cacert",
                "Trusted CA certificates (PEM) for a rediss:// source; defaults to the system's",
            ),
            file("source-cert", "Client certificate (PEM) for the source").requires("source-key"),
            file("source-key", "Private key of that certificate (PEM)").requires("source-cert"),
            flag("source-insecure").help("Do not verify the source's certificate"),
        ])
}

pub(super) fn export_command() -> Command {
    let file = Arg::new("file").value_name("FILE").required(true).value_parser(value_parser!(PathBuf));
    client_command("export", "Export all keys to an RDB file that redis-server can load")
        .arg(file.help("Output file, such as dump.rdb; an existing file is replaced"))
        .arg(flag("valkey").help("Write the format of Valkey 9, which differs for hashes with field expiry"))
}

pub(super) fn backup_command() -> Command {
    client_command("backup", "Take an online, incremental backup of the cluster")
        .args(location_arguments())
        .arg(
            option("keep", "N")
                .value_parser(value_parser!(NonZeroUsize))
                .help("Afterward, delete all but the cluster's N newest backups"),
        )
        .arg(flag("full").help("Copy all files, even those that the previous backup has"))
        .args_conflicts_with_subcommands(true)
        .subcommand_negates_reqs(true)
        .subcommand(Command::new("list").about("List the backups").args(location_arguments()))
        .subcommand(
            Command::new("verify").about("Check all files and keys of a backup").args(location_arguments()),
        )
}

pub(super) fn restore_command() -> Command {
    client_command("restore", "Merge a backup into the cluster, or roll keys back to it")
        .args(location_arguments())
        .arg(flag("rollback").help("Undo the writes and deletions since the backup, and delete newer keys"))
        .arg(
            option("db", "N").value_parser(value_parser!(u8).range(..254)).help("Restore only this database"),
        )
        .arg(option("match", "PATTERN").help("Restore only the keys that match this pattern, as in KEYS"))
        .arg(
            flag("allow-resurrection")
                .conflicts_with("rollback")
                .help("Merge even a backup so old that deleted keys may reappear"),
        )
}

fn location_arguments() -> [Arg; 2] {
    [
        Arg::new("location")
            .value_name("LOCATION")
            .required(true)
            .help("A directory or s3://BUCKET/PREFIX. To read a backup other than the newest, append /NAME"),
        option("encryption-key-file", "FILE")
            .value_parser(value_parser!(PathBuf))
            .help("File with at least 32 random bytes, with which the backups are encrypted"),
    ]
}

pub(super) fn run_import(matches: &ArgMatches) -> Result<(), ImportError> {
    let (target, source) = (node_client(matches), text(matches, "source").unwrap_or_default());
    let file = |name| path(matches, name).map(Path::to_path_buf);
    let tls = &ClientTlsOptions {
        cacert: file("source-cacert"),
        cert: file("source-cert"),
        key: file("source-key"),
        is_insecure: matches.get_flag("source-insecure"),
    };
    if matches.get_flag("follow") {
        import::follow(
            &target,
            source,
            tls,
            FollowOptions { may_replace: matches.get_flag("replace"), state_file: path(matches, "state") },
        )
    } else if matches.get_flag("verify") {
        import::verify(&target, source, tls)
    } else {
        import::import(&target, source, tls, matches.get_flag("keep"))
    }
}

pub(super) fn run_backup(matches: &ArgMatches) -> Result<(), BackupError> {
    match matches.subcommand() {
        Some(("list", matches)) => location(matches).list(),
        Some((_, matches)) => location(matches).verify(),
        None => backup::take(
            &node_client(matches),
            location(matches),
            TakeOptions {
                keep_count: matches.get_one("keep").copied(),
                is_full: matches.get_flag("full"),
                bytes_max: u64::MAX,
            },
        )
        .map(|report| println!("{report}")),
    }
}

pub(super) fn run_restore(matches: &ArgMatches) -> Result<(), BackupError> {
    let selection = Selection { db: matches.get_one("db").copied(), pattern: text(matches, "match") };
    let mode = if matches.get_flag("rollback") {
        RestoreMode::Rollback
    } else {
        RestoreMode::Merge { allow_resurrection: matches.get_flag("allow-resurrection") }
    };
    backup::restore(&node_client(matches), location(matches), selection, mode)
}

fn location(matches: &ArgMatches) -> Location<'_> {
    Location {
        text: text(matches, "location").unwrap_or_default(),
        encryption_key_file: path(matches, "encryption-key-file"),
    }
}

fn text<'a>(matches: &'a ArgMatches, name: &str) -> Option<&'a str> {
    matches.get_one(name).map(String::as_str)
}

fn path<'a>(matches: &'a ArgMatches, name: &str) -> Option<&'a Path> {
    matches.get_one(name).map(PathBuf::as_path)
}
