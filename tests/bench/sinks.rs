//! What a push sink costs the writes of a strong bucket, with its delivery to a receiver that
//! discards the events.

use std::cell::Cell;
use std::path::Path;

use hyper::Method;
use tokio::io::{self, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::clients::{Http, VALUE_BYTES};
use crate::objects::rate;
use crate::ringfort::Ringfort;
use crate::scale::until_idle;
use crate::{compare, setting};

async fn discard(mut stream: BufReader<TcpStream>) -> io::Result<()> {
    let mut line = String::new();
    let mut length = 0;
    while stream.read_line(&mut line).await? > 0 {
        if let Some(told) = line.to_lowercase().strip_prefix("content-length:") {
            length = told.trim().parse().unwrap();
        } else if line == "\r\n" {
            io::copy(&mut (&mut stream).take(length), &mut io::sink()).await?;
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await?;
        }
        line.clear();
    }
    Ok(())
}

pub async fn strong(binary: &Path) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let ours = Ringfort::start(binary, 3, None).await;
    ours.run("bucket create sent --kind strong");
    ours.run("bucket create plain --kind strong");
    ours.run(&format!(
        "sink create erp --bucket sent --to http://{}/in",
        listener.local_addr().unwrap()
    ));
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(discard(BufReader::new(stream)));
        }
    });
    let writes = Cell::new(0);
    let write = async |client: &mut Http, bucket: &str| {
        let path = format!(
            "/v1/kv/{bucket}/{}",
            writes.replace(writes.get() + 1) % 10_000
        );
        client
            .send(Method::PUT, &path, vec![b'v'; VALUE_BYTES].into())
            .await
            .map(drop)
    };
    let mut with = Vec::new();
    let mut without = Vec::new();
    for _ in 0..setting("ROUNDS", 5) {
        without.push(rate(&ours, async |client, _| write(client, "plain").await).await);
        with.push(rate(&ours, async |client, _| write(client, "sent").await).await);
        ours.processes
            .until("an empty backlog", async || {
                ours.run("sink ls").contains("idle").then_some(())
            })
            .await;
        until_idle(&ours).await;
    }
    compare(
        "strong writes a second with a sink",
        &with,
        "without",
        &without,
    );
}
