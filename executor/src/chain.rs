//! Combines a connection's pipelined commands on one key into one read-modify-write.
//!
//! The commands must take effect in order. If they ran separately, each would have to wait for the reply to
//! the previous one. As one *chain*, they cost one round trip, and stay in order even if the primary changes.

use gyre_cluster::coordinator::{Coordinator, Shell, Tag};
use gyre_cluster::key::KeyBuf;
use gyre_cluster::message::Levels;
use gyre_cluster::time::Now;
use gyre_commands::rmw::{Rmw, decode_requests, limits, put_command};
use gyre_protocol::{Args, OwnedArgs};
use gyre_storage::KeyRef;

/// A chain accepts no further command once its encoded commands have reached this size.
const CHAIN_BYTES_MAX: usize = 16 << 10;
/// The initial capacity of a chain's buffer, in addition to the payload of its first command.
const SPARE_BYTES: usize = 64;

/// One command of an [`RmwChain`].
#[derive(Clone, Copy, Debug)]
pub enum RmwStep<'a> {
    Rmw(Rmw<'a>),
    /// A command on a collection, as its full argument list, including the command's name and the key.
    Collection(Args<'a>),
}

/// One read-modify-write or any number of commands on a collection, optionally followed by a command that
/// [may end a chain](Rmw::may_end_chain), such as `EXPIRE`. These are the sequences that always yield one
/// row, so that one compare-and-set can commit them.
#[derive(Debug)]
pub struct RmwChain {
    key: KeyBuf,
    key_hash: u64,
    levels: Levels,
    is_collection: bool,
    /// Whether a further command may follow.
    is_open: bool,
    /// One or two encoded [`Rmw`]s.
    encoded: Vec<u8>,
    /// The offset of the second RMW in `encoded`.
    second_offset: Option<usize>,
}

impl RmwChain {
    /// A chain that starts with `step`.
    pub fn new(key: KeyRef<'_>, levels: Levels, step: RmwStep<'_>) -> RmwChain {
        let (rmw, payload_bytes) = match step {
            RmwStep::Rmw(rmw) => (rmw, rmw.payload_len()),
            RmwStep::Collection(args) => (Rmw::Collection { commands: &[] }, args.bytes() + args.len()),
        };
        let mut encoded = Vec::with_capacity(payload_bytes + SPARE_BYTES);
        rmw.encode(&mut encoded);
        if let RmwStep::Collection(args) = step {
            put_command(&mut encoded, args.arg(0), args.from(2).iter());
        }
        let is_collection = matches!(step, RmwStep::Collection(_));
        RmwChain {
            key: KeyBuf::of(key),
            key_hash: key.hash64(),
            levels,
            is_collection,
            // If the old value is too long, the command runs again in a transaction.
            is_open: rmw.may_start_chain() && !rmw.returns_old_value(),
            encoded,
            second_offset: None,
        }
    }

    /// Whether the chain modifies `key`.
    pub fn has_key(&self, key: KeyRef<'_>) -> bool {
        self.key_hash == key.hash64() && self.key.key() == key
    }

    /// Appends `step`, which has the given consistency `levels`. Returns `false` if it must run separately.
    pub fn append(&mut self, levels: Levels, step: RmwStep<'_>) -> bool {
        // A row that exceeds the limits on key names is rejected as a whole, which would fail the entire
        // chain. A command that may exceed them therefore runs alone.
        let has_capacity = self.encoded.len() < CHAIN_BYTES_MAX
            && self.key.key().key.len() <= limits::COLLECTION_KEY_BYTES_MAX;
        match step {
            _ if levels != self.levels || !self.is_open || !has_capacity => return false,
            RmwStep::Collection(args) if self.is_collection => {
                put_command(&mut self.encoded, args.arg(0), args.from(2).iter());
            }
            RmwStep::Rmw(rmw) if rmw.may_end_chain() => {
                (self.second_offset, self.is_open) = (Some(self.encoded.len()), false);
                rmw.encode(&mut self.encoded);
            }
            _ => return false,
        }
        true
    }

    /// Whether the chain begins with commands on a collection.
    pub fn is_collection(&self) -> bool {
        self.is_collection
    }

    /// The chain's key and consistency levels.
    pub fn target(&self) -> (KeyRef<'_>, Levels) {
        (self.key.key(), self.levels)
    }

    /// The chain's commands on a collection, and the RMW that follows them, so that they can run one at a time.
    pub fn steps(&self) -> (Vec<OwnedArgs>, Option<Rmw<'_>>) {
        let (first, second) = self.encoded.split_at(self.second_offset.unwrap_or(self.encoded.len()));
        let commands = if let Ok(Rmw::Collection { commands }) = Rmw::decode(first) { commands } else { &[] };
        (decode_requests(commands, self.key.key().key), Rmw::decode(second).ok())
    }

    /// Starts the chain as one [`Coordinator::read_modify_write`].
    pub fn submit(&self, core: &mut Coordinator, shell: &mut dyn Shell, now: Now, tag: Tag) {
        let rmw = match self.second_offset.map(|offset| self.encoded.split_at(offset)) {
            Some((first, second)) => Rmw::Chain { first, second },
            None => Rmw::decode(&self.encoded).expect("the chain has encoded this RMW"),
        };
        core.read_modify_write(shell, now, tag, self.key.key(), &rmw, self.levels);
    }
}
