//! Zero-copy sharing of large values between the send queues and the store.

use bytes::Bytes;

/// The buffers that hold large values during the event-loop iteration that starts sending and storing them.
#[derive(Debug, Default)]
pub struct Operands {
    lent: Bytes,
    copied: Bytes,
}

impl Operands {
    /// Registers `buffer`, the current request or message, so that [`Operands::share`] can return slices of
    /// it.
    pub fn lend(&mut self, buffer: Bytes) {
        self.lent = buffer;
    }

    /// Returns an owned handle to `bytes`: a slice of the [registered buffer](Operands::lend) if it lies
    /// there, or else a copy. Consecutive calls with the same bytes share one copy.
    pub fn share(&mut self, string: &[u8]) -> Bytes {
        let (lent, part) = (self.lent.as_ptr_range(), string.as_ptr_range());
        if lent.start <= part.start && part.end <= lent.end {
            return self.lent.slice_ref(string);
        }
        if self.copied != string {
            self.copied = Bytes::copy_from_slice(string);
        }
        self.copied.clone()
    }

    /// Releases the buffers at the end of an event-loop iteration.
    pub fn clear(&mut self) {
        *self = Operands::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_lent_is_not_copied_and_the_rest_once() {
        let mut operands = Operands::default();
        let request = Bytes::from(b"SET key value".to_vec());
        let value = &request[8..];
        let copies = [operands.share(value), operands.share(value)];
        assert_eq!(copies, ["value", "value"]);
        assert!(copies[0].as_ptr() == copies[1].as_ptr() && copies[0].as_ptr() != value.as_ptr());
        assert_eq!(operands.share(b"other"), "other");
        operands.lend(request.clone());
        assert_eq!(operands.share(value).as_ptr(), value.as_ptr());
        operands.clear();
        assert_ne!(operands.share(value).as_ptr(), value.as_ptr());
    }
}
