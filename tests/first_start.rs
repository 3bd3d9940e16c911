//! The messages that the setup script prints on a fresh machine.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::env;
use std::fs::{self, Permissions};
use std::iter;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

#[test]
fn whose_rust_is_too_old_reads_the_line_that_installs_another_before_anything_else() {
    let dir = tempfile::tempdir().unwrap();
    let cargo = dir.path().join("cargo");
    fs::write(&cargo, "#!/bin/sh\necho cargo 1.0.0\n").unwrap();
    fs::set_permissions(&cargo, Permissions::from_mode(0o755)).unwrap();
    let present = env::var_os("PATH").unwrap();
    let path =
        env::join_paths(iter::once(dir.path().to_path_buf()).chain(env::split_paths(&present))).unwrap();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/install-deps.sh");
    let output = Command::new("bash").arg(script).env("PATH", path).output().unwrap();
    let text = String::from_utf8(output.stderr).unwrap();
    let lines: Vec<&str> = text.lines().collect();
    assert!(!output.status.success() && output.stdout.is_empty());
    assert!(
        matches!(lines.as_slice(), [what, how] if what.contains("there is 1.0.0") && how.contains("rustup")),
        "{text}"
    );
}
