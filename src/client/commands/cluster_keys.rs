//! `CLUSTER COUNTKEYSINSLOT` and `CLUSTER GETKEYSINSLOT`, which count and list the keys of one slot in the
//! connection's database, regardless of which nodes store those keys.

use gyre_commands::{CommandError, CommandResult};
use gyre_protocol::{OwnedArgs, Reply, parse_i64};
use gyre_storage::{SLOTS, Slot, SlotRange, SlotSet};

use super::scan::next_position;
use crate::client::state::CommandContext;

/// The number of keys to request per page.
const PAGE_KEYS: usize = 1_000;
/// Keys are stored and scanned in the order of their *prefix*, the first 32 bits of their ring position. A
/// prefix consists of the 14 bits of the slot, followed by this many bits that order the keys within the
/// slot.
const BITS_AFTER_SLOT: u32 = 18;

/// `CLUSTER COUNTKEYSINSLOT slot`.
pub async fn count_keys_in_slot(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    let number = parse_i64(args.get(2)).ok_or(CommandError::NOT_AN_INTEGER)?;
    let slot = to_slot(number).ok_or(CommandError::text("ERR Invalid slot"))?;
    cx.count_keys_in_db(&SlotSet::from_ranges(&[SlotRange { first: slot, last: slot }])).await
}

/// `CLUSTER GETKEYSINSLOT slot count`.
pub async fn get_keys_in_slot(cx: &CommandContext, args: &OwnedArgs) -> CommandResult {
    let number = parse_i64(args.get(2)).ok_or(CommandError::NOT_AN_INTEGER)?;
    let count = parse_i64(args.get(3)).ok_or(CommandError::NOT_AN_INTEGER)?;
    let (Some(slot), Ok(count)) = (to_slot(number), usize::try_from(count)) else {
        return Err(CommandError::text("ERR Invalid slot or number of keys"));
    };
    let (start, end) = prefix_range(slot);
    let (mut keys, mut next_start) = (Vec::new(), Some(start));
    while let Some(start) = next_start {
        let page = cx.scan(cx.db(), start, end, PAGE_KEYS).await?;
        let remaining_count = count - keys.len();
        next_start = next_position(&page, start, end).filter(|_| page.keys.len() < remaining_count);
        keys.extend(page.keys.into_iter().take(remaining_count).map(|key| Reply::Bulk(key.name)));
    }
    Ok(Reply::Array(keys))
}

fn to_slot(number: i64) -> Option<Slot> {
    Slot::try_from(number).ok().filter(|slot| *slot < SLOTS)
}

/// The half-open range of the prefixes that the keys of `slot` can have.
fn prefix_range(slot: Slot) -> (u64, u64) {
    (u64::from(slot) << BITS_AFTER_SLOT, (u64::from(slot) + 1) << BITS_AFTER_SLOT)
}

#[cfg(test)]
mod tests {
    use gyre_storage::KeyRef;

    use super::*;

    #[test]
    fn the_prefix_of_a_key_lies_only_in_the_range_of_its_own_slot() {
        for key in [&b"a"[..], b"{tag}b", b"", b"some key"] {
            let key_ref = KeyRef::new(0, key);
            let is_in_range_of = |slot: Slot| {
                (prefix_range(slot).0..prefix_range(slot).1).contains(&u64::from(key_ref.prefix()))
            };
            assert!((0..SLOTS).all(|slot| is_in_range_of(slot) == (slot == key_ref.slot())));
        }
        assert_eq!(prefix_range(SLOTS - 1).1, 1 << 32);
    }

    #[test]
    fn valid_slot_numbers_range_from_0_to_16383() {
        assert_eq!((to_slot(0), to_slot(16383)), (Some(0), Some(16383)));
        assert_eq!((to_slot(-1), to_slot(16384), to_slot(70_000)), (None, None, None));
    }
}
