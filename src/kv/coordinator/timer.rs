//! A reusable timer, so that a task's event loop does not create a new `Sleep` in every iteration.
//! The timer is reset only when the deadline changes, which is rare.

use std::pin::Pin;

use tokio::time::Sleep;

use ringfort_base::time::{self, MonotonicTime};

#[derive(Default)]
pub struct Timer(Option<(MonotonicTime, Pin<Box<Sleep>>)>);

impl Timer {
    /// Returns a future that completes at `deadline`.
    pub fn until(&mut self, deadline: MonotonicTime) -> Pin<&mut Sleep> {
        let time_left = deadline.remaining();
        let (current_deadline, sleep) = self
            .0
            .get_or_insert_with(|| (deadline, Box::pin(tokio::time::sleep(time_left))));

        if *current_deadline != deadline {
            *current_deadline = deadline;
            sleep.as_mut().reset((time::mono() + time_left).into());
        }
        sleep.as_mut()
    }
}
