//! Breaks: the ending of a lease by somebody other than its owner.

mod local;
mod request;
pub(super) mod respond;
