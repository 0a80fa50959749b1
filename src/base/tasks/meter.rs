//! Measures how long a task occupies its thread, with two clock readings for each poll.

use std::any::Any;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::task::{Context, Poll};

use crate::tasks::RunningTaskGuard;

/// A boxed task. tokio's task code is compiled once per future type. Without boxing, the copies of
/// that code would make up a twelfth of the binary.
type BoxedTask<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A task whose polls are counted and timed in its group's statistics.
pub struct Metered<T> {
    running_guard: RunningTaskGuard,
    task: BoxedTask<T>,
}

impl<T> Metered<T> {
    pub fn new(
        running_guard: RunningTaskGuard,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Self {
        Self {
            running_guard,
            task: Box::pin(task),
        }
    }
}

impl<T> Future for Metered<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let Self {
            running_guard,
            task,
        } = self.get_mut();
        let timer = running_guard.start_poll();
        let poll_result = task.as_mut().poll(context);
        timer.finish();
        poll_result
    }
}

/// Catches a task's panic and returns it as an error. The task is not polled again after that.
pub struct CatchPanic<T>(BoxedTask<T>);

impl<T> CatchPanic<T> {
    pub fn new(task: impl Future<Output = T> + Send + 'static) -> Self {
        Self(Box::pin(task))
    }
}

impl<T> Future for CatchPanic<T> {
    type Output = Result<T, Box<dyn Any + Send>>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let task = self.get_mut().0.as_mut();
        match catch_unwind(AssertUnwindSafe(|| task.poll(context))) {
            Ok(Poll::Pending) => Poll::Pending,
            Ok(Poll::Ready(output)) => Poll::Ready(Ok(output)),
            Err(panic) => Poll::Ready(Err(panic)),
        }
    }
}
