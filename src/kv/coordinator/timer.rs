//! One timer for all waits of a request. It is reset only when the deadline changes, which is rare.

use std::pin::Pin;
use std::time::Duration;

use tokio::time::Sleep;

use ringfort_base::time;
use ringfort_runtime::cluster::view::now_ms;

#[derive(Default)]
pub struct Timer(Option<(u64, Pin<Box<Sleep>>)>);

impl Timer {
    /// `until_ms` is on the steady clock.
    pub fn until(&mut self, until_ms: u64) -> Pin<&mut Sleep> {
        let rest = Duration::from_millis(until_ms.saturating_sub(now_ms()));
        let (set_ms, sleep) = self.0.get_or_insert_with(|| (until_ms, Box::pin(tokio::time::sleep(rest))));
        if *set_ms != until_ms {
            *set_ms = until_ms;
            sleep.as_mut().reset((time::mono() + rest).into());
        }
        sleep.as_mut()
    }
}
