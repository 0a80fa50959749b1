//! An HTTP server that mocks all external servers that an app calls during `ringfort app test`. It
//! passes each request to the running JavaScript test, which supplies the response.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};

use crate::output::Failure;
use ringfort_base::codec;

pub(super) struct MockServer {
    /// The base URL. A request for the mocked server NAME is sent to `{url}/NAME/…`.
    pub(super) url: String,
    listener: TcpListener,
    request_sender: mpsc::Sender<Value>,
    request_receiver: tokio::sync::Mutex<mpsc::Receiver<Value>>,
    next_request_id: AtomicU64,
    /// The requests that wait for the test's response, by ID.
    pending_requests: Mutex<BTreeMap<u64, oneshot::Sender<MockResponse>>>,
}

#[derive(Deserialize)]
pub(super) struct MockResponse {
    id: u64,
    /// The HTTP status. It is 0 if the test returned JavaScript's `Response.error()`, in which case
    /// the connection is closed without a response.
    status: u16,
    headers: Vec<(String, String)>,
    /// The body in base64.
    body: String,
}

fn mock_server_failure(error: std::io::Error) -> Failure {
    Failure::io("the mock server", &error)
}

impl MockServer {
    pub(super) async fn bind() -> Result<Self, Failure> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
            .await
            .map_err(mock_server_failure)?;
        let url = format!(
            "http://{}",
            listener.local_addr().map_err(mock_server_failure)?
        );
        let (request_sender, request_receiver) = mpsc::channel(1);
        Ok(Self {
            url,
            listener,
            request_sender,
            request_receiver: request_receiver.into(),
            next_request_id: AtomicU64::new(0),
            pending_requests: Mutex::default(),
        })
    }

    pub(super) async fn serve(&self) -> Failure {
        let service = service_fn(|request| async {
            self.relay_to_test(request)
                .await
                .ok_or("the mock closes the connection")
        });
        let mut connections = FuturesUnordered::new();

        loop {
            tokio::select! {
                accepted = self.listener.accept() => match accepted {
                    Ok((stream, _)) => {
                        connections.push(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
                    }
                    Err(error) => return mock_server_failure(error),
                },
                Some(_connection_result) = connections.next() => {}
            }
        }
    }

    pub(super) async fn next_request(&self) -> Value {
        self.request_receiver
            .lock()
            .await
            .recv()
            .await
            .unwrap_or_default()
    }

    pub(super) fn respond(&self, response: MockResponse) {
        if let Some(response_sender) = self.pending_requests.lock().remove(&response.id) {
            let _send_result = response_sender.send(response);
        }
    }

    /// Passes a request to the test, and waits for the test's response. Returns `None` if the
    /// connection is to be closed without a response.
    async fn relay_to_test(&self, request: Request<Incoming>) -> Option<Response<Full<Bytes>>> {
        let (head, body) = request.into_parts();
        let target = head.uri.path_and_query()?.as_str().strip_prefix('/')?;
        let (server_name, path) = target.split_at(target.find(['/', '?']).unwrap_or(target.len()));
        let headers = Vec::from_iter(
            head.headers
                .iter()
                .map(|(name, value)| (name.as_str(), value.to_str().ok())),
        );
        let body = codec::base64(&body.collect().await.ok()?.to_bytes());

        let id = self.next_request_id.fetch_add(1, Ordering::Relaxed);
        let (response_sender, response_receiver) = oneshot::channel();
        self.pending_requests.lock().insert(id, response_sender);
        let method = head.method.as_str();
        let request = json!({ "id": id, "server": server_name, "method": method, "path": path, "headers": headers, "body": body });
        self.request_sender.send(request).await.ok()?;

        let MockResponse {
            status,
            headers,
            body,
            ..
        } = response_receiver.await.ok()?;
        let builder = headers.into_iter().fold(
            Response::builder().status(status),
            |builder, (name, value)| builder.header(name, value.as_bytes()),
        );
        builder.body(codec::from_base64(&body)?.into()).ok()
    }
}
