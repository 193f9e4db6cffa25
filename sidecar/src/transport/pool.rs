//! Buffers that connections take while they work and give back when they wait.

use std::cell::RefCell;

/// The most buffers that are kept.
const MAX_SPARE: usize = 64;
/// A buffer that grew beyond this is not kept.
const KEPT_CAPACITY: usize = 8 * 1024;
/// The capacity of a new buffer, which is enough for nearly every request and answer.
const NEW_CAPACITY: usize = 2 * 1024;

/// Spare buffers, all empty. Connections that wait have none, so the memory follows the work and not the connections.
#[derive(Debug, Default)]
pub(crate) struct Pool {
    spare: RefCell<Vec<Vec<u8>>>,
}

impl Pool {
    /// An empty buffer.
    pub(crate) fn take(&self) -> Vec<u8> {
        let spare = self.spare.borrow_mut().pop();
        spare.unwrap_or_else(|| Vec::with_capacity(NEW_CAPACITY))
    }

    /// Gives a buffer back. Its content is dropped.
    pub(crate) fn give(&self, mut buffer: Vec<u8>) {
        let mut spare = self.spare.borrow_mut();
        let fits = (NEW_CAPACITY..=KEPT_CAPACITY).contains(&buffer.capacity());
        if fits && spare.len() < MAX_SPARE {
            buffer.clear();
            spare.push(buffer);
        }
    }
}
