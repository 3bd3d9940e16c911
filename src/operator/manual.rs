//! `gyre manual`: generates man pages and shell completions from the command-line definition.

use std::path::Path;
use std::{fs, io};

use clap::Command;
use clap_complete::Shell;

/// Each shell's completions directory, relative to an installation directory such as `/usr/local/share`.
const COMPLETION_DIRS: [(Shell, &str); 3] = [
    (Shell::Bash, "bash-completion/completions"),
    (Shell::Fish, "fish/vendor_completions.d"),
    (Shell::Zsh, "zsh/vendor-completions"),
];

/// Writes the man pages and completions for `command` under the directory `share`, for example
/// `/usr/local/share`.
pub fn write(command: &Command, share: &Path) -> io::Result<()> {
    let create_dir = |dir: &str| fs::create_dir_all(share.join(dir)).map(|()| share.join(dir));
    for (shell, dir) in COMPLETION_DIRS {
        clap_complete::generate_to(shell, &mut command.clone(), "gyre", create_dir(dir)?)?;
    }
    clap_mangen::generate_to(command.clone(), create_dir("man/man1")?)
}
