//! Finds the dependencies between sibling modules for the checks in `cycles.rs`, by resolving the paths in a
//! crate's source text.
//!
//! A glob import counts as a reference to its module. The names that it imports are not followed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use crate::{
    checkout_root, is_test_file, relative_path, rust_files, without_comments_and_strings, without_tests,
};

/// The longest chain of re-exports that is followed.
const REEXPORTS_MAX: usize = 8;

/// The segments of a Rust path: `a::b` is `["a", "b"]`.
type ItemPath = Vec<String>;
/// A token and its line number.
type Token<'a> = (&'a str, usize);

/// A dependency of the module `dependent` on its sibling `module`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Dependency {
    pub(crate) dependent: String,
    pub(crate) module: String,
    /// The `file:line` of the first reference.
    pub(crate) location: String,
}

/// A path as it is written in the module `scope`.
struct Reference {
    scope: ItemPath,
    path: ItemPath,
    location: String,
}

/// The modules of one crate, and the paths that they mention outside tests.
#[derive(Default)]
pub(crate) struct Crate {
    source: String,
    modules: BTreeSet<ItemPath>,
    /// Maps the absolute path of each imported name to the path in its `use` declaration.
    imports: BTreeMap<ItemPath, ItemPath>,
    references: Vec<Reference>,
}

impl Crate {
    /// Reads the crate whose source directory is `source`.
    pub(crate) fn read(source: &str) -> Crate {
        let mut parsed = Crate { source: source.into(), ..Crate::default() };
        for file in rust_files(&checkout_root().join(source)).iter().filter(|file| !is_test_file(file)) {
            parsed.add_file(&relative_path(file), &fs::read_to_string(file).unwrap());
        }
        parsed
    }

    /// The dependencies between the modules of each directory, once for each pair of modules.
    pub(crate) fn dependencies(&self) -> BTreeMap<String, Vec<Dependency>> {
        let mut directories: BTreeMap<String, Vec<Dependency>> = BTreeMap::new();
        for Reference { scope, path, location } in &self.references {
            let Some(target) = self.defining_module(scope, path, REEXPORTS_MAX) else { continue };
            // The two paths diverge at a pair of siblings, unless one module contains the other.
            let Some(depth) = scope.iter().zip(&target).position(|(own, other)| own != other) else {
                continue;
            };
            let directory =
                scope[..depth].iter().fold(self.source.clone(), |parent, name| parent + "/" + name);
            let (dependent, module) = (scope[depth].clone(), target[depth].clone());
            let known = directories.entry(directory).or_default();
            if !known.iter().any(|known| known.dependent == dependent && known.module == module) {
                known.push(Dependency { dependent, module, location: location.clone() });
            }
        }
        directories
    }

    /// The module that `path` names in `scope`, or that defines the named item. Returns `None` if the path
    /// starts with another crate or a local item.
    fn defining_module(&self, scope: &[String], path: &[String], reexports_left: usize) -> Option<ItemPath> {
        let mut module = scope.to_vec();
        for (index, name) in path.iter().enumerate() {
            let child = [&module, &path[index..=index]].concat();
            match (name.as_str(), self.imports.get(&child)) {
                ("crate", _) => module.clear(),
                ("super", _) => drop(module.pop()),
                ("self", _) => {}
                _ if self.modules.contains(&child) => module = child,
                (_, Some(import)) => {
                    let path = [import, &path[index + 1..]].concat();
                    // A re-export from another crate belongs to the module that re-exports it.
                    return self
                        .defining_module(&module, &path, reexports_left.checked_sub(1)?)
                        .or(Some(module));
                }
                _ => return (index > 0).then_some(module),
            }
        }
        Some(module)
    }

    /// Records the modules, imports and paths in `text`, the source code of `file`.
    fn add_file(&mut self, file: &str, text: &str) {
        let names = file[self.source.len() + 1..].trim_end_matches(".rs").split('/');
        let mut scope: ItemPath =
            names.filter(|name| !["mod", "lib"].contains(name)).map(String::from).collect();
        self.modules.insert(scope.clone());
        let code = without_tests(&without_comments_and_strings(text));
        let tokens = tokenize(&code);
        // For each open brace, whether it starts an inline module.
        let mut braces = Vec::new();
        let mut rest = &tokens[..];
        while let [(token, line), tail @ ..] = rest {
            let mut paths = Vec::new();
            match (*token, tail) {
                ("use", _) => rest = parse_paths(tail, Vec::new(), &mut paths),
                (name, [("::", _), ..]) if name.starts_with(is_name_char) => {
                    rest = parse_paths(rest, Vec::new(), &mut paths);
                }
                ("mod", [(name, _), ("{", _), body @ ..]) => {
                    scope.push(name.to_string());
                    self.modules.insert(scope.clone());
                    braces.push(true);
                    rest = body;
                }
                _ => {
                    if *token == "{" {
                        braces.push(false);
                    } else if *token == "}" && braces.pop() == Some(true) {
                        scope.pop();
                    }
                    rest = tail;
                }
            }
            for (path, name) in paths {
                if *token == "use" {
                    self.imports.insert([&scope[..], &[name]].concat(), path.clone());
                }
                self.references.push(Reference {
                    scope: scope.clone(),
                    path,
                    location: format!("{file}:{line}"),
                });
            }
        }
    }
}

/// Parses the path or `{...}` group at the start of `tokens`, and returns the remaining tokens. `path` is the
/// prefix parsed so far. Adds each complete path to `paths`, with the name under which `use` imports it.
fn parse_paths<'a>(
    mut tokens: &'a [Token<'a>],
    mut path: ItemPath,
    paths: &mut Vec<(ItemPath, String)>,
) -> &'a [Token<'a>] {
    match tokens {
        [("{", _), ..] => {
            while let [("{" | ",", _), rest @ ..] = tokens {
                tokens = parse_paths(rest, path.clone(), paths);
            }
            &tokens[1..]
        }
        [] | [("}", _), ..] => tokens,
        [(name, _), rest @ ..] => {
            if *name != "self" || path.is_empty() {
                path.push(name.to_string());
            }
            let (name, rest) = match rest {
                [("::", _), rest @ ..] => return parse_paths(rest, path, paths),
                [("as", _), (alias, _), rest @ ..] => (alias.to_string(), rest),
                _ => (path.last().unwrap().clone(), rest),
            };
            paths.push((path, name));
            rest
        }
    }
}

fn is_name_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Splits `code` into names, `::` separators and single punctuation characters.
fn tokenize(code: &str) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    for (mut rest, line) in code.lines().map(str::trim).zip(1..) {
        while let Some(first) = rest.chars().next() {
            let name_length = rest.find(|c| !is_name_char(c)).unwrap_or(rest.len());
            let length = if rest.starts_with("::") { 2 } else { name_length.max(first.len_utf8()) };
            tokens.push((&rest[..length], line));
            rest = rest[length..].trim_start();
        }
    }
    tokens
}

#[test]
fn every_form_of_path_is_attributed_to_the_defining_module() {
    for (code, expected) in [
        ("use crate::a::y::Y;", "src/a: x -> y"),
        ("use crate::{\na::{y::{self, Y},},\nb as c};", "src: a -> b, src/a: x -> y"),
        ("fn f() { super::super::b::g::<u8>() }", "src: a -> b"),
        ("use super::y::*;", "src/a: x -> y"),
        ("use super::Renamed;", "src/a: x -> y"),
        ("use crate::Renamed;", "src/a: x -> y"),
        ("use crate::a::{self}; fn f(_: a::Renamed) {}", "src/a: x -> y"),
        ("mod inner { use super::super::y::Y; } use super::super::b;", "src: a -> b, src/a: x -> y"),
        ("use super::Parent; use std::b; // crate::b", ""),
        ("#[cfg(test)]\nmod tests { use crate::b; }", ""),
    ] {
        let mut parsed = Crate { source: "src".into(), ..Crate::default() };
        parsed.add_file("src/lib.rs", "pub use a::Renamed;");
        parsed.add_file("src/a/mod.rs", "pub use self::y::Y as Renamed; struct Parent(x::X);");
        parsed.add_file("src/a/x.rs", code);
        parsed.add_file("src/a/y.rs", "");
        parsed.add_file("src/b.rs", "");
        let mut found = Vec::new();
        for (directory, dependencies) in parsed.dependencies() {
            found.extend(
                dependencies.iter().map(|edge| format!("{directory}: {} -> {}", edge.dependent, edge.module)),
            );
        }
        assert_eq!(found.join(", "), expected, "{code}");
    }
}
