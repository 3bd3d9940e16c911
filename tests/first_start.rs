//! Tests the messages that the setup script, `scripts/install-deps.sh`, prints on a machine that lacks the
//! tools for building Gyre.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::env;
use std::fs::{self, Permissions};
use std::iter;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

#[test]
fn an_outdated_rust_toolchain_stops_the_script_with_instructions_for_installing_a_newer_one() {
    let dir = tempfile::tempdir().unwrap();
    let cargo = dir.path().join("cargo");
    fs::write(&cargo, "#!/bin/sh\necho cargo 1.0.0\n").unwrap();
    fs::set_permissions(&cargo, Permissions::from_mode(0o755)).unwrap();
    let current_path = env::var_os("PATH").unwrap();
    let path =
        env::join_paths(iter::once(dir.path().to_path_buf()).chain(env::split_paths(&current_path))).unwrap();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/install-deps.sh");
    let output = Command::new("bash").arg(script).env("PATH", path).output().unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    assert!(!output.status.success() && output.stdout.is_empty());
    assert!(
        matches!(lines.as_slice(), [problem, remedy] if problem.contains("found: 1.0.0") && remedy.contains("rustup")),
        "{text}"
    );
}
