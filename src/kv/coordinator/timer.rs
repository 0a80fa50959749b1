//! One timer for all waits of a request. It is reset only when the deadline changes, which is rare.

use std::pin::Pin;

use tokio::time::Sleep;

use ringfort_base::time::{self, SteadyTime};

#[derive(Default)]
pub struct Timer(Option<(SteadyTime, Pin<Box<Sleep>>)>);

impl Timer {
    pub fn until(&mut self, until: SteadyTime) -> Pin<&mut Sleep> {
        let rest = until.remaining();
        let (set_for, sleep) = self
            .0
            .get_or_insert_with(|| (until, Box::pin(tokio::time::sleep(rest))));
        if *set_for != until {
            *set_for = until;
            sleep.as_mut().reset((time::mono() + rest).into());
        }
        sleep.as_mut()
    }
}
