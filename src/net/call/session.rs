//! Reuses one connection for consecutive requests. On a high-latency link a handshake costs more than a request.

use std::time::Duration;

use http_body_util::{BodyExt, Full};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use tokio::time::timeout;

use super::{Connection, Endpoint, Stream, retry_after};

/// The slowest upload that does not count as a stall.
const BYTES_PER_S_MIN: u64 = 4096;

pub struct Answer {
    pub status: StatusCode,
    pub body: Vec<u8>,
    pub retry_after: Option<Duration>,
}

pub struct Session {
    endpoint: Endpoint,
    sender: http1::SendRequest<Full<Bytes>>,
    connection: Connection,
}

impl Session {
    pub async fn open(endpoint: Endpoint, stream: Box<dyn Stream>) -> Result<Self, String> {
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(|error| error.to_string())?;
        Ok(Self { endpoint, sender, connection: Connection(Some(Box::new(connection))) })
    }

    /// Sends a POST and reads the whole response. The server may be silent for up to `patience`. After an error the
    /// session is unusable, and the server may have received the request.
    pub async fn post(
        &mut self,
        bearer: &str,
        body: Bytes,
        bytes_max: usize,
        patience: Duration,
    ) -> Result<Answer, String> {
        let Self { endpoint, sender, connection } = self;
        let upload_s = body.len() as u64 / BYTES_PER_S_MIN;
        let failed = |error: &dyn std::fmt::Display| format!("{}:{}: {error}", endpoint.host, endpoint.port);
        let request = Request::post(endpoint.uri.path())
            .header(header::HOST, endpoint.uri.authority().map_or("", |authority| authority.as_str()))
            .header(header::AUTHORIZATION, format!("Bearer {bearer}"))
            .header(header::CONTENT_TYPE, "application/octet-stream");
        let request = request.body(Full::new(body)).map_err(|error| failed(&error))?;
        let sent = connection.drive(async {
            sender.ready().await?;
            sender.send_request(request).await
        });
        let response = timeout(patience + Duration::from_secs(upload_s), sent).await;
        let response = response.map_err(|_late| failed(&"no answer"))?.map_err(|error| failed(&error))?;
        let retry_after = retry_after(response.headers());
        let status = response.status();
        let mut body = response.into_body();
        let mut all = Vec::new();
        let stalled = |_late| failed(&"the answer stopped");
        while let Some(frame) = timeout(patience, connection.drive(body.frame())).await.map_err(stalled)? {
            all.extend_from_slice(&frame.map_err(|error| failed(&error))?.into_data().unwrap_or_default());
            if all.len() > bytes_max {
                return Err(failed(&"the answer is too large"));
            }
        }
        Ok(Answer { status, body: all, retry_after })
    }
}
