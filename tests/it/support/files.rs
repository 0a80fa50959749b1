//! Uploads and downloads files.

use std::io;

use futures_util::stream;
use http_body_util::{BodyExt, StreamBody};
use hyper::Method;
use hyper::body::{Bytes, Frame};
use ringfort::cli::client::{Client, NodeResponse};
use ringfort_base::{checksum, codec, rng};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::support::metrics::metric;
use crate::support::{Node, Reply, call, eventually};

pub const FILE: &str = "/v1/files/firmware/a.img";
pub const MIB: usize = 1 << 20;

pub fn noise(len: usize) -> Bytes {
    let mut bytes = vec![0; len];
    rng::fill(&mut bytes).unwrap();
    bytes.into()
}

pub fn sha256(bytes: &[u8]) -> String {
    codec::hex(&checksum::sha256(&[bytes]))
}

/// A node with the file bucket `firmware`.
pub async fn start() -> (tempfile::TempDir, Node) {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    assert_eq!(
        call(
            &node.owner(),
            "PUT",
            "/v1/buckets/firmware",
            &[],
            r#"{"kind":"file"}"#
        )
        .await
        .status,
        201
    );
    (dir, node)
}

pub async fn get(client: &Client, path: &str) -> Reply {
    call(client, "GET", path, &[], "").await
}

/// Returns the ETag.
pub async fn put(client: &Client, path: &str, bytes: &Bytes) -> String {
    let reply = call(client, "PUT", path, &[], bytes.clone()).await;
    assert_eq!(
        reply.header("etag"),
        Some(&*format!("\"{}\"", sha256(bytes))),
        "{reply:?}"
    );
    reply.header("etag").unwrap().to_owned()
}

pub async fn until_metric(client: &Client, name: &str, value: u64) {
    eventually(&format!("{name} {value}"), async || {
        let found = metric(client, name).await;
        assert!(
            found <= value || !name.ends_with("_total"),
            "{name} is {found}, and so past {value}"
        );
        (found == value).then_some(())
    })
    .await;
}

/// The rest of a body; `None` if it breaks off.
pub async fn rest_of(mut answer: NodeResponse) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    while let Some(piece) = answer.read_chunk().await.ok()? {
        body.extend_from_slice(&piece);
    }
    Some(body)
}

/// An upload whose body the test sends piece by piece.
pub struct OpenUpload {
    pub body: mpsc::Sender<io::Result<Frame<Bytes>>>,
    pub answer: JoinHandle<Option<Reply>>,
}

impl OpenUpload {
    pub async fn begin(
        client: &Client,
        path: &str,
        headers: &'static [(&str, &str)],
        first: Bytes,
    ) -> Self {
        let (body, mut pieces) = mpsc::channel(1);
        let sent =
            StreamBody::new(stream::poll_fn(move |context| pieces.poll_recv(context))).boxed();
        let client = client.clone();
        let path = path.to_owned();
        let answer = tokio::spawn(async move {
            Some(Reply::read(client.send(Method::PUT, &path, headers, sent).await.ok()?).await)
        });
        body.send(Ok(Frame::data(first))).await.unwrap();
        Self { body, answer }
    }

    pub async fn finish(self) -> Reply {
        drop(self.body);
        self.answer.await.unwrap().unwrap()
    }

    pub async fn break_off(self) {
        self.body
            .send(Err(io::ErrorKind::BrokenPipe.into()))
            .await
            .unwrap();
        assert!(self.answer.await.unwrap().is_none());
    }
}

/// Waits until the live chunks have this size. Only the console shows it.
pub async fn until_chunks(client: &Client, size: &str) {
    eventually(size, async || {
        get(client, "/data")
            .await
            .text()
            .contains(&format!(">{size}<"))
            .then_some(())
    })
    .await;
}
