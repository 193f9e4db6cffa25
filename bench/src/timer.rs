//! A timer with the kernel's precision. Tokio's timers are only precise to a millisecond.

use std::{io::ErrorKind, time::Duration};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::{net::unix::pipe::Receiver, sync::OnceCell};

use crate::Error;

/// A timer based on `timerfd_create(2)`. Its descriptor becomes readable when the timer expires, so
/// tokio can treat it as a pipe. The descriptor is opened on the first wait.
#[derive(Debug, Default)]
pub(crate) struct PreciseTimer(OnceCell<Receiver>);

impl PreciseTimer {
    /// Waits until `duration` has passed.
    pub(crate) async fn wait(&self, duration: Duration) -> Result<(), Error> {
        if duration.is_zero() {
            return Ok(());
        }

        let timer = self.0.get_or_try_init(async || open_timerfd()).await?;
        let once = Itimerspec {
            it_interval: Timespec::default(),
            it_value: Timespec::try_from(duration)?,
        };
        timerfd_settime(timer, TimerfdTimerFlags::empty(), &once)?;

        loop {
            timer.readable().await?;
            match timer.try_read(&mut [0; 8]) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                expired => return Ok(expired.map(|_| ())?),
            }
        }
    }
}

fn open_timerfd() -> Result<Receiver, Error> {
    let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
    let timer = timerfd_create(TimerfdClockId::Monotonic, flags)?;
    Ok(Receiver::from_owned_fd_unchecked(timer)?)
}

#[cfg(test)]
mod tests {
    use pawl_kit::clock::Clock;

    use super::*;

    #[tokio::test]
    async fn a_timer_waits_for_less_than_a_millisecond() {
        let clock = Clock::system();
        let timer = PreciseTimer::default();

        let mut shortest = Duration::MAX;
        for _ in 0..50 {
            let start = clock.now();
            timer.wait(Duration::from_micros(100)).await.unwrap();
            let waited = clock.now().saturating_since(start);
            assert!(waited >= Duration::from_micros(100), "{waited:?}");
            shortest = shortest.min(waited);
        }

        assert!(shortest < Duration::from_millis(1), "{shortest:?}");
    }
}
