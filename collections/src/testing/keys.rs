//! An in-memory keyspace for tests. Every command commits immediately.

use std::collections::HashMap;

use gyre_storage::{Elements, Hlc, Patch, Place, UnixMillis, Version};

use crate::{Answer, Draft, ManyKeys, Refusal, Surroundings, find, find_many};

#[derive(Default)]
pub(crate) struct Keys {
    keys: HashMap<Vec<u8>, Elements>,
    pub(crate) clock: u64,
}

impl Keys {
    /// The view of `key` that a command would get.
    pub(crate) fn draft(&self, key: &[u8]) -> Draft {
        self.draft_with(self.elements(key))
    }

    pub(crate) fn elements(&self, key: &[u8]) -> Elements {
        self.keys.get(key).cloned().unwrap_or_default()
    }

    pub(crate) fn draft_with(&self, elements: Elements) -> Draft {
        let around =
            Surroundings { now: UnixMillis(1_700_000_000_000 + self.clock), actor: 7, random: self.clock };
        Draft::new(elements, None, around)
    }

    /// Runs the command called `name`.
    pub(crate) fn run(&mut self, name: &[u8], words: &[&[u8]]) -> Result<Answer, Refusal> {
        self.clock += 1;
        match (find_many(name), find(name), words) {
            (Some(command), _, words) => self.combine(command, words),
            (None, Some(command), [key, words @ ..]) => {
                let mut draft = self.draft(key);
                let answer = (command.run)(&mut draft, words);
                let patch = draft.into_patch();
                assert!(answer.is_ok() || patch.is_empty(), "a rejected command must not change the key");
                self.accept(key, patch);
                answer
            }
            _ => Err(Refusal::text("ERR unknown command")),
        }
    }

    fn combine(&mut self, command: ManyKeys, words: &[&[u8]]) -> Result<Answer, Refusal> {
        let keys = (command.keys)(words)?;
        let sources = words.get(keys.sources).unwrap_or_default();
        let sources: Vec<Draft> = sources.iter().map(|key| self.draft(key)).collect();
        let combined = (command.run)(&sources, words)?;
        let destination = keys.destination.and_then(|at| words.get(at));
        if let (Some(stored), Some(destination)) = (combined.store, destination) {
            let mut patch = Patch::default();
            for (name, value) in &stored.elements {
                patch.put(Place::named(stored.kind, name), name, value);
            }
            self.keys.remove(*destination);
            self.accept(destination, patch);
        }
        Ok(combined.answer)
    }

    fn accept(&mut self, key: &[u8], patch: Patch) {
        let (patch, version) = (patch.into_bytes(), Version { hlc: Hlc(self.clock), node: 1 });
        let elements = self.keys.entry(key.to_vec()).or_default();
        for element in Patch::read(&patch, version).unwrap_or_default() {
            elements.put(element.place, version, element.content);
        }
    }
}
