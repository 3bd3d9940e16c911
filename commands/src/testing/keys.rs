//! An in-memory keyspace for tests. Every command commits immediately.

use std::collections::HashMap;

use gyre_storage::{Elements, Hlc, Patch, UnixMillis, Version};

use crate::{Combiner, CommandEnv, CommandError, CommandResult, KeyView, MultiKeyResult, table};

#[derive(Default)]
pub(crate) struct Keyspace {
    keys: HashMap<Vec<u8>, Elements>,
    /// Increases by one with each command. It determines the command's time, version and random seed.
    pub(crate) clock: u64,
}

impl Keyspace {
    /// A view that starts from the current contents of `key`, and has no changes yet.
    pub(crate) fn key_view(&self, key: &[u8]) -> KeyView {
        self.key_view_with(self.elements(key))
    }

    pub(crate) fn elements(&self, key: &[u8]) -> Elements {
        self.keys.get(key).cloned().unwrap_or_default()
    }

    /// A view that starts from `elements`, and has no changes yet.
    pub(crate) fn key_view_with(&self, elements: Elements) -> KeyView {
        let env =
            CommandEnv { now: UnixMillis(1_700_000_000_000 + self.clock), actor: 7, random_seed: self.clock };
        KeyView::new(elements, None, env)
    }

    /// Runs the command called `name`, and commits its changes. `args` are all of its arguments, including
    /// the key names.
    pub(crate) fn run(&mut self, name: &[u8], args: &[&[u8]]) -> CommandResult {
        self.clock += 1;
        match (
            table::lookup(name).and_then(table::CommandSpec::combiner),
            table::find_collection_command(name),
            args,
        ) {
            (Some(command), _, args) => self.run_multi_key(command, args),
            (None, Some(command), [key, args @ ..]) => {
                let mut key_view = self.key_view(key);
                let reply = (command.run)(&mut key_view, args);
                let patch = key_view.into_patch();
                assert!(reply.is_ok() || patch.is_empty(), "a rejected command must not change the key");
                self.commit(key, patch);
                reply
            }
            _ => Err(CommandError::text("ERR unknown command")),
        }
    }

    fn run_multi_key(&mut self, command: Combiner, args: &[&[u8]]) -> CommandResult {
        let keys = (command.key_positions)(args)?;
        let sources = args.get(keys.sources).unwrap_or_default();
        let sources: Vec<KeyView> = sources.iter().map(|key| self.key_view(key)).collect();
        let collection = match (command.run)(&sources, args)? {
            result @ MultiKeyResult::Reply(_) => return Ok(result.into_reply()),
            MultiKeyResult::Store(collection) => collection,
        };
        assert!(collection.elements.clone().is_sorted_by(|one, next| one.id < next.id));
        let destination =
            *keys.destination.and_then(|index| args.get(index)).expect("the command stores its result");
        let mut patch = Patch::default();
        collection
            .elements
            .clone()
            .for_each(|element| patch.put(element.id, element.name(), element.value()));
        self.keys.remove(destination);
        self.commit(destination, patch);
        Ok(gyre_protocol::Reply::count(collection.elements.len()))
    }

    fn commit(&mut self, key: &[u8], patch: Patch) {
        let (patch, version) = (patch.into_bytes(), Version { hlc: Hlc(self.clock), node: 1 });
        let elements = self.keys.entry(key.to_vec()).or_default();
        for element in Patch::decode(&patch, version).unwrap_or_default() {
            elements.put(element.id, version, element.content);
        }
    }
}
