//! Counts a download when its body ends, which may be hours after its headers were sent.

use std::time::Duration;

use axum::body::Body;
use axum::http::header;
use axum::response::Response;
use http_body_util::BodyExt;

use super::record_outcome;
use crate::activity::DOWNLOADS;
use ringfort_node::Node;
use ringfort_observe::outcomes::{OK, Series};
use ringfort_runtime::outcomes::Outcome;

pub(super) struct DownloadTracker {
    node: Node,
    series: Series,
    /// The time until the head of the response.
    took: Duration,
    bytes_left: usize,
}

impl DownloadTracker {
    /// Wraps the response body, so that the download is counted as complete or unfinished when the
    /// body is dropped.
    pub(super) fn track(node: &Node, series: Series, took: Duration, response: &mut Response) {
        let length = response
            .headers()
            .get(header::CONTENT_LENGTH)
            .and_then(|it| it.to_str().ok()?.parse().ok());
        let mut download = Self {
            node: node.clone(),
            series,
            took,
            bytes_left: length.unwrap_or(0),
        };
        if download.bytes_left > 0 {
            *response.body_mut() =
                Body::new(std::mem::take(response.body_mut()).map_frame(move |frame| {
                    download.advance(frame.data_ref().map_or(0, bytes::Bytes::len));
                    frame
                }));
        }
    }

    fn advance(&mut self, bytes: usize) {
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
    }
}

impl Drop for DownloadTracker {
    fn drop(&mut self) {
        let result = if self.bytes_left == 0 {
            OK
        } else {
            "unfinished"
        };
        let outcome = Outcome::new(DOWNLOADS, ("bucket", &self.series.object), result);
        record_outcome(
            &self.node,
            &Outcome {
                token: &self.series.token,
                took: self.took,
                ..outcome
            },
        );
    }
}
