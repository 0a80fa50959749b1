//! Requests the console's data pages and extracts values from their HTML.

use ringfort::cli::client::{Client, escape};
use serde_json::json;

use crate::support::{Node, Reply, call};

/// Keys that break whatever quotes, splits, encodes or draws them carelessly.
pub const HOSTILE: [&[u8]; 22] = [
    b"EDDF",
    b"with space",
    b" edge ",
    b"a/b//c",
    b"../../etc/passwd",
    b"a%2Fb%",
    b"a+b&c=d;e#f?g",
    b"it's \"quoted\" `x` $(touch touched) $HOME ${y}",
    b"back\\slash\\n",
    b"line\nfeed\r\ttab",
    b"\0",
    b"\xff\xfe\x80",
    b"<script>alert(1)</script>",
    b"\"><img src=x onerror=alert(1)>",
    b"--option",
    b"{json: [1]} {token} %d %s",
    b"\xc3\xa9\xe4\xb8\xad\xf0\x9f\x98\x80",
    b"\xe2\x80\xaegpj.exe",
    b"new",
    b"\xed\xa0\x80",
    b"/",
    b"*/ // # <!-- --> ]]>",
];

pub async fn node(dir: &tempfile::TempDir) -> (Node, Client) {
    let node = Node::start(&dir.path().join("data")).await;
    for (name, kind) in [("s", "siblings"), ("l", "lww")] {
        let path = format!("/v1/buckets/{name}");
        let document = json!({ "kind": kind }).to_string();
        assert_eq!(
            call(&node.owner(), "PUT", &path, &[], document)
                .await
                .status,
            201
        );
    }
    let client = node.client("person", &["data"]).await;
    (node, client)
}

pub async fn get(client: &Client, path: &str) -> Reply {
    call(client, "GET", path, &[], "").await
}

/// A page that is there.
pub async fn page(client: &Client, path: &str) -> String {
    let reply = get(client, path).await;
    assert_eq!(reply.status, 200, "{path}: {}", reply.text());
    reply.text().to_owned()
}

/// Follows the answer to a form, as a browser does.
pub async fn landed(client: &Client, reply: Reply) -> String {
    assert_eq!(reply.status, 303, "{}", reply.text());
    page(client, reply.header("location").unwrap()).await
}

pub fn unescape(html: &str) -> String {
    let mut text = html.to_owned();
    for (entity, letter) in [
        ("&#60;", "<"),
        ("&#62;", ">"),
        ("&#34;", "\""),
        ("&#39;", "'"),
        ("&#x27;", "'"),
        ("&#38;", "&"),
    ] {
        text = text.replace(entity, letter);
    }
    text
}

/// What stands between two marks.
pub fn between<'h>(html: &'h str, from: &str, to: &str) -> Option<&'h str> {
    let (_, rest) = html.split_once(from)?;
    rest.split_once(to).map(|(inner, _)| inner)
}

pub fn attribute(tag: &str, name: &str) -> Option<String> {
    between(tag, &format!(" {name}=\""), "\"").map(unescape)
}

pub fn value_path(bucket: &str, key: &[u8]) -> String {
    format!("/v1/kv/{bucket}/{}", escape(key))
}

/// Stores a value as a writer that has read nothing.
pub async fn put(client: &Client, bucket: &str, key: &[u8], content_type: &str, body: &[u8]) {
    let headers = [("content-type", content_type), ("ringfort-context", "none")];
    let stored = call(
        client,
        "PUT",
        &value_path(bucket, key),
        &headers,
        body.to_vec(),
    )
    .await;
    assert_eq!(stored.status, 200, "{stored:?}");
}

pub async fn stored(client: &Client, bucket: &str, key: &[u8]) -> Reply {
    get(client, &value_path(bucket, key)).await
}

/// The keys of a page, from their addresses.
pub fn keys_of(html: &str) -> Vec<Vec<u8>> {
    let links = html.split("class=\"keyname mono\" href=\"").skip(1);
    let key = |link: &str| {
        let address = unescape(link.split('"').next().unwrap());
        ringfort::http::path::percent_decode(address.split_once("?k=").unwrap().1).unwrap()
    };
    links.map(key).collect()
}

pub fn turn(html: &str, rel: &str) -> Option<String> {
    between(html, &format!("rel=\"{rel}\" href=\""), "\"").map(unescape)
}
