//! A timer with the precision of the kernel. Those of tokio have a precision of a millisecond.

use std::{io::ErrorKind, time::Duration};

use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::{net::unix::pipe::Receiver, sync::OnceCell};

use crate::Error;

/// A timer, see `timerfd_create(2)`. Like a pipe, its descriptor can be read when there is something in it: the number of
/// expirations. It is opened by the first wait.
#[derive(Debug, Default)]
pub(crate) struct Timer(OnceCell<Receiver>);

impl Timer {
    /// Waits for this time.
    pub(crate) async fn wait(&self, time: Duration) -> Result<(), Error> {
        if time.is_zero() {
            return Ok(());
        }
        let timer = self.0.get_or_try_init(async || open()).await?;
        let once = Itimerspec {
            it_interval: Timespec::default(),
            it_value: Timespec::try_from(time)?,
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

fn open() -> Result<Receiver, Error> {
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
        let (clock, timer) = (Clock::system(), Timer::default());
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
