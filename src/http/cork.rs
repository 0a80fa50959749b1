//! Sends the head and the body of an HTTP/2 error response in one write, by holding back
//! ("corking") the connection's writes.
//!
//! Without corking, hyper may flush the head before the body is queued. curl 7.88 then ends its
//! upload early. The `h2` library resets the stream because the upload is shorter than its
//! `Content-Length`, and the response body that explains the error is lost.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use hyper::rt::Executor;
use hyper_util::rt::TokioExecutor;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

tokio::task_local! {
    /// The current task's [`CorkGuard`]. It is dropped after each poll of the task, so a response
    /// that waits for flow control does not block the connection.
    static TASK_GUARD: Cell<Option<CorkGuard>>;
}

/// Holds back the writes of one connection.
#[derive(Clone, Default)]
pub struct Cork(Arc<Mutex<CorkState>>);

#[derive(Default)]
struct CorkState {
    guard_count: usize,
    /// Whether a guard was dropped since the last write. If so, the next write returns `Pending`
    /// once. That gives the connection time to move all queued frames into its write buffer, so
    /// that they are written together.
    was_guard_dropped: bool,
    writer_waker: Option<Waker>,
}

impl Cork {
    /// Holds writes back until the current task yields. It has no effect outside the tasks of
    /// [`CorkingExecutor`].
    pub fn hold_until_yield(&self) {
        let _not_http_2 = TASK_GUARD.try_with(|task_guard| {
            self.0.lock().guard_count += 1;
            task_guard.set(Some(CorkGuard(self.clone())));
        });
    }

    fn poll_uncorked(&self, context: &Context<'_>) -> Poll<()> {
        let mut state = self.0.lock();
        if state.guard_count > 0 {
            state.writer_waker = Some(context.waker().clone());
        } else if std::mem::take(&mut state.was_guard_dropped) {
            context.waker().wake_by_ref();
        } else {
            return Poll::Ready(());
        }
        Poll::Pending
    }
}

/// Holds back the connection's writes until it is dropped.
struct CorkGuard(Cork);

impl Drop for CorkGuard {
    fn drop(&mut self) {
        let mut state = self.0.0.lock();
        state.guard_count -= 1;
        state.was_guard_dropped = true;
        if let Some(writer_waker) = state.writer_waker.take() {
            writer_waker.wake();
        }
    }
}

/// Runs hyper's tasks, and drops a task's cork guard after each poll.
#[derive(Clone, Copy)]
pub struct CorkingExecutor;

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for CorkingExecutor {
    fn execute(&self, task: F) {
        let mut task = Box::pin(task);
        TokioExecutor::new().execute(poll_fn(move |context| {
            TASK_GUARD.sync_scope(Cell::new(None), || task.as_mut().poll(context))
        }));
    }
}

/// A stream whose writes wait while its [`Cork`] holds them back.
pub struct CorkedStream<S> {
    pub stream: S,
    pub cork: Cork,
}

impl<S: AsyncRead + Unpin> AsyncRead for CorkedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CorkedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.cork.poll_uncorked(context));
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.cork.poll_uncorked(context));
        Pin::new(&mut self.stream).poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
