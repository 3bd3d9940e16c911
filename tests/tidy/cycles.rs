//! Sibling modules must not import each other in a cycle, in any directory of any crate.
//!
//! A module includes its descendants: if `a::x` imports from `b::y`, then `a` depends on `b`. A re-exported
//! name belongs to the module that defines it. References between a parent and its own descendants are not
//! checked in either direction, because together they implement one module. Tests are exempt. The check reads
//! paths, so it does not see which module implements a method that is called.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use crate::checkout_root;
use crate::imports::{Crate, Dependency};

/// The directories that still have cycles, each with the modules involved. This list may only shrink.
const CYCLIC_DIRECTORIES: &[(&str, &str)] = &[
    ("cluster/src/control", "api bootstrap"),
    (
        "cluster/src/coordinator",
        "cas_replica context count flush forward hint_holders inspect ledger operation peers primary \
         priority read replay replicas restore rmw rpc scan transaction write",
    ),
    ("cluster/src/coordinator/transaction", "log participant recovery table"),
    ("cluster/src/gossip", "api entry hint_targets message node_state peer"),
    (
        "scripting/src",
        "bit fiber host interpreter json memory meter msgpack native pattern random redis run shebang \
         structs to_lua",
    ),
    (
        "storage/src",
        "batch cache elements engine hints hyperloglog key_counts purge read record row scan slots stats \
         tree visibility",
    ),
    ("storage/src/elements", "stream_trim watermarks"),
    ("storage/src/record", "builder siblings"),
    (
        "tests/simulation/src",
        "checkers client client_cache commit control environment event fault flush freeze history \
         keyspace membership network node operations plan planted_bug rejections report runner shell split \
         time_check trace transactions workload world",
    ),
    ("tests/simulation/src/checkers", "key linearizability"),
];
/// The crates that must not have an entry in [`CYCLIC_DIRECTORIES`].
const ACYCLIC_CRATES: &[&str] = &["src", "commands/src", "executor/src"];

/// The modules of `src/` in dependency order. Each inner slice is a *layer*, and no module may depend on a
/// module in a later layer.
const ORDER: &[&[&str]] = &[
    &["config"],
    &["error", "files", "identity", "logging", "net", "process", "tls"],
    &["peer"],
    &["worker"],
    &["control"],
    &["client"],
    &["operator"],
    &["accept", "server"],
];

#[test]
fn server_modules_follow_the_dependency_order() {
    let layer = |module: &str| ORDER.iter().position(|layer| layer.contains(&module));
    let mut violations = Vec::new();
    for Dependency { dependent, module, location, .. } in
        Crate::read("src").dependencies().remove("src").unwrap()
    {
        match (layer(&dependent), layer(&module)) {
            (Some(own_layer), Some(dependency_layer)) if dependency_layer <= own_layer => {}
            (Some(_), Some(_)) => violations.push(format!(
                "{location}: {dependent} depends on {module}, which is later in ORDER: move the shared code to an earlier module, or pass it as a value"
            )),
            _ => violations.push(format!("{location}: {dependent} or {module} is missing from ORDER")),
        }
    }
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

#[test]
fn client_modules_follow_the_order_of_their_declarations() {
    // Each group of `mod` declarations between blank lines is one layer.
    let text = fs::read_to_string(checkout_root().join("src/client/mod.rs")).unwrap();
    let layer = |module: &str| text.split("\n\n").position(|layer| layer.contains(&format!("mod {module};")));
    for Dependency { dependent, module, location } in &Crate::read("src").dependencies()["src/client"] {
        assert!(
            layer(module) <= layer(dependent),
            "{location}: {module} is in a later layer than {dependent}"
        );
    }
}

#[test]
fn only_the_listed_modules_are_on_cycles() {
    let mut violations = Vec::new();
    for (directory, dependencies) in workspace_cycles() {
        let exception = CYCLIC_DIRECTORIES.iter().find(|(listed, _)| *listed == directory);
        let is_listed = |name: &str| {
            exception.is_some_and(|(_, modules)| modules.split(' ').any(|listed| listed == name))
        };
        for Dependency { dependent, module, location } in dependencies {
            if !is_listed(&dependent) || !is_listed(&module) {
                violations.push(format!("{location}: cycle in {directory}: {dependent} depends on {module}"));
            }
        }
    }
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

#[test]
fn every_listed_module_is_still_on_a_cycle() {
    let cycles = workspace_cycles();
    for (directory, modules) in CYCLIC_DIRECTORIES {
        assert!(
            !ACYCLIC_CRATES.iter().any(|source| directory.starts_with(source)),
            "{directory} may have no exception"
        );
        for module in modules.split(' ') {
            assert!(
                cycles.get(*directory).into_iter().flatten().any(|dependency| dependency.module == module),
                "{directory}: {module} is on no cycle: remove it from CYCLIC_DIRECTORIES"
            );
        }
    }
}

#[test]
fn dependencies_that_only_enter_or_leave_a_cycle_are_not_reported() {
    let dependencies = [("a", "b"), ("b", "c"), ("c", "a"), ("c", "d"), ("e", "a"), ("e", "d")].map(
        |(dependent, module)| Dependency {
            dependent: dependent.into(),
            module: module.into(),
            location: String::new(),
        },
    );
    assert_eq!(on_cycles(&dependencies), dependencies[..3]);
    assert!(on_cycles(&dependencies[1..]).is_empty());
}

/// The dependencies that are on a cycle, for each source directory of the workspace.
fn workspace_cycles() -> BTreeMap<String, Vec<Dependency>> {
    let manifest: toml_edit::DocumentMut =
        fs::read_to_string(checkout_root().join("Cargo.toml")).unwrap().parse().unwrap();
    let members = manifest["workspace"]["members"].as_array().unwrap();
    members
        .iter()
        .map(|member| format!("{}/src", member.as_str().unwrap()))
        .chain(["src".to_string()])
        .flat_map(|source| Crate::read(&source).dependencies())
        .map(|(directory, dependencies)| (directory, on_cycles(&dependencies)))
        .collect()
}

/// The `dependencies` that are part of a cycle.
fn on_cycles(dependencies: &[Dependency]) -> Vec<Dependency> {
    let leads_back = |start: &&Dependency| {
        let (mut reached, mut pending) = (BTreeSet::new(), vec![&start.module]);
        while let Some(module) = pending.pop() {
            if reached.insert(module) {
                pending.extend(
                    dependencies.iter().filter(|next| next.dependent == *module).map(|next| &next.module),
                );
            }
        }
        reached.contains(&start.dependent)
    };
    dependencies.iter().filter(leads_back).cloned().collect()
}
