//! Project rules that neither Cargo nor clippy can check. Each violation is reported as `file:line: message`.
//!
//! - The cores (the sans-I/O code in the directories that [`CORES`] lists) are pure: they receive the time
//!   and all other inputs from their caller. They use no async task, socket, thread, clock, file,
//!   environment variable or randomness, and print nothing. Their tests are exempt.
//! - No crate has one of the dependencies that [`FORBIDDEN_DEPENDENCIES`] lists for it.
//! - The modules of a directory do not import each other in a cycle: see [`cycles`].
//! - Every Rust file starts with a module doc comment, has at most 600 lines, and contains no marker of
//!   unfinished work, such as a to-do comment.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a panic is the right way to fail these tests"
)]

mod cycles;
mod imports;

use std::env;
use std::fs;
use std::path::{Path, PathBuf};

/// The source directories of the pure cores. The simulation follows the same rules, because a run must depend
/// only on its random seed.
const CORES: &[&str] = &[
    "protocol/src",
    "storage/src",
    "rdb/src",
    "commands/src",
    "cluster/src",
    "executor/src",
    "tests/simulation/src",
];
/// The files and directories within [`CORES`] that may perform I/O: the RocksDB engine and spill files, which
/// access the disk, and the code that runs simulations on threads and prints the results.
const SHELLS_IN_CORES: &[&str] = &[
    "storage/src/engine/rocks.rs",
    "storage/src/engine/rocks",
    "storage/src/spill/medium.rs",
    "tests/simulation/src/main.rs",
    "tests/simulation/src/runner.rs",
];
/// All source directories.
const SOURCES: &[&str] = &[
    "protocol",
    "storage",
    "rdb",
    "cluster",
    "commands",
    "executor",
    "scripting",
    "src",
    "tests",
    "benches",
    "fuzz",
    "compat/rust",
    "scripts",
];
/// Directories that are not searched.
const SKIPPED_DIRECTORIES: &[&str] = &["target", "node_modules", ".venv"];

const LINES_MAX: usize = 600;
/// Files that may exceed the line limit, each with its reason.
const LONG_FILES: &[(&str, &str)] = &[];

/// Identifiers that must not appear anywhere in the code of a core, each with the message to report.
const FORBIDDEN_NAMES: &[(&str, &str)] = &[
    ("tokio", "a core must not use async tasks"),
    ("Instant", "a core must receive the time as an argument"),
    ("SystemTime", "a core must receive the time as an argument"),
    ("rand", "a core must receive randomness from its caller"),
    ("getrandom", "a core must receive randomness from its caller"),
    ("RandomState", "a core must receive randomness from its caller"),
    ("println", "a core must not print"),
    ("eprintln", "a core must not print"),
    ("print", "a core must not print"),
    ("eprint", "a core must not print"),
    ("dbg", "a core must not print"),
];
/// Modules of `std` that a core must not use.
const FORBIDDEN_MODULES: &[(&str, &str)] = &[
    ("net", "a core must not use sockets"),
    ("thread", "a core must not use threads"),
    ("fs", "a core must not access files"),
    ("env", "a core must receive its settings as arguments"),
    ("process", "a core must not access the process"),
];
/// For each crate, the dependencies that it must not have, given as prefixes of lines in its `Cargo.toml`.
/// Dev-dependencies are exempt.
const FORBIDDEN_DEPENDENCIES: &[(&str, &[&str])] = &[
    ("protocol", &["gyre-storage", "gyre-cluster", "tokio", "rand ="]),
    ("storage", &["gyre-protocol", "gyre-cluster", "tokio"]),
    ("rdb", &["gyre-", "tokio", "rand ="]),
    ("commands", &["gyre-cluster", "tokio", "rand ="]),
    ("cluster", &["gyre-protocol", "tokio", "rand ="]),
    ("executor", &["gyre-scripting", "tokio", "rand ="]),
    ("scripting", &["gyre-storage", "gyre-commands", "gyre-cluster", "tokio", "rand ="]),
    ("tests/simulation", &["tokio", "rand ="]),
];

#[test]
fn cores_are_pure() {
    let mut violations = Vec::new();
    for file in CORES.iter().flat_map(|core| rust_files(&checkout_root().join(core))) {
        let name = relative_path(&file);
        if SHELLS_IN_CORES.iter().any(|shell| name == *shell || name.starts_with(&format!("{shell}/")))
            || is_test_file(&file)
        {
            continue;
        }
        let code = without_tests(&without_comments_and_strings(&fs::read_to_string(&file).unwrap()));
        violations.extend(
            purity_violations(&code).into_iter().map(|(line, message)| format!("{name}:{line}: {message}")),
        );
    }
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

#[test]
fn no_crate_has_a_forbidden_dependency() {
    for (crate_dir, forbidden) in FORBIDDEN_DEPENDENCIES {
        let manifest = fs::read_to_string(checkout_root().join(crate_dir).join("Cargo.toml")).unwrap();
        let dependencies = manifest.split("[dev-dependencies]").next().unwrap();
        for name in *forbidden {
            let violation = dependencies.lines().position(|line| line.starts_with(name));
            assert!(
                violation.is_none(),
                "{crate_dir}/Cargo.toml:{}: depends on {name}",
                violation.unwrap_or(0) + 1
            );
        }
    }
}

#[test]
fn every_file_is_at_most_600_lines_long_and_has_a_module_doc_and_no_to_do_markers() {
    let mut violations = Vec::new();
    for file in SOURCES.iter().flat_map(|dir| rust_files(&checkout_root().join(dir))) {
        let name = relative_path(&file);
        let text = fs::read_to_string(&file).unwrap();
        let may_be_long = LONG_FILES.iter().any(|(long_file, _)| *long_file == name);
        violations.extend(
            file_violations(&text, may_be_long)
                .into_iter()
                .map(|(line, message)| format!("{name}:{line}: {message}")),
        );
    }
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

#[test]
fn the_listed_exceptions_to_the_rules_are_still_needed() {
    for (name, reason) in LONG_FILES {
        let lines = fs::read_to_string(checkout_root().join(name)).unwrap_or_default().lines().count();
        assert!(lines > LINES_MAX, "{name} has {lines} lines: remove it from LONG_FILES ({reason})");
    }
    for shell in SHELLS_IN_CORES {
        assert!(
            checkout_root().join(shell).exists(),
            "{shell} does not exist: remove it from SHELLS_IN_CORES"
        );
    }
}

/// The places where `code` breaks the rule that cores are pure, each as a line number and a message.
/// Comments, strings and tests must already be removed from `code`.
fn purity_violations(code: &str) -> Vec<(usize, String)> {
    let mut violations = Vec::new();
    for (line, text) in code.lines().enumerate() {
        let tokens = tokens(text);
        for (index, token) in tokens.iter().enumerate() {
            let is_path = tokens.get(index + 1).is_some_and(|next| next == "::");
            let is_in_std = index >= 2 && tokens[index - 1] == "::" && tokens[index - 2] == "std";
            let name = FORBIDDEN_NAMES.iter().find(|(name, _)| name == token);
            let module = FORBIDDEN_MODULES.iter().find(|(name, _)| name == token && (is_path || is_in_std));
            if let Some((name, reason)) = name.or(module) {
                violations.push((line + 1, format!("{name}: {reason}")));
            }
        }
    }
    violations
}

/// The violations of the rules that apply to every file, each as a line number and a message.
fn file_violations(text: &str, may_be_long: bool) -> Vec<(usize, String)> {
    let mut violations = Vec::new();
    if !text.starts_with("//!") {
        violations.push((1, "no module doc (//!) at the top".to_string()));
    }
    let lines = text.lines().count();
    if lines > LINES_MAX && !may_be_long {
        violations.push((lines, format!("{lines} lines, more than {LINES_MAX}: split the file")));
    }
    // Each marker is split in two, so that this file does not match its own rule.
    let work_markers =
        [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("unimplemented", "!("), concat!("todo", "!(")];
    for (line, text) in text.lines().enumerate() {
        if let Some(token) = work_markers.iter().find(|token| text.contains(**token)) {
            violations.push((line + 1, format!("{token}: finish the work, or file an issue")));
        }
    }
    violations
}

/// The identifiers and `::` separators in `line`, in order.
fn tokens(line: &str) -> Vec<String> {
    let mut tokens: Vec<String> = Vec::new();
    let mut remaining = line;
    while let Some(first) = remaining.chars().next() {
        let length = if first.is_alphanumeric() || first == '_' {
            remaining.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(remaining.len())
        } else if remaining.starts_with("::") {
            2
        } else {
            remaining = &remaining[first.len_utf8()..];
            continue;
        };
        tokens.push(remaining[..length].to_string());
        remaining = &remaining[length..];
    }
    tokens
}

/// `text` with all comments, string literals and character literals replaced by spaces. Line numbers are
/// preserved.
fn without_comments_and_strings(text: &str) -> String {
    let chars: Vec<char> = text.chars().collect();
    let mut out = String::with_capacity(text.len());
    let mut index = 0;
    while index < chars.len() {
        let end = match chars[index] {
            '/' if chars.get(index + 1) == Some(&'/') => line_end(&chars, index),
            '/' if chars.get(index + 1) == Some(&'*') => block_comment_end(&chars, index),
            '"' => string_end(&chars, index + 1),
            'r' if is_raw_string(&chars, index) => raw_string_end(&chars, index),
            '\'' => char_literal_end(&chars, index).unwrap_or(index),
            _ => index,
        };
        if end == index {
            out.push(chars[index]);
            index += 1;
        } else {
            out.extend(chars[index..end].iter().map(|c| if *c == '\n' { '\n' } else { ' ' }));
            index = end;
        }
    }
    out
}

fn line_end(chars: &[char], from: usize) -> usize {
    (from..chars.len()).find(|index| chars[*index] == '\n').unwrap_or(chars.len())
}

fn block_comment_end(chars: &[char], from: usize) -> usize {
    (from + 2..chars.len())
        .find(|index| chars[index - 1] == '*' && chars[*index] == '/')
        .map_or(chars.len(), |index| index + 1)
}

/// The end of the string literal whose contents start at `from`.
fn string_end(chars: &[char], from: usize) -> usize {
    let mut index = from;
    while index < chars.len() && chars[index] != '"' {
        index += if chars[index] == '\\' { 2 } else { 1 };
    }
    (index + 1).min(chars.len())
}

fn is_raw_string(chars: &[char], index: usize) -> bool {
    let continues_a_name = index > 0
        && (chars[index - 1].is_alphanumeric() && chars[index - 1] != 'b' || chars[index - 1] == '_');
    let after_hashes = chars[index + 1..].iter().find(|c| **c != '#');
    !continues_a_name && after_hashes == Some(&'"')
}

fn raw_string_end(chars: &[char], from: usize) -> usize {
    let hashes = chars[from + 1..].iter().take_while(|c| **c == '#').count();
    let is_end = |index: &usize| {
        chars[*index] == '"'
            && chars[index + 1..].iter().take(hashes).filter(|c| **c == '#').count() == hashes
    };
    (from + hashes + 2..chars.len()).find(is_end).map_or(chars.len(), |index| index + 1 + hashes)
}

/// The end of the character literal that starts at `index`, or `None` if the quote there starts a lifetime.
fn char_literal_end(chars: &[char], index: usize) -> Option<usize> {
    let closing_quote = if chars.get(index + 1) == Some(&'\\') {
        (index + 3..chars.len()).find(|index| chars[*index] == '\'')?
    } else {
        index + 2
    };
    (chars.get(closing_quote) == Some(&'\'')).then_some(closing_quote + 1)
}

/// `code` without the items under `#[cfg(test)]`. Line numbers are preserved.
fn without_tests(code: &str) -> String {
    const TEST_ATTRIBUTE: &str = "#[cfg(test)]";
    let mut out = String::with_capacity(code.len());
    let mut remaining = code;
    while let Some(start) = remaining.find(TEST_ATTRIBUTE) {
        let (before, item) = remaining.split_at(start);
        let end = item_end(item);
        out.push_str(before);
        out.extend(item[..end].chars().filter(|c| *c == '\n'));
        remaining = &item[end..];
    }
    out + remaining
}

/// The byte offset just after the first item in `code`. An item ends with a `;`, or with the brace that
/// matches its first opening brace.
fn item_end(code: &str) -> usize {
    let mut depth = 0;
    for (index, c) in code.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth <= 1 => return index + 1,
            '}' => depth -= 1,
            ';' if depth == 0 => return index + 1,
            _ => {}
        }
    }
    code.len()
}

/// Whether `file` is, or is inside, a module that its parent declares under `#[cfg(test)]`.
fn is_test_file(file: &Path) -> bool {
    let mut path = file.to_path_buf();
    while let (Some(dir), Some(name)) = (path.parent(), path.file_stem().and_then(|stem| stem.to_str())) {
        let parents = [dir.join("mod.rs"), dir.join("lib.rs"), dir.with_extension("rs")];
        let declaration = format!("mod {name};");
        let is_declared_for_tests =
            parents.iter().filter_map(|parent| fs::read_to_string(parent).ok()).any(|text| {
                let code = without_comments_and_strings(&text);
                code.contains(&declaration) && !without_tests(&code).contains(&declaration)
            });
        if is_declared_for_tests {
            return true;
        }
        if name == "src" {
            return false;
        }
        path = dir.to_path_buf();
    }
    false
}

/// The root of the checkout that the test runs in. The value of `CARGO_MANIFEST_DIR` at run time is preferred
/// to the one at compile time: if checkouts share a target directory, the test binary may have been built
/// from another checkout.
fn checkout_root() -> PathBuf {
    env::var_os("CARGO_MANIFEST_DIR").map_or_else(|| PathBuf::from(env!("CARGO_MANIFEST_DIR")), PathBuf::from)
}

fn relative_path(file: &Path) -> String {
    file.strip_prefix(checkout_root()).unwrap_or(file).display().to_string()
}

/// All `.rs` files under `dir`, sorted.
fn rust_files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    let is_skipped = |path: &Path| SKIPPED_DIRECTORIES.iter().any(|name| path.ends_with(name));
    paths
        .into_iter()
        .flat_map(|path| match path.is_dir() {
            true if is_skipped(&path) => Vec::new(),
            true => rust_files(&path),
            false => {
                Vec::from_iter((path.extension().is_some_and(|extension| extension == "rs")).then_some(path))
            }
        })
        .collect()
}

mod rule_tests {
    //! Tests that the check for each rule detects violations. If a check detected none, passing it would
    //! prove nothing.
    use super::*;

    fn impure_lines(code: &str) -> Vec<usize> {
        let code = without_tests(&without_comments_and_strings(code));
        purity_violations(&code).into_iter().map(|(line, _)| line).collect()
    }

    #[test]
    fn forbidden_names_are_reported_with_their_line() {
        assert_eq!(impure_lines("use std::time::{Duration, Instant};\n"), [1]);
        assert_eq!(impure_lines("fn f() {\n    let now = SystemTime::now();\n}\n"), [2]);
        assert_eq!(impure_lines("use std::thread;\n\nfn f() { thread::spawn(g); }"), [1, 3]);
        assert_eq!(
            impure_lines("let s = std::net::TcpStream::connect(a);\nlet n: u64 = rand::random();"),
            [1, 2]
        );
        assert_eq!(impure_lines("use tokio::task;\nprintln!(\"x\");\nlet x = std::env::var(y);"), [1, 2, 3]);
    }

    #[test]
    fn forbidden_names_are_ignored_inside_comments_strings_and_longer_identifiers() {
        assert!(
            impure_lines("// tokio\n/* Instant::now() */ let random_tokio = \"tokio \\\" rand::random\";")
                .is_empty()
        );
        assert!(
            impure_lines(
                "let a = r#\"std::thread \" \"#; let thread = 1; let c = '\"'; let net_share = b\"rand\";"
            )
            .is_empty()
        );
        assert!(impure_lines("fn f<'a>(x: &'a str) -> &'a str { x } // Instant\n").is_empty());
        assert_eq!(impure_lines("let quote = '\\''; let now = Instant::now();"), [1]);
    }

    #[test]
    fn tests_are_exempt_but_the_code_after_them_is_not() {
        let code =
            "#[cfg(test)]\nmod tests {\n    use std::thread;\n    fn f() { if x {} }\n}\nuse std::thread;\n";
        assert_eq!(impure_lines(code), [6]);
        assert_eq!(impure_lines("#[cfg(test)]\nmod tests;\nuse tokio::net;\n"), [3]);
    }

    #[test]
    fn test_modules_in_separate_files_are_recognized() {
        assert!(is_test_file(&checkout_root().join("cluster/src/ring/tests.rs")));
        assert!(!is_test_file(&checkout_root().join("cluster/src/ring.rs")));
    }

    #[test]
    fn missing_module_docs_overlong_files_and_to_do_markers_are_reported() {
        assert_eq!(
            file_violations("fn f() {}\n", false),
            [(1, "no module doc (//!) at the top".to_string())]
        );
        let long_text = format!("//! Doc.\n{}", "x\n".repeat(LINES_MAX));
        assert_eq!(file_violations(&long_text, false)[0].0, LINES_MAX + 1);
        assert!(file_violations(&long_text, true).is_empty());
        assert_eq!(file_violations(concat!("//! Doc.\n// TO", "DO later\n"), false)[0].0, 2);
    }
}
