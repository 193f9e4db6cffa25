//! Tests of the demo with real servers and a browser.

mod alone {
    mod cards;
}
mod demos;
mod failover;
mod page;
mod postgres;
mod redis;
