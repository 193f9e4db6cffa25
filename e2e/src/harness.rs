//! The harness for tests that call a [`Backend`](pawl_lock::Backend) directly, without a sidecar
//! process.
//!
//! The conformance suite and the tests of the individual backends share it. It has three parts:
//!
//! * [`acquire_request`] and its siblings build requests, and [`AcquireRequestExt`] adjusts them.
//! * [`BackendHandle`] wraps a backend, runs its background task, records its events, and sends it
//!   calls.
//! * [`wait_for`] polls until a condition holds.
//!
//! ```ignore
//! let a = BackendHandle::spawn(backend_a);
//! let b = BackendHandle::spawn(backend_b);
//!
//! let hold = acquire_request("report").with_ttl(Duration::from_secs(5));
//! let granted = a.expect_granted(&hold).await;
//! b.expect_busy(&acquire_request("report")).await;
//!
//! a.expect_released(&hold, granted.token).await;
//! b.expect_granted(&acquire_request("report")).await;
//! ```
//!
//! Whatever is specific to one server, such as its configuration or raw access to its data, belongs
//! in a `fixture.rs` beside that backend's tests.

pub use busy_key::use_key_rapidly;
pub use events::{is_wakeup, next_stream_event};
pub use handle::{BackendHandle, assert_busy, assert_extended, expect_response};
pub use lists::DISTANT_ROUND_TRIP;
pub use marks::{done_request, forget_request, occurrence};
pub use pawl_fixtures::wait::{Poller, TIMEOUT, wait_for};
pub use requests::{
    AcquireRequestExt, LONG_TTL, abandon_request, acquire_request, key, owner, queue_entry,
    release_request, renew_request, ttl,
};

mod busy_key;
mod events;
mod handle;
mod lists;
mod marks;
mod requests;
