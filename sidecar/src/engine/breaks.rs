//! Breaks: the ending of a lease by somebody other than its owner.

mod local;
pub(super) mod postponed_releases;
mod request;
pub(super) mod respond;
