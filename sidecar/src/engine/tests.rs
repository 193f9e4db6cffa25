//! Tests of the engine. They use the memory backend with scripted faults, and a manual clock that
//! moves only when a test advances it.

mod bench;
mod drain;
mod edits;
mod faults;
mod leases;
mod leaving;
mod limits;
mod once;
mod policies;
mod several;
mod two;
