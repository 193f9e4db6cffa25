//! Takes the place of the precise timer on systems without `timerfd_create(2)`, so that the
//! workspace compiles there.

use std::{future::ready, time::Duration};

use crate::Error;

#[derive(Debug, Default)]
pub(crate) struct PreciseTimer(());

impl PreciseTimer {
    /// Always fails.
    pub(crate) async fn wait(&self, _duration: Duration) -> Result<(), Error> {
        ready(Err("this benchmark runs only on Linux".into())).await
    }
}
