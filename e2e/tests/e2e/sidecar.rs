//! Tests of sidecar processes against real servers, including failing ones. They check the
//! responses that callers get over HTTP.

mod client;
mod faults;
mod fresh_grants;
mod host_names;
mod memory_limit;
mod permits;
mod pressure;
mod private_sidecars;
mod readme;
mod reasons;
mod refusals;
mod shared_keys;
mod slow_store;
mod tls;
