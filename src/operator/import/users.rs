//! Copies the ACL users of a Redis server, with the hashes of their passwords.

use std::collections::BTreeMap;

use super::source::Shard;
use super::{ImportError, failure_line, sink};
use crate::operator::status::{NodeClient, error_text};

/// Rules of other servers that are always in effect in Gyre.
const IMPLICIT_RULES: [&[u8]; 3] = [b"sanitize-payload", b"skip-sanitize-payload", b"alldbs"];
/// The other rules of an unchanged user `default`.
const DEFAULT_RULES: [&[u8]; 5] = [b"on", b"nopass", b"~*", b"&*", b"+@all"];

/// Creates the users of `shards` on `target`, and names those that are left out. With `keep_existing`, users that
/// already exist are not replaced. Deletes those of `imported_earlier` that the source no longer has. Returns the names
/// of the imported users.
pub(super) fn import(
    target: &NodeClient,
    shards: &[Shard],
    keep_existing: bool,
    imported_earlier: &[Vec<u8>],
) -> Result<Vec<Vec<u8>>, ImportError> {
    let mut lines = Vec::<Vec<u8>>::new();
    for shard in shards {
        match redis::cmd("ACL").arg("LIST").query::<Vec<Vec<u8>>>(&mut shard.connect()?) {
            Ok(shard_lines) => lines.extend(shard_lines),
            Err(error) => eprintln!("left out: the ACL users of {}: {}", shard.name(), error_text(&error)),
        }
    }
    let users = BTreeMap::from_iter(lines.iter().filter_map(|line| {
        let mut args = line.split(|byte| *byte == b' ').skip(1);
        Some((args.next()?, Vec::from_iter(args.filter(|rule| !IMPLICIT_RULES.contains(rule)))))
    }));
    let connection = &mut sink::connect(target)?;
    let existing: Vec<Vec<u8>> = redis::cmd("ACL").arg("USERS").query(connection).unwrap_or_default();
    for name in existing.iter().filter(|name| !users.is_empty() && !users.contains_key(&name[..])) {
        if !imported_earlier.contains(name)
            || redis::cmd("ACL").arg("DELUSER").arg(name).exec(connection).is_err()
        {
            eprintln!("kept: ACL user {}", failure_line(name, "it exists only in Gyre"));
        }
    }
    let mut imported = Vec::new();
    for (name, rules) in users {
        let result = match name {
            b"default" if rules == DEFAULT_RULES => continue,
            _ if name == b"default" || target.user.as_ref().is_some_and(|user| user.as_bytes() == name) => {
                Err("changing it could lock out this command and other clients; use ACL SETUSER".into())
            }
            _ if keep_existing && existing.iter().any(|user| user == name) => Err("it already exists".into()),
            _ => redis::cmd("ACL")
                .arg("SETUSER")
                .arg(name)
                .arg("reset")
                .arg(rules)
                .exec(connection)
                .map_err(|error| error_text(&error)),
        };
        match result {
            Ok(()) => imported.push(name.to_vec()),
            Err(reason) => eprintln!("left out: ACL user {}", failure_line(name, &reason)),
        }
    }
    if !imported.is_empty() {
        eprintln!("ACL users imported: {}", imported.len());
    }
    Ok(imported)
}
