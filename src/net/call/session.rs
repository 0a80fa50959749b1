//! Reuses one connection for consecutive requests. On a high-latency link a handshake costs more
//! than a request.

use std::time::Duration;

use hyper::body::Bytes;
use hyper::{Request, StatusCode, header};
use tokio::time::timeout;

use super::{Endpoint, retry_after};
use crate::client::{self, Connection, Stream};

/// The slowest upload that does not count as a stall.
const BYTES_PER_S_MIN: u64 = 4096;

pub struct BufferedResponse {
    pub status: StatusCode,
    pub body: Vec<u8>,
    pub retry_after: Option<Duration>,
}

pub struct Session {
    endpoint: Endpoint,
    connection: Connection,
}

impl Session {
    pub async fn open(endpoint: Endpoint, stream: Box<dyn Stream>) -> Result<Self, String> {
        let connection = Connection::open(stream)
            .await
            .map_err(|error| error.to_string())?;
        Ok(Self {
            endpoint,
            connection,
        })
    }

    /// Sends a POST and reads the whole response. Fails if the server sends nothing for
    /// `idle_timeout`. After an error the session is unusable, and the server may have received the
    /// request.
    pub async fn post(
        &mut self,
        bearer: &str,
        body: Bytes,
        bytes_max: usize,
        idle_timeout: Duration,
    ) -> Result<BufferedResponse, String> {
        let Self {
            endpoint,
            connection,
        } = self;
        let upload_s = body.len() as u64 / BYTES_PER_S_MIN;
        let failed =
            |error: &dyn std::fmt::Display| format!("{}:{}: {error}", endpoint.host, endpoint.port);

        let host = endpoint
            .uri
            .authority()
            .map_or("", |authority| authority.as_str());
        let request = Request::post(endpoint.uri.path())
            .header(header::HOST, host)
            .header(header::AUTHORIZATION, format!("Bearer {bearer}"))
            .header(header::CONTENT_TYPE, "application/octet-stream");
        let request = request
            .body(client::full_body(body))
            .map_err(|error| failed(&error))?;

        let response = timeout(
            idle_timeout + Duration::from_secs(upload_s),
            connection.send(request),
        )
        .await;
        let mut response = response
            .map_err(|_elapsed| failed(&"no answer"))?
            .map_err(|error| failed(&error))?;

        let mut received = Vec::new();
        let stalled = |_elapsed| failed(&"the response stalled");
        while let Some(chunk) = timeout(idle_timeout, response.next_chunk())
            .await
            .map_err(stalled)?
            .map_err(|error| failed(&error))?
        {
            received.extend_from_slice(&chunk);
            if received.len() > bytes_max {
                return Err(failed(&"the response is too large"));
            }
        }

        Ok(BufferedResponse {
            status: response.head.status,
            body: received,
            retry_after: retry_after(&response.head.headers),
        })
    }
}
