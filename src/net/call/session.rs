//! An HTTP client session, which reuses one connection for consecutive POST requests. Reuse matters
//! on a high-latency link, where connecting takes longer than a request.

use std::time::Duration;

use hyper::body::Bytes;
use hyper::{Request, StatusCode, header};
use tokio::time::timeout;

use super::{Endpoint, RequestError, retry_after};
use crate::client::{self, Connection, Stream};

/// The slowest upload rate that is tolerated. A request's timeout is extended by the time needed to
/// upload its body at this rate.
const UPLOAD_BYTES_PER_S_MIN: u64 = 4096;

pub struct BufferedResponse {
    pub status: StatusCode,
    pub body: Vec<u8>,
    pub retry_after: Option<Duration>,
}

/// Why a request in a [`Session`] got no complete response.
#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    #[error("{address}: {source}")]
    Request {
        address: String,
        source: RequestError,
    },
    #[error("{address}: no answer")]
    Timeout { address: String },
    #[error("{address}: the response stalled")]
    Stalled { address: String },
    #[error("{address}: the response is too large")]
    TooLarge { address: String },
}

pub struct Session {
    endpoint: Endpoint,
    connection: Connection,
}

impl Session {
    pub async fn open(endpoint: Endpoint, stream: Box<dyn Stream>) -> hyper::Result<Self> {
        let connection = Connection::open(stream).await?;
        Ok(Self {
            endpoint,
            connection,
        })
    }

    /// Sends a POST and reads the whole response. Fails if the server sends nothing for
    /// `idle_timeout`, not counting the time allowed for the upload. After an error the session is
    /// unusable, and the server may have received the request.
    pub async fn post(
        &mut self,
        bearer_token: &str,
        body: Bytes,
        response_bytes_max: usize,
        idle_timeout: Duration,
    ) -> Result<BufferedResponse, SessionError> {
        let Self {
            endpoint,
            connection,
        } = self;
        let upload_time_s = body.len() as u64 / UPLOAD_BYTES_PER_S_MIN;
        let address = || format!("{}:{}", endpoint.host, endpoint.port);
        let request_error = |source: RequestError| SessionError::Request {
            address: address(),
            source,
        };

        let host = endpoint
            .uri
            .authority()
            .map_or("", |authority| authority.as_str());
        let request = Request::post(endpoint.uri.path())
            .header(header::HOST, host)
            .header(header::AUTHORIZATION, format!("Bearer {bearer_token}"))
            .header(header::CONTENT_TYPE, "application/octet-stream");
        let request = request
            .body(client::full_body(body))
            .map_err(|error| request_error(error.into()))?;

        let response = timeout(
            idle_timeout + Duration::from_secs(upload_time_s),
            connection.send(request),
        )
        .await;
        let mut response = response
            .map_err(|_elapsed| SessionError::Timeout { address: address() })?
            .map_err(|error| request_error(error.into()))?;

        let mut response_body = Vec::new();
        let stall_error = |_elapsed| SessionError::Stalled { address: address() };
        while let Some(chunk) = timeout(idle_timeout, response.next_chunk())
            .await
            .map_err(stall_error)?
            .map_err(|error| request_error(error.into()))?
        {
            response_body.extend_from_slice(&chunk);
            if response_body.len() > response_bytes_max {
                return Err(SessionError::TooLarge { address: address() });
            }
        }

        Ok(BufferedResponse {
            status: response.head.status,
            body: response_body,
            retry_after: retry_after(&response.head.headers),
        })
    }
}
