//! Increments of hash fields and scores that add up across datacenters.

use gyre_storage::{Element, ElementId, ElementKind, Hlc, Increment};

use super::{KeyView, UNCOMMITTED, datacenter_of};

impl KeyView {
    /// Runs `write`, which stores the result of adding `integer` or `float` to the element `name`.
    pub(crate) fn increment(
        &mut self,
        kind: ElementKind,
        name: &[u8],
        (integer, float): (i64, f64),
        write: impl FnOnce(&mut KeyView),
    ) {
        let Some(datacenter) = datacenter_of(self.actor()).filter(|_| float.is_finite()) else {
            return write(self);
        };
        let (id, sequence) = (ElementId::from_name(kind, name), Hlc::from_millis(self.now().0).0);
        let old = self.elements.get(id).filter(|old| !old.is_expired(self.now())).cloned();
        let base = match &old {
            None => 0,
            Some(old) if old.version == UNCOMMITTED => self.env.random_seed | 1,
            Some(old) => old.version.hlc.0 ^ old.version.node,
        };
        write(self);
        let new = self.elements.get(id).expect("the sum has been stored").clone();
        for element in self.elements.original().record_increment(
            old.as_ref(),
            base,
            new,
            Increment { datacenter, sequence, integer, float },
        ) {
            let (id, existed) = (element.id, self.elements.get(element.id).is_some());
            self.elements.put(id, Some(element), existed);
        }
    }

    /// Removes the totals of the counters that have been overwritten or removed.
    pub(super) fn remove_obsolete_totals(&mut self) {
        if self.len(ElementKind::Increments) > 0 {
            let ended = self.elements.changed().filter(|(id, new)| {
                id.kind != ElementKind::Increments && !new.is_some_and(Element::is_counter)
            });
            self.remove_all(Vec::from_iter(ended.flat_map(|(id, _)| self.elements().increment_ids(id))));
        }
    }
}

#[cfg(test)]
mod tests {
    use gyre_protocol::Reply;
    use gyre_storage::{KeyRef, Record, UnixMillis, Version};
    use proptest::prelude::*;

    use super::*;
    use crate::key_view::with_datacenter;
    use crate::operation::Rmw;
    use crate::rmw::{apply, put_command};

    fn run(record: &mut Record, datacenter: usize, time: u64, line: &str) -> Reply {
        let (commands, args) = (&mut Vec::new(), Vec::from_iter(line.split(' ').map(str::as_bytes)));
        put_command(commands, args[0], args[1..].iter().copied());
        let actor = with_datacenter(0, u16::try_from(datacenter + 1).unwrap());
        let effect = apply(&Rmw::Collection { commands }, record, UnixMillis(time), actor).unwrap();
        effect.row.inspect(|row| {
            record.add(&row.to_row(KeyRef::new(0, b"key"), Version { hlc: Hlc(time), node: 1 }));
        });
        effect.reply.into()
    }

    proptest! {
        #[test]
        fn increments_add_up_and_converge_however_the_datacenters_merge(
            steps in prop::collection::vec((0..3_usize, 0..9_usize), 1..60), is_hash: bool, has_resets: bool,
        ) {
            let lines = if is_hash { ["hincrby f 3", "hset f 5", "hdel f", "hget f"] } else { ["zincrby 3 f", "zadd 5 f", "zrem f", "zscore f"] };
            let (mut records, mut sum) = ([const { Record::ABSENT }; 3], 0);
            for (time, (own, action)) in (1..).zip(steps.into_iter().chain([(0, 8)])) {
                match action {
                    0..3 => records[own] = records[own].merge(&Record::decode(records[action].encoded()).unwrap()),
                    3 | 4 if has_resets => drop(run(&mut records[own], own, time, lines[action - 2])),
                    5 if has_resets => records[own] = Record::from_register(Version { hlc: Hlc(time), node: 1 }, None, None),
                    _ => {
                        run(&mut records[own], own, time, lines[0]);
                        sum += 3;
                    }
                }
            }
            let merge = |own: usize| records.iter().fold(records[own].clone(), |merged, other| merged.merge(other));
            let values = [0, 1, 2].map(|own| run(&mut merge(own), own, 99, lines[3]));
            prop_assert!(values.iter().all(|value| *value == values[0]), "{values:?}");
            let expected = if is_hash { Reply::bulk(sum.to_string()) } else { Reply::Double(sum.into()) };
            prop_assert!(has_resets || values[0] == expected, "{values:?} instead of {sum}");
        }
    }
}
