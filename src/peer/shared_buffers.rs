//! Zero-copy sharing of large values between the send queues and the store.

use bytes::Bytes;

/// The buffers that hold large values during the event-loop iteration that starts sending and storing them.
#[derive(Debug, Default)]
pub struct SharedBuffers {
    registered: Bytes,
    copied: Bytes,
}

impl SharedBuffers {
    /// Registers `buffer`, the current request or message, so that [`SharedBuffers::share`] can return slices of
    /// it.
    pub fn register(&mut self, buffer: Bytes) {
        self.registered = buffer;
    }

    /// Returns an owned handle to `bytes`: a slice of the [registered buffer](SharedBuffers::register) if it lies
    /// there, or else a copy. Consecutive calls with the same bytes share one copy.
    pub fn share(&mut self, bytes: &[u8]) -> Bytes {
        let (registered, part) = (self.registered.as_ptr_range(), bytes.as_ptr_range());
        if registered.start <= part.start && part.end <= registered.end {
            return self.registered.slice_ref(bytes);
        }
        if self.copied != bytes {
            self.copied = Bytes::copy_from_slice(bytes);
        }
        self.copied.clone()
    }

    /// Releases the buffers at the end of an event-loop iteration.
    pub fn clear(&mut self) {
        *self = SharedBuffers::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_registered_buffer_is_never_copied_and_other_bytes_only_once() {
        let mut buffers = SharedBuffers::default();
        let request = Bytes::from(b"SET key value".to_vec());
        let value = &request[8..];
        let copies = [buffers.share(value), buffers.share(value)];
        assert_eq!(copies, ["value", "value"]);
        assert!(copies[0].as_ptr() == copies[1].as_ptr() && copies[0].as_ptr() != value.as_ptr());
        assert_eq!(buffers.share(b"other"), "other");
        buffers.register(request.clone());
        assert_eq!(buffers.share(value).as_ptr(), value.as_ptr());
        buffers.clear();
        assert_ne!(buffers.share(value).as_ptr(), value.as_ptr());
    }
}
