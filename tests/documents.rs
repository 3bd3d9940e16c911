//! Checks that everything the documentation references exists: linked pages, headings and files, source
//! paths, tests, and metrics.
#![allow(clippy::unwrap_used, reason = "a file that cannot be read should fail the test")]

use std::fs;
use std::path::{Path, PathBuf};

/// Directories that are not searched, in addition to hidden ones.
const SKIPPED_DIRECTORIES: &[&str] = &["target", "node_modules"];
/// The top-level directories that contain source code. Text in backticks that starts with one of them is
/// treated as a source path.
const SOURCE_DIRECTORIES: &[&str] = &[
    "protocol",
    "storage",
    "cluster",
    "src",
    "tests",
    "benches",
    "compat",
    "scripts",
    "commands",
    "executor",
    "rdb",
    "scripting",
    "fuzz",
    "packaging",
];
/// Crate names. They start with `gyre_`, as metric names do, and must not be mistaken for metrics.
const CRATES: &[&str] = &["gyre_cluster", "gyre_protocol", "gyre_simulation", "gyre_storage"];

#[test]
fn links_are_not_broken() {
    let mut broken = Vec::new();
    for page in files_with_extension(&root(), "md") {
        let text = fs::read_to_string(&page).unwrap();
        for link in links(&text) {
            if !link_target_exists(&page, link) {
                broken.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(broken.is_empty(), "\n{}", broken.join("\n"));
}

/// The *book* is the website that mdBook builds from `docs/`. Every page must be listed in its table of
/// contents, and no relative link may leave `docs/`: such a link works in a repository browser, but is broken
/// in the book.
#[test]
fn the_book_is_complete_and_self_contained() {
    let book = root().join("docs").canonicalize().unwrap();
    let summary = fs::read_to_string(book.join("SUMMARY.md")).unwrap();
    let chapters: Vec<PathBuf> = links(&summary).map(|link| book.join(link)).collect();
    for page in files_with_extension(&book, "md") {
        let is_listed = page.ends_with("SUMMARY.md") || chapters.contains(&page);
        assert!(is_listed, "{} is missing from docs/SUMMARY.md", page.display());
        let text = fs::read_to_string(&page).unwrap();
        for link in links(&text).filter(|link| !link.contains("://")) {
            let file = link.split_once('#').map_or(link, |(file, _)| file);
            let target = page.parent().unwrap().join(file).canonicalize();
            let is_inside = target.is_ok_and(|target| target.starts_with(&book));
            assert!(is_inside, "{}: {link} is not a file in docs/", page.display());
        }
    }
}

#[test]
fn referenced_source_paths_exist() {
    let mut missing = Vec::new();
    for page in files_with_extension(&root(), "md") {
        let text = fs::read_to_string(&page).unwrap();
        let is_missing = |source_path: &&str| {
            let path = root().join(source_path);
            !path.exists() && !path.with_extension("rs").exists()
        };
        missing.extend(
            source_paths(&text)
                .filter(is_missing)
                .map(|source_path| format!("{}: {source_path}", page.display())),
        );
    }
    assert!(missing.is_empty(), "\n{}", missing.join("\n"));
}

#[test]
fn referenced_tests_exist() {
    let mut missing = Vec::new();
    for page in files_with_extension(&root(), "md") {
        let text = fs::read_to_string(&page).unwrap();
        for (name, path) in test_references(&text) {
            if !fs::read_to_string(root().join(path)).unwrap().contains(&format!("fn {name}(")) {
                missing.push(format!("{}: {name} in {path}", page.display()));
            }
        }
    }
    assert!(missing.is_empty(), "\n{}", missing.join("\n"));
}

#[test]
fn referenced_metrics_are_exported() {
    let sources: String = files_with_extension(&root().join("src"), "rs")
        .iter()
        .map(|file| fs::read_to_string(file).unwrap())
        .collect();
    let mut unknown = Vec::new();
    for page in files_with_extension(&root(), "md") {
        let text = fs::read_to_string(&page).unwrap();
        let is_unknown = |name: &&str| !CRATES.contains(name) && !sources.contains(&format!("\"{name}\""));
        unknown
            .extend(metric_names(&text).filter(is_unknown).map(|name| format!("{}: {name}", page.display())));
    }
    assert!(unknown.is_empty(), "\n{}", unknown.join("\n"));
}

/// Whether `link` on `page` points to an existing file and, if the link has a `#fragment`, to an existing
/// heading. External links are not checked.
fn link_target_exists(page: &Path, link: &str) -> bool {
    if link.contains("://") {
        return true;
    }
    let (file, heading) = link.split_once('#').unwrap_or((link, ""));
    let file = if file.is_empty() { page.to_path_buf() } else { page.parent().unwrap().join(file) };
    let has_heading = || heading_anchors(&fs::read_to_string(&file).unwrap()).any(|name| name == heading);
    file.exists() && (heading.is_empty() || has_heading())
}

/// The targets of all Markdown links in `text`.
fn links(text: &str) -> impl Iterator<Item = &str> {
    text.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(link, _)| link)
}

/// The anchors of the headings in `text`. An anchor is the heading in lowercase, without punctuation, and
/// with dashes for spaces.
fn heading_anchors(text: &str) -> impl Iterator<Item = String> {
    let is_anchor_char = |c: &char| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_');
    text.lines().filter(|line| line.starts_with('#')).map(move |line| {
        let title = line.trim_start_matches('#').trim().to_lowercase();
        title.chars().filter(is_anchor_char).map(|c| if c == ' ' { '-' } else { c }).collect()
    })
}

/// The source paths that appear in backticks. A module path may omit `.rs`.
fn source_paths(text: &str) -> impl Iterator<Item = &str> {
    let is_path_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '/' | '.' | '_' | '-');
    let is_source_path = move |code: &&str| {
        let is_source = SOURCE_DIRECTORIES
            .iter()
            .any(|dir| code.strip_prefix(dir).is_some_and(|rest| rest.starts_with('/')));
        is_source && code.chars().all(is_path_char)
    };
    text.split('`').skip(1).step_by(2).filter(is_source_path)
}

/// The name and the path of each Rust test in the table of guarantees, if the page has one.
fn test_references(text: &str) -> Vec<(&str, &str)> {
    let table = text.split_once("| Guarantee | Test |").map_or("", |(_, table)| table);
    let is_rust = |path| Path::new(path).extension().is_some_and(|extension| extension == "rs");
    let parts = Vec::from_iter(table.split('`'));
    let references = parts.array_windows().filter(|[_, between, path]| *between == " in " && is_rust(*path));
    references.map(|&[name, _, path]| (name, path)).collect()
}

/// The metric names in `text`.
fn metric_names(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').filter(|word| word.starts_with("gyre_"))
}

/// All files in `dir` and its subdirectories whose names end in `extension`.
fn files_with_extension(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if path.is_dir() && !name.starts_with('.') && !SKIPPED_DIRECTORIES.contains(&name.as_str()) {
            found.extend(files_with_extension(&path, extension));
        } else if path.extension().is_some_and(|actual| actual == extension) {
            found.push(path);
        }
    }
    found
}

/// The root of the checkout in which the test runs. The path is looked up at run time if possible, because
/// the test may have been compiled in a different checkout.
fn root() -> PathBuf {
    std::env::var_os("CARGO_MANIFEST_DIR").map_or_else(|| env!("CARGO_MANIFEST_DIR").into(), PathBuf::from)
}

#[test]
fn missing_references_are_detected() {
    let page = root().join("README.md");
    assert!(
        link_target_exists(&page, "docs/README.md")
            && link_target_exists(&page, "#gyre")
            && link_target_exists(&page, "https://redis.io")
    );
    assert!(
        !link_target_exists(&page, "docs/none.md")
            && !link_target_exists(&page, "#none")
            && !link_target_exists(&page, "docs/README.md#none")
    );
    let text = "# A `b`: c, d\n[x](y.md#z) and [u](v), `gyre_peer_up`.";
    assert_eq!(links(text).collect::<Vec<_>>(), ["y.md#z", "v"]);
    assert_eq!(heading_anchors(text).collect::<Vec<_>>(), ["a-b-c-d"]);
    assert_eq!(metric_names(text).collect::<Vec<_>>(), ["gyre_peer_up"]);
    let text = "`src/a.rs`\n```\nsrc/b\n```\n`src/c d`, `srcs/e`, `cluster/f/`";
    assert_eq!(source_paths(text).collect::<Vec<_>>(), ["src/a.rs", "cluster/f/"]);
    let text = "`a` in `b.rs`\n| Guarantee | Test |\n| `c` in `MULTI` | `d` in `e.rs` |";
    assert_eq!(test_references(text), [("d", "e.rs")]);
}
