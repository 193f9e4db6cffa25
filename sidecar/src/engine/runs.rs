//! The runs of jobs, and the marks that record them.

mod guest;
mod mark;
mod once;
