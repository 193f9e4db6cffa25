//! Tests of the sidecar with real servers, including failing ones, and with foreign HTTP clients.
//! They check what callers get over HTTP.

mod api_examples;
mod backend_flag;
mod credentials;
mod faults;
mod history;
mod hostile_servers;
mod node_fetch;
mod openapi;
mod pressure;
mod private;
mod privileged {
    mod memory_limit;
}
mod protected_redis;
mod readme;
mod reasons;
mod refusals;
mod slow_store;
mod tls;
mod user_namespaces {
    mod admin_port;
    mod host_names;
    mod suspend;
}
