//! Drains the body of an HTTP/2 request for a short time after its handler has dropped it.
//! Otherwise the `h2` library would reset the stream after the response, and curl 7.88 would
//! discard that response.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::{Bytes, HttpBody};
use http_body_util::BodyExt;
use hyper::body::{Frame, Incoming, SizeHint};
use tokio::runtime::Handle;
use tokio::time::timeout;

use ringfort_base::limits::LINGER_TIMEOUT;
use ringfort_runtime::worker;

/// A request body that drains itself when dropped. The inner value is `None` only during the drop.
pub struct DrainingBody(Option<Incoming>);

impl DrainingBody {
    pub fn new(body: Incoming) -> Self {
        Self(Some(body))
    }
}

impl HttpBody for DrainingBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        self.0
            .as_mut()
            .map_or(Poll::Ready(None), |body| Pin::new(body).poll_frame(context))
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map(Incoming::size_hint).unwrap_or_default()
    }
}

impl Drop for DrainingBody {
    fn drop(&mut self) {
        let Some(mut body) = self.0.take().filter(|body| !body.is_end_stream()) else {
            return;
        };

        if Handle::try_current().is_ok() {
            let drain = async move { while let Some(Ok(_)) = body.frame().await {} };
            worker::spawn("discard", timeout(LINGER_TIMEOUT, drain));
        }
    }
}
