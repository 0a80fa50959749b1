//! The calls of etcd's gRPC API that the benchmarks need. The field numbers are those of etcd's
//! `rpc.proto`.
#![expect(clippy::disallowed_methods, reason = "no part of a node")]

use http_body_util::{BodyExt, Full};
use hyper::Request;
use hyper::body::Bytes;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;

/// One HTTP/2 connection; its clones share it.
#[derive(Clone)]
pub struct Channel(http2::SendRequest<Full<Bytes>>);

impl Channel {
    pub async fn open(port: u16) -> Option<Self> {
        let stream = TcpStream::connect(("127.0.0.1", port)).await.ok()?;
        stream.set_nodelay(true).unwrap();
        let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
            .await
            .ok()?;
        tokio::spawn(connection);
        Some(Self(sender))
    }

    pub async fn call(&mut self, method: &str, message: &[u8]) -> Option<Bytes> {
        let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
        let request = Request::post(format!("http://127.0.0.1/etcdserverpb.{method}"));
        let request = request
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        self.0.ready().await.ok()?;
        let answer = self
            .0
            .send_request(request.body(Full::from(frame)).unwrap())
            .await
            .ok()?;
        let whole = answer.into_body().collect().await.ok()?;
        (whole.trailers()?.get("grpc-status")? == "0").then(|| whole.to_bytes().slice(5..))
    }

    pub async fn put(&mut self, key: &str, value: &[u8]) -> Option<()> {
        self.call("KV/Put", &put_request(key, value))
            .await
            .map(drop)
    }

    /// A linearizable read. Returns how many values it found.
    pub async fn get(&mut self, key: &str) -> Option<u64> {
        Some(number_at(
            &self.call("KV/Range", &field(1, key.as_bytes())).await?,
            &[4],
        ))
    }

    /// A transaction that puts the value if the key's `mod_revision` is this one (0: absent).
    /// Returns the new one.
    pub async fn swap(&mut self, key: &str, revision: u64, value: &[u8]) -> Option<u64> {
        const TARGET_IS_MOD: [u8; 2] = [2 << 3, 2];
        let compare = [
            &TARGET_IS_MOD[..],
            &field(3, key.as_bytes()),
            &[6 << 3],
            &varint(revision),
        ]
        .concat();
        let transaction = [
            field(1, &compare),
            field(2, &field(2, &put_request(key, value))),
        ]
        .concat();
        let answer = self.call("KV/Txn", &transaction).await?;
        (number_at(&answer, &[2]) == 1).then(|| number_at(&answer, &[1, 3]))
    }
}

fn put_request(key: &str, value: &[u8]) -> Vec<u8> {
    [field(1, key.as_bytes()), field(2, value)].concat()
}

fn varint(mut number: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
    bytes
}

fn field(tag: u8, bytes: &[u8]) -> Vec<u8> {
    [&[tag << 3 | 2][..], &varint(bytes.len() as u64), bytes].concat()
}

fn take_varint(bytes: &mut &[u8]) -> u64 {
    let last = bytes.iter().position(|byte| *byte < 0x80).unwrap();
    bytes
        .split_off(..=last)
        .unwrap()
        .iter()
        .rev()
        .fold(0, |number, byte| number << 7 | u64::from(byte & 0x7f))
}

/// The number behind a path of tags; 0 if it is absent, as protobuf has it.
pub fn number_at(mut message: &[u8], path: &[u64]) -> u64 {
    while !message.is_empty() {
        let head = take_varint(&mut message);
        let number = take_varint(&mut message);
        let inner = (head & 7 == 2).then(|| message.split_off(..number as usize).unwrap());
        if head >> 3 == path[0] {
            return inner.map_or(number, |inner| number_at(inner, &path[1..]));
        }
    }
    0
}
