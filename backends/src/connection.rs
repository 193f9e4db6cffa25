//! Connection management that all networked backends share.

pub(crate) mod backoff;
pub(crate) mod link;
pub(crate) mod patience;
pub(crate) mod pool;
