//! Streams the progress and the result of a long-running job, such as an import, as
//! newline-delimited JSON.

use std::future::Future;
use std::io;

use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use futures_util::stream;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::problem::Problem;
use ringfort_runtime::error::NodeError;
use ringfort_runtime::worker;
use ringfort_transfer::import::ImportProgress;

const NDJSON: &str = "application/x-ndjson";

/// The maximum number of lines that are buffered for a slow client.
const BUFFERED_LINES_MAX: usize = 64;

/// One line of the response. The last line is the job's report or its error (`Problem`). All
/// earlier lines are progress.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ProgressLine<R> {
    Report(R),
    Problem(Value),
    #[serde(untagged)]
    Progress(ImportProgress),
}

/// Whether the client's `Accept` header requests progress lines.
pub fn is_progress_requested(headers: &HeaderMap) -> bool {
    let accepts_ndjson =
        |value: &HeaderValue| value.to_str().is_ok_and(|value| value.contains(NDJSON));
    headers.get(header::ACCEPT).is_some_and(accepts_ndjson)
}

/// Runs a job, and responds with a stream of `ProgressLine`s that ends with the job's result. For
/// an import, the progress includes each rejected row. If the client disconnects, the job's
/// progress channel is closed, which stops the job.
pub fn stream_progress<R, F>(
    run_job: impl FnOnce(mpsc::Sender<ImportProgress>) -> F + Send + 'static,
) -> Response
where
    R: Serialize + Send,
    F: Future<Output = Result<R, NodeError>> + Send,
{
    let (line_sender, line_receiver) = mpsc::channel::<io::Result<Bytes>>(BUFFERED_LINES_MAX);
    worker::spawn_producer("long job", line_sender.clone(), async move {
        let (progress_sender, mut progress_receiver) = mpsc::channel(BUFFERED_LINES_MAX);
        let encode = |line: ProgressLine<R>| Ok(Bytes::from(format!("{}\n", json!(line))));

        let forward_until_closed = async {
            let forward = async {
                while let Some(progress) = progress_receiver.recv().await {
                    let _disconnected = line_sender
                        .send(encode(ProgressLine::Progress(progress)))
                        .await;
                }
            };
            tokio::select! {
                () = forward => {}
                () = line_sender.closed() => {}
            }
            // Close the channel to signal to the job that the client has disconnected.
            progress_receiver.close();
        };

        let (result, ()) = tokio::join!(run_job(progress_sender), forward_until_closed);
        let final_line = match result {
            Ok(report) => ProgressLine::Report(report),
            Err(error) => ProgressLine::Problem(Problem::from(error).to_json("")),
        };
        let _disconnected = line_sender.send(encode(final_line)).await;
    });

    let body = Body::from_stream(stream::unfold(line_receiver, async |mut receiver| {
        Some((receiver.recv().await?, receiver))
    }));
    (
        [(header::CONTENT_TYPE, HeaderValue::from_static(NDJSON))],
        body,
    )
        .into_response()
}
