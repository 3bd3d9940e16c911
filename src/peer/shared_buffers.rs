//! Zero-copy sharing of large values between the send queues and the store.

use bytes::Bytes;

/// Reference-counted buffers that let the send queues and the store use the same large value without copying
/// it. This struct holds the buffers only until the end of the event-loop iteration in which the worker
/// begins to send and store the value.
#[derive(Debug, Default)]
pub struct SharedBuffers {
    /// The buffer of the client request or peer message that is being processed.
    registered_buffer: Bytes,
    /// The latest copy that [`SharedBuffers::share`] has made of bytes outside `registered_buffer`.
    latest_copy: Bytes,
}

impl SharedBuffers {
    /// Registers `buffer`, which holds the client request or peer message that is being processed, so that
    /// [`SharedBuffers::share`] can return slices of the buffer.
    pub fn register(&mut self, buffer: Bytes) {
        self.registered_buffer = buffer;
    }

    /// Returns an owned handle to `bytes`. If `bytes` lies within the [registered
    /// buffer](SharedBuffers::register), the handle is a slice of that buffer. Otherwise it is a copy, and
    /// consecutive calls with the same bytes share one copy.
    pub fn share(&mut self, bytes: &[u8]) -> Bytes {
        let (registered_range, bytes_range) = (self.registered_buffer.as_ptr_range(), bytes.as_ptr_range());
        if registered_range.start <= bytes_range.start && bytes_range.end <= registered_range.end {
            return self.registered_buffer.slice_ref(bytes);
        }
        if self.latest_copy != bytes {
            self.latest_copy = Bytes::copy_from_slice(bytes);
        }
        self.latest_copy.clone()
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
    fn a_registered_buffer_is_never_copied_and_other_bytes_are_copied_only_once() {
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
