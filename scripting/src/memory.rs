//! Memory accounting for a script. Both the script's Lua heap and its *buffers* count against the node's
//! memory budget. Buffers are the memory that Rust code allocates for the script outside of the Lua heap.

use std::fmt::{self, Display, Formatter};
use std::ops::Deref;
use std::sync::Arc;

use gyre_protocol::{MemoryBudget, Reservation};

use crate::meter::{Meter, SLICE_BYTES, Work};
use crate::native::NativeError;

/// The size limit of a script's Lua heap, in bytes. The same limit applies separately to the total size of
/// the script's buffers, which hold the output of library functions, the arguments and replies of commands,
/// log lines, and the script's result.
pub const MEMORY_BYTES_MAX: usize = 256 << 20;

/// This many bytes of each script's memory do not count against the budget, so that small scripts can run
/// even while the budget is exhausted.
const BUDGET_EXEMPT_BYTES: usize = 512 << 10;
/// Memory is reserved from the budget in multiples of this many bytes. The size up to which Lua's heap may
/// grow changes in the same steps.
const RESERVATION_STEP_BYTES: usize = 64 << 10;
/// A full [`Buffer`] below this size doubles its capacity. A larger one grows by only a quarter, because
/// unused capacity also counts against the script's memory limit.
const DOUBLING_BYTES_MAX: usize = 1 << 20;

/// The limit that a script has reached.
#[derive(Clone, Copy, Debug)]
pub(crate) enum MemoryLimit {
    /// The script's Lua heap would exceed [`MEMORY_BYTES_MAX`].
    Heap,
    /// The script's buffers would exceed [`MEMORY_BYTES_MAX`] in total.
    Buffers,
    /// The node's memory budget is exhausted.
    Budget,
}

impl Display for MemoryLimit {
    fn fmt(&self, formatter: &mut Formatter<'_>) -> fmt::Result {
        let mib = MEMORY_BYTES_MAX >> 20;
        match self {
            Self::Heap => {
                write!(formatter, "the script's Lua values exceed {mib} MiB; process less data per call")
            }
            Self::Buffers => write!(
                formatter,
                "the buffers, command arguments and result of the script exceed {mib} MiB; process less data per call"
            ),
            Self::Budget => formatter
                .write_str("this node's memory budget for requests in progress is exhausted; retry later"),
        }
    }
}

/// The memory that one interpreter has reserved.
pub(crate) struct MemoryAccount {
    heap_bytes: usize,
    buffer_bytes: usize,
    reservation: Reservation,
}

impl MemoryAccount {
    pub(crate) fn new(budget: &Arc<MemoryBudget>) -> Self {
        Self { heap_bytes: 0, buffer_bytes: 0, reservation: budget.reservation() }
    }

    /// The size up to which the heap may grow without a new reservation.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.heap_bytes
    }

    /// Sets the reservation for the heap to `total_bytes`, rounded up to a multiple of
    /// [`RESERVATION_STEP_BYTES`].
    pub(crate) fn reserve_heap(&mut self, total_bytes: usize) -> Result<(), MemoryLimit> {
        if total_bytes > MEMORY_BYTES_MAX {
            return Err(MemoryLimit::Heap);
        }
        self.resize(total_bytes.next_multiple_of(RESERVATION_STEP_BYTES), self.buffer_bytes)
    }

    /// Lowers the reservation for the heap to `total_bytes`, rounded up to a multiple of
    /// [`RESERVATION_STEP_BYTES`]. A reservation that is already smaller stays unchanged.
    pub(crate) fn lower_heap_reservation(&mut self, total_bytes: usize) {
        self.shrink(
            self.heap_bytes.min(total_bytes.next_multiple_of(RESERVATION_STEP_BYTES)),
            self.buffer_bytes,
        );
    }

    pub(crate) fn grow_buffers(&mut self, bytes: usize) -> Result<(), MemoryLimit> {
        match self.buffer_bytes.saturating_add(bytes) {
            total if total > MEMORY_BYTES_MAX => Err(MemoryLimit::Buffers),
            total => self.resize(self.heap_bytes, total),
        }
    }

    pub(crate) fn shrink_buffers(&mut self, bytes: usize) {
        self.shrink(self.heap_bytes, self.buffer_bytes - bytes);
    }

    fn shrink(&mut self, heap_bytes: usize, buffer_bytes: usize) {
        self.resize(heap_bytes, buffer_bytes).expect("returning memory to the budget cannot fail");
    }

    fn resize(&mut self, heap_bytes: usize, buffer_bytes: usize) -> Result<(), MemoryLimit> {
        // Round the size of the buffers down to a multiple of `RESERVATION_STEP_BYTES`, so that small buffers
        // cause no update of the budget's counter, which all threads share.
        let needed_bytes = (heap_bytes + buffer_bytes / RESERVATION_STEP_BYTES * RESERVATION_STEP_BYTES)
            .saturating_sub(BUDGET_EXEMPT_BYTES);
        let reserved_bytes = self.reservation.bytes();
        if needed_bytes > reserved_bytes {
            self.reservation.grow(needed_bytes - reserved_bytes).map_err(|_| MemoryLimit::Budget)?;
        } else if needed_bytes < reserved_bytes {
            self.reservation.shrink(reserved_bytes - needed_bytes);
        }
        (self.heap_bytes, self.buffer_bytes) = (heap_bytes, buffer_bytes);
        Ok(())
    }
}

/// A reservation of memory outside of the Lua heap. The memory counts against the running script's limit
/// until the reservation is dropped.
#[derive(Default)]
pub(crate) struct BufferReservation {
    bytes: usize,
}

impl BufferReservation {
    /// Grows the reservation by `bytes`. Call this method before allocating that memory. If the memory is not
    /// available, the script is stopped.
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<(), NativeError> {
        Meter::with_current(|meter| meter.reserve_buffer(bytes))?;
        self.bytes += bytes;
        Ok(())
    }

    /// Copies `bytes`, and reserves the memory of the copy.
    pub(crate) fn copy(&mut self, bytes: &[u8]) -> Result<Vec<u8>, NativeError> {
        self.grow(bytes.len())?;
        let mut copy = Vec::with_capacity(bytes.len());
        append_metered(&mut copy, bytes)?;
        Ok(copy)
    }

    /// Ensures that `items` has capacity for `count` more items, and reserves the memory of any added
    /// capacity.
    #[inline]
    pub(crate) fn reserve<T>(&mut self, items: &mut Vec<T>, count: usize) -> Result<(), NativeError> {
        if count <= items.capacity() - items.len() { Ok(()) } else { self.enlarge(items, count) }
    }

    fn enlarge<T>(&mut self, items: &mut Vec<T>, count: usize) -> Result<(), NativeError> {
        let old_capacity = items.capacity();
        let added_capacity =
            if old_capacity * size_of::<T>() < DOUBLING_BYTES_MAX { old_capacity } else { old_capacity / 4 };
        let new_capacity =
            items.len().saturating_add(count).max(old_capacity + added_capacity).max(64 / size_of::<T>());
        self.grow((new_capacity - old_capacity).saturating_mul(size_of::<T>()))?;
        items.reserve_exact(new_capacity - items.len());
        Ok(())
    }
}

impl Drop for BufferReservation {
    fn drop(&mut self) {
        if self.bytes > 0 {
            Meter::with_current(|meter| meter.release_buffer(self.bytes));
        }
    }
}

/// A buffer for the output of a library function such as `cjson.encode`. Its memory counts against the
/// script's memory limit, and the script can be paused or stopped in the middle of a large append.
#[derive(Default)]
pub(crate) struct Buffer {
    bytes: Vec<u8>,
    reservation: BufferReservation,
}

impl Buffer {
    /// Makes room for `count` more bytes, and returns the underlying vector. The caller must not append more
    /// than `count` bytes to it.
    #[inline]
    pub(crate) fn reserve(&mut self, count: usize) -> Result<&mut Vec<u8>, NativeError> {
        self.reservation.reserve(&mut self.bytes, count)?;
        Ok(&mut self.bytes)
    }

    #[inline]
    pub(crate) fn push(&mut self, byte: u8) -> Result<(), NativeError> {
        self.reserve(1).map(|bytes| bytes.push(byte))
    }

    #[inline]
    pub(crate) fn extend(&mut self, bytes: &[u8]) -> Result<(), NativeError> {
        append_metered(self.reserve(bytes.len())?, bytes)
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Appends `bytes` to `out` in slices, so that the script can be paused or stopped between two slices.
fn append_metered(out: &mut Vec<u8>, bytes: &[u8]) -> Result<(), NativeError> {
    bytes.chunks(SLICE_BYTES).try_for_each(|slice| {
        out.extend_from_slice(slice);
        Work::new().charge_bytes(slice.len())
    })
}
