//! Tests of whole sidecars with failing servers: the answers that their callers get over HTTP.

mod caller;
mod faults;
mod pressure;
mod readme;
mod refusals;
mod tls;
mod together;
