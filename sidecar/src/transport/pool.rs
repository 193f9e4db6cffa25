//! A pool of buffers, which connections take while they are active and return while they wait.

use std::cell::RefCell;

/// The maximum number of buffers in the pool.
const MAX_POOLED_BUFFERS: usize = 64;
/// A buffer that has grown beyond this capacity is dropped instead of being pooled.
const MAX_POOLED_CAPACITY: usize = 8 * 1024;
/// The capacity of a new buffer, which is enough for nearly all requests and responses.
const INITIAL_CAPACITY: usize = 2 * 1024;

/// A pool of empty buffers. Waiting connections hold none, so memory use depends on the load rather
/// than on the number of connections.
#[derive(Debug, Default)]
pub(crate) struct BufferPool {
    spare: RefCell<Vec<Vec<u8>>>,
}

impl BufferPool {
    /// Returns an empty buffer, allocating one if the pool is empty.
    pub(crate) fn take(&self) -> Vec<u8> {
        let spare = self.spare.borrow_mut().pop();
        spare.unwrap_or_else(|| Vec::with_capacity(INITIAL_CAPACITY))
    }

    /// Clears a buffer and returns it to the pool. It is dropped instead if the pool is full or its
    /// capacity is unsuitable.
    pub(crate) fn recycle(&self, mut buffer: Vec<u8>) {
        let mut spare = self.spare.borrow_mut();
        let fits = (INITIAL_CAPACITY..=MAX_POOLED_CAPACITY).contains(&buffer.capacity());
        if fits && spare.len() < MAX_POOLED_BUFFERS {
            buffer.clear();
            spare.push(buffer);
        }
    }
}
