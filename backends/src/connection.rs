//! Connection management that all networked backends share.

pub(crate) mod backoff;
pub(crate) mod dns;
pub(crate) mod limit;
pub(crate) mod manager;
pub(crate) mod pool;
pub(crate) mod response_timeout;
pub(crate) mod tcp;
