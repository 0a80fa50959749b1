//! Sends requests to a node, and checks each response against the OpenAPI document.

use hyper::Method;
use ringfort::base::redact::Redacted;
use ringfort::cli::client::{Client, NodeResponse, Target};
use ringfort::cli::output::Failure;
use ringfort::net::client::full_body;
use serde_json::Value;

use crate::support::openapi;

/// A request; panics where there is no answer at all.
pub async fn send(
    client: &Client,
    method: Method,
    path: &str,
    headers: &[(&str, &str)],
    body: impl Into<hyper::body::Bytes>,
) -> NodeResponse {
    client
        .send(method, path, headers, full_body(body))
        .await
        .map_err(|failure| failure.message)
        .unwrap()
}

/// A client of any node over TCP.
pub fn client(url: &str, token: Option<&str>) -> Client {
    let target = Target::parse(url)
        .map_err(|failure| failure.message)
        .unwrap();
    Client::new(target, token.map(|token| Redacted::new(token.to_owned())))
}

/// A whole answer.
pub struct Reply {
    pub status: u16,
    pub headers: hyper::HeaderMap,
    pub body: Vec<u8>,
}

impl std::fmt::Debug for Reply {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let begin = self
            .body
            .get(..self.body.len().min(500))
            .unwrap_or_default();
        write!(
            f,
            "{} {:?} {}",
            self.status,
            self.headers,
            String::from_utf8_lossy(begin)
        )
    }
}

impl Reply {
    pub async fn read(mut answer: NodeResponse) -> Self {
        let mut body = Vec::new();
        while let Some(piece) = answer
            .read_chunk()
            .await
            .map_err(|failure| failure.message)
            .unwrap()
        {
            body.extend_from_slice(&piece);
        }
        Self {
            status: answer.head.status.as_u16(),
            headers: answer.head.headers.clone(),
            body,
        }
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// `Ringfort-Context`.
    pub fn context(&self) -> &str {
        self.header("ringfort-context")
            .unwrap_or_else(|| panic!("no context in {self:?}"))
    }

    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }

    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error} in {self:?}"))
    }

    /// Status and stable code of a refusal, which must be a whole problem document.
    pub fn problem(&self) -> (u16, String) {
        let document = self.json();
        assert_eq!(
            self.header("content-type"),
            Some("application/problem+json"),
            "{document}"
        );
        for member in ["type", "title", "code", "detail", "request_id"] {
            assert!(
                document[member]
                    .as_str()
                    .is_some_and(|text| !text.is_empty()),
                "no {member} in {document}"
            );
        }
        assert_eq!(document["status"], self.status);
        (self.status, document["code"].as_str().unwrap().to_owned())
    }
}

/// A request and its whole answer, which must fit the OpenAPI document.
pub async fn call(
    client: &Client,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: impl Into<hyper::body::Bytes>,
) -> Reply {
    let reply = Reply::read(send(client, method.parse().unwrap(), path, headers, body).await).await;
    openapi::check(method, path, &reply);
    reply
}

/// Requests for JSON that return a refusal as the commands do. The answer must fit the OpenAPI
/// document.
pub trait Ask {
    async fn ask(&self, method: Method, path: &str) -> Result<Value, Failure>;
    async fn tell(&self, method: Method, path: &str, document: &Value) -> Result<Value, Failure>;
}

impl Ask for Client {
    async fn ask(&self, method: Method, path: &str) -> Result<Value, Failure> {
        checked(
            &method,
            path,
            self.send(method.clone(), path, &[], full_body("")).await?,
        )
        .await
    }

    async fn tell(&self, method: Method, path: &str, document: &Value) -> Result<Value, Failure> {
        let headers = [("content-type", "application/json")];
        checked(
            &method,
            path,
            self.send(
                method.clone(),
                path,
                &headers,
                full_body(document.to_string()),
            )
            .await?,
        )
        .await
    }
}

async fn checked(method: &Method, path: &str, answer: NodeResponse) -> Result<Value, Failure> {
    let reply = Reply {
        status: answer.head.status.as_u16(),
        headers: answer.head.headers.clone(),
        body: answer.bytes().await?,
    };
    openapi::check(method.as_str(), path, &reply);
    Ok(if reply.body.is_empty() {
        Value::Null
    } else {
        reply.json()
    })
}

pub async fn get(client: &Client, path: &str) -> Reply {
    call(client, "GET", path, &[], "").await
}

#[track_caller]
pub fn assert_refused(reply: &Reply, status: u16, why: &str) {
    assert!(reply.status == status, "{why}: {reply:?}");
    assert!(reply.text().contains(why), "{why}: {reply:?}");
}
