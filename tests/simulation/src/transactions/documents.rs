//! Checks the JSON document and the Bloom filter that mirror the ledger of account 0.

use gyre_protocol::Reply;

use super::program::Observations;
use crate::checkers::{Verdict, ensure};
use crate::world::World;

impl World {
    /// Like the ledger, which is a set, the filter keeps the additions of both sides of a partition. The document
    /// does so only if transactions are serializable.
    pub(super) fn check_documents(&self, observed: &Observations) -> Verdict {
        let mut ledger = observed.accounts[0].1.clone();
        if !ledger.is_empty() {
            let found = self.converged_reply(
                &ledger.iter().fold("BF.MEXISTS filter".into(), |line: String, id| format!("{line} {id}")),
            )?;
            ensure!(
                found == Reply::Array(vec![Reply::Boolean(true); ledger.len()]),
                "the filter lacks some of {ledger:?}: {found:?}"
            );
        }
        let text = if let Reply::Bulk(text) = self.converged_reply("JSON.GET document")? {
            text
        } else {
            Vec::new()
        };
        let mut listed = Vec::from_iter(
            String::from_utf8_lossy(&text).split(['[', ',', ']']).filter_map(|id| id.parse::<u64>().ok()),
        );
        [&mut ledger, &mut listed].into_iter().for_each(|ids| ids.sort_unstable());
        let is_valid = if self.is_serializable() {
            listed == ledger
        } else {
            listed.iter().all(|id| ledger.contains(id))
        };
        ensure!(is_valid, "the document has {listed:?}, but the ledger has {ledger:?}");
        Ok(())
    }
}
