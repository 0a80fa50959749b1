//! Implements `ringfort load --fill`. It writes a value for every simulated device before the load
//! test, so that no read finds an empty key. All values are sent as one import, whose body is
//! generated while it is sent.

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
/// Fails if the request fails or the node rejects a value. The values written so far are kept.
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
    let bar = ProgressBar::new(device_count);
    output::note(format_args!(
        "filling: one value for each of {device_count} devices"
    ));

    let value = "x".repeat(value_bytes);
    let body_bar = bar.clone();
    let chunks = (0..device_count)
        .step_by(usize::try_from(ROWS_PER_CHUNK).unwrap_or(1))
        .map(move |first_device| {
            let rows = first_device..device_count.min(first_device + ROWS_PER_CHUNK);
            body_bar.set_position(rows.end);
            let rows = rows
                .map(|device| format!("{{\"key\":\"device-{device}\",\"value\":\"{value}\"}}\n"));
            Ok::<_, io::Error>(Frame::data(Bytes::from(rows.collect::<String>())))
        });
    let body = BodyExt::boxed(StreamBody::new(stream::iter(chunks)));

    let report = client
        .send(Method::POST, &path, &[], body)
        .await?
        .json()
        .await;
    bar.finish_and_clear();

    let ImportReport { rejected, .. } = parse_response(&report?)?;
    if rejected > 0 {
        let message =
            format!("the node rejected {rejected} of {device_count} values; the others are stored");
        return Err(Failure::bad_data(message));
    }
    Ok(())
}
