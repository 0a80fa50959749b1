//! Serves data to a source and waits for its import.

use ringfort::cli::client::Client;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use crate::support::api::get;
use crate::support::eventually;

/// Waits until a source has at least this many runs and nothing left to do.
pub async fn settled(client: &Client, name: &str, runs: usize) -> Value {
    eventually("the end of a run", async || {
        let source = get(client, &format!("sources/{name}")).await;
        (source["runs"].as_array()?.len() >= runs
            && ["idle", "paused"].contains(&source["state"].as_str()?))
        .then_some(source)
    })
    .await
}

/// Answers every request with these bytes, and hangs up.
pub async fn server_that_says(response: impl Into<Vec<u8>>) -> String {
    let response = response.into();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/rows", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let mut head = String::new();
            let mut stream = BufReader::new(stream);
            while stream.read_line(&mut head).await.unwrap_or(0) > 2 {}
            let _gone = stream.write_all(&response).await;
        }
    });
    url
}
