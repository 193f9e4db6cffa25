//! Tests of the charts: refused values, rendered objects, generated documentation, and the reaction of a real API
//! server.
//!
//! They need helm and promtool, those in `server` an API server too: `make needs` installs all. `make bless` regenerates the golden files.

mod alerts;
mod definition;
mod metadata;
mod output;
mod refused;
mod release;
mod server;
mod values;
