//! Implements `ringfort load --fill`. It writes a value for every simulated device before the load
//! test, so that every read finds a value. All values are sent in one import request, whose body is
//! generated on the fly.

use std::io;

use futures_util::stream;
use http_body_util::{BodyExt, StreamBody};
use hyper::Method;
use hyper::body::{Bytes, Frame};
use indicatif::ProgressBar;

use crate::client::{Client, escape};
use crate::output;
use crate::output::{Failure, parse_response};
use ringfort_transfer::import::ImportReport;

/// The number of rows in one chunk of the request body.
const ROWS_PER_CHUNK: u64 = 500;

/// Writes a value of `value_bytes` bytes for each of `device_count` devices.
///
/// # Errors
/// Fails if the request fails or the node rejects a value. Values that were already written remain
/// stored.
pub async fn write_initial_values(
    client: &Client,
    bucket: &str,
    device_count: u64,
    value_bytes: usize,
) -> Result<(), Failure> {
    let path = format!(
        "/v1/buckets/{}/import?format=ndjson",
        escape(bucket.as_bytes())
    );
    let progress_bar = ProgressBar::new(device_count);
    output::note(format_args!(
        "filling: one value for each of {device_count} devices"
    ));

    let value = "x".repeat(value_bytes);
    let stream_progress_bar = progress_bar.clone();
    let chunks = (0..device_count)
        .step_by(usize::try_from(ROWS_PER_CHUNK).unwrap_or(1))
        .map(move |first_device| {
            let devices = first_device..device_count.min(first_device + ROWS_PER_CHUNK);
            stream_progress_bar.set_position(devices.end);
            let rows = devices
                .map(|device| format!("{{\"key\":\"device-{device}\",\"value\":\"{value}\"}}\n"));
            Ok::<_, io::Error>(Frame::data(Bytes::from(rows.collect::<String>())))
        });
    let body = BodyExt::boxed(StreamBody::new(stream::iter(chunks)));

    let report_result = client
        .send(Method::POST, &path, &[], body)
        .await?
        .json()
        .await;
    progress_bar.finish_and_clear();

    let ImportReport {
        rejected: rejected_count,
        ..
    } = parse_response(&report_result?)?;
    if rejected_count > 0 {
        let message = format!(
            "the node rejected {rejected_count} of {device_count} values; the others are stored"
        );
        return Err(Failure::bad_data(message));
    }
    Ok(())
}
