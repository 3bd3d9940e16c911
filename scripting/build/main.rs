//! Compiles Lua 5.1.5: copies the sources of the `lua-src` crate to `OUT_DIR`, applies [`edits::EDITS`], and
//! compiles the result together with Gyre's C code in `native/`. See docs/decisions/lua-sandbox.md.

mod edits;

use std::error::Error;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The argument with which the build script runs itself as a child process. The child compiles the unpatched
/// Lua sources, only so that the compiler reports where the sources are (see [`find_sources`]). This string
/// is also the name of the child's output directory.
const PROBE: &str = "probe";

fn main() -> Result<()> {
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);
    let probe_dir = out_dir.join(PROBE);
    if env::args().any(|argument| argument == PROBE) {
        let mut build = lua_src::Build::new();
        build.out_dir(probe_dir).target(&env::var("HOST")?).opt_level("0").debug(false);
        return build.try_build(lua_src::Lua51).map(drop);
    }
    println!("cargo::rerun-if-changed=build");
    println!("cargo::rerun-if-changed=native");
    let patched_dir = out_dir.join("lua");
    let files = patch(&find_sources(&probe_dir)?, &patched_dir)?;
    compile(&patched_dir, &files)
}

/// Finds the directory of Lua's sources. `lua-src` has no API that returns it, and the path depends on
/// whether the crate comes from a registry or from `cargo vendor`. So a child process uses `lua-src` to
/// compile the sources into `probe_dir`, with the compiler flag `-MMD`. That flag makes the compiler write
/// the path of each source to a dependency file.
fn find_sources(probe_dir: &Path) -> Result<PathBuf> {
    if probe_dir.exists() {
        fs::remove_dir_all(probe_dir)?;
    }
    let child = Command::new(env::current_exe()?).arg(PROBE).env("CFLAGS", "-MMD").output()?;
    if !child.status.success() {
        return Err(format!("cannot compile lua-src: {}", String::from_utf8_lossy(&child.stderr)).into());
    }
    for entry in fs::read_dir(probe_dir.join("lib"))? {
        let path = entry?.path();
        if path.to_string_lossy().ends_with("lapi.d") {
            // The file contains a Makefile rule, in which a backslash escapes a space.
            let rule = fs::read_to_string(path)?.replace("\\ ", "\0");
            if let Some(directory) = rule.split_whitespace().find_map(|token| token.strip_suffix("/lapi.c")) {
                return Ok(directory.replace('\0', " ").into());
            }
        }
    }
    Err("the C compiler did not report where the sources of lua-src are; it must support -MMD".into())
}

/// Copies the sources from `source_dir` to `patched_dir`, and applies the edits to the copies. Returns the
/// paths of the patched C files, sorted for a reproducible build.
fn patch(source_dir: &Path, patched_dir: &Path) -> Result<Vec<PathBuf>> {
    fs::create_dir_all(patched_dir)?;
    let mut files = Vec::new();
    for entry in fs::read_dir(source_dir)? {
        let entry = entry?;
        let path = patched_dir.join(entry.file_name());
        fs::write(&path, fs::read(entry.path())?)?;
        if path.extension() == Some(OsStr::new("c")) {
            files.push(path);
        }
    }
    for edit in edits::EDITS {
        let path = patched_dir.join(edit.file);
        let text = fs::read_to_string(&path)?;
        let matches = text.matches(edit.find).count();
        if matches != edit.expected_matches {
            let edits::Edit { file, find, expected_matches: expected, .. } = edit;
            return Err(format!("{file} contains {find:?} {matches} times instead of {expected}").into());
        }
        fs::write(path, text.replace(edit.find, &edit.replacement.replace("$0", edit.find)))?;
    }
    files.sort();
    Ok(files)
}

fn compile(patched_dir: &Path, files: &[PathBuf]) -> Result<()> {
    let mut build = cc::Build::new();
    build.files(files).file("native/gyre.c").include(patched_dir).include("native").warnings(false);
    // Lua's overflow checks assume that signed integers wrap; without `-fwrapv`, the optimizer deletes those
    // checks.
    build.flag("-fwrapv").define("LUA_USE_POSIX", None).flag("-Werror=implicit-function-declaration");
    if env::var_os("CARGO_CFG_FUZZING").is_some() {
        build.define("GYRE_ASSERTIONS", None);
        // Use clang if it is installed, because GCC cannot emit the coverage counters that libFuzzer reads.
        if Command::new("clang").arg("--version").output().is_ok() {
            build.compiler("clang").flag("-fsanitize-coverage=inline-8bit-counters,pc-table");
        }
    }
    // mlua comes after this crate on the linker's command line. Without `+whole-archive`, the linker would
    // drop the Lua object files that only mlua needs.
    build.link_lib_modifier("+whole-archive").try_compile("gyre_lua")?;
    Ok(())
}
