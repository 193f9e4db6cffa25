//! The runs of jobs, and the marks that record them.

pub(super) mod mark;
mod once;
