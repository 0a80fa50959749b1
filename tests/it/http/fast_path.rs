//! The fast HTTP path and hyper give equal responses. `RINGFORT_SEED` and `RINGFORT_CASES` vary the
//! requests.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};

use serde_json::Value;

use crate::support::timing::setting;
use crate::support::wire::{Random, prepare};
use crate::support::{Node, TIMEOUT, call};

const ORIGIN: &str = "https://panel.example";

#[derive(Debug, PartialEq)]
struct Response {
    status_line: String,
    /// Sorted, with repetitions.
    headers: Vec<(String, String)>,
    body: String,
}

impl Response {
    fn read(stream: &mut BufReader<TcpStream>) -> Self {
        let mut lines = stream
            .lines()
            .map(Result::unwrap)
            .take_while(|line| !line.is_empty());
        let status_line = lines
            .next()
            .expect("the node closed the connection without a response");
        let field = |line: String| {
            line.split_once(": ")
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
        };
        let mut headers: Vec<_> = lines.map(|line| field(line).unwrap()).collect();
        headers.sort();
        let length = headers
            .iter()
            .find(|(name, _)| name.eq_ignore_ascii_case("content-length"));
        let mut body = vec![0; length.map_or(0, |(_, length)| length.parse().unwrap())];
        stream.read_exact(&mut body).unwrap();
        Self {
            status_line,
            headers,
            body: String::from_utf8(body).unwrap(),
        }
    }

    /// Blanks what differs between any two requests: times, the request's id, and the version that
    /// a write made.
    fn comparable(mut self) -> Self {
        let document: Value = serde_json::from_str(&self.body).unwrap_or_default();
        let varying: &[&str] = if document["outcome"] == "ok" {
            &["at", "context"]
        } else {
            &["request_id"]
        };
        let before = self.body.len();
        for text in varying
            .iter()
            .filter_map(|member| document[member].as_str())
        {
            self.body = self.body.replace(text, "");
        }
        for (name, value) in &mut self.headers {
            match name.to_lowercase().as_str() {
                "date" | "ringfort-expires-in-ms" => value.clear(),
                "content-length" => {
                    *value =
                        (value.parse::<usize>().unwrap() + self.body.len() - before).to_string()
                }
                _ => {}
            }
        }
        self
    }
}

/// Sends a request on a new connection. The fast path gets it, unless an earlier request gave the
/// connection to hyper.
fn exchange(url: &str, request: &str, through_hyper: bool, half_closes: bool) -> Response {
    let mut to = TcpStream::connect(url.trim_start_matches("http://")).unwrap();
    to.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut from = BufReader::new(to.try_clone().unwrap());
    if through_hyper {
        to.write_all(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
            .unwrap();
        assert_eq!(Response::read(&mut from).status_line, "HTTP/1.1 200 OK");
    }
    to.write_all(request.as_bytes()).unwrap();
    if half_closes {
        to.shutdown(Shutdown::Write).unwrap();
    }
    let response = Response::read(&mut from);
    let _closed_already = to.shutdown(Shutdown::Write);
    assert_eq!(
        from.fill_buf().unwrap(),
        b"",
        "bytes follow the response to {request}"
    );
    response.comparable()
}

/// The first choice half of the time, so that many requests are valid.
fn pick<'a>(random: &mut Random, choices: &[&'a str]) -> &'a str {
    let count = choices.len() as u64;
    choices
        .get(random.below(2 * count) as usize)
        .unwrap_or(&choices[0])
}

fn request(random: &mut Random, token: &str, etag: &str) -> String {
    let method = pick(random, &["GET", "PUT", "PUT", "DELETE"]);
    // Writes go to other keys, so that the prepared values stay.
    let target = if method == "GET" {
        pick(
            random,
            &[
                "b/small", "b/large", "b/empty", "b/w", "b/none", "s/two", "b", "b/", "", "none/k",
                "b/%zz",
            ],
        )
    } else {
        pick(
            random,
            &["b/w", "b/%C3%A4/x", "b", "b/", "", "/k", "none/k", "B!/k"],
        )
    };
    let query = pick(
        random,
        &[
            "",
            "?",
            "#part",
            "?limit=1",
            "?r=9",
            "?ttl=1h",
            "?consistency=local",
            "?sibling=0",
        ],
    );
    let host = pick(
        random,
        &[
            "Host: localhost\r\n",
            "host:127.0.0.1 \r\n",
            "",
            "Host: other.example\r\n",
        ],
    );
    let token = pick(random, &[token, token, token, "wrong"]);
    let mut head = format!(
        "{method} /v1/kv/{target}{query} HTTP/1.1\r\n{host}Authorization: Bearer {token}\r\n"
    );
    for field in [
        &format!("If-None-Match: {etag}"),
        &format!("Origin: {ORIGIN}"),
        "If-None-Match: *",
        "Connection: Keep-Alive",
        "Accept: text/html",
        "Content-Type: text/html",
        "Content-Encoding: gzip",
        "X-Empty:",
        "X-Text: \u{e4}\t",
    ] {
        if random.below(6) == 0 {
            head.extend([field, "\r\n"]);
        }
    }
    if method != "PUT" && random.below(8) > 0 {
        return head + "\r\n";
    }
    let body = "v".repeat((random.below(3) * random.below(3000)) as usize);
    let padding = pick(random, &[" ", "0"]).repeat(if random.below(4) == 0 {
        random.below(80) as usize
    } else {
        1
    });
    format!("{head}Content-Length:{padding}{}\r\n\r\n{body}", body.len())
}

#[tokio::test]
async fn the_fast_path_and_hyper_give_equal_responses() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start_with(
        &dir.path().join("node"),
        &[],
        &[("RINGFORT_CORS_ORIGINS", ORIGIN)],
    )
    .await;
    let token = prepare(&node, "b").await;
    let url = node.url().await;
    let owner = node.owner();
    call(
        &owner,
        "PUT",
        "/v1/buckets/s",
        &[("content-type", "application/json")],
        r#"{"kind":"siblings"}"#,
    )
    .await;
    for (key, bytes) in [
        ("b/small", 5),
        ("b/large", 300_000),
        ("b/empty", 0),
        ("s/two", 1),
        ("s/two", 2),
    ] {
        let beside: &[_] = if key == "s/two" {
            &[("ringfort-context", "none")]
        } else {
            &[]
        };
        assert_eq!(
            call(
                &owner,
                "PUT",
                &format!("/v1/kv/{key}"),
                beside,
                "x".repeat(bytes)
            )
            .await
            .status,
            200
        );
    }
    let small = call(&owner, "GET", "/v1/kv/b/small", &[], "").await;
    let seed = setting("RINGFORT_SEED", 0x5eed);
    let mut random = Random(seed);
    let mut statuses = BTreeSet::new();
    for case in 0..setting("RINGFORT_CASES", 1000) {
        let request = request(&mut random, &token, small.header("etag").unwrap());
        let half_closes = random.below(4) == 0;
        let [fast, hyper] =
            [false, true].map(|through_hyper| exchange(&url, &request, through_hyper, half_closes));
        assert_eq!(fast, hyper, "seed {seed}, case {case}: {request}");
        statuses.insert(fast.status_line[9..12].parse::<u16>().unwrap());
    }
    assert!(
        statuses.is_superset(&[200, 300, 304, 400, 401, 404, 405, 421, 422].into()),
        "only {statuses:?}"
    );
}

#[tokio::test]
async fn a_client_that_half_closes_gets_its_receipt() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("node")).await;
    let token = prepare(&node, "b").await;
    let url = node.url().await;
    let head =
        format!("PUT /v1/kv/b/k HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n");
    for through_hyper in [false, true].repeat(20) {
        let response = exchange(
            &url,
            &format!("{head}Content-Length: 1\r\n\r\nv"),
            through_hyper,
            true,
        );
        assert_eq!(response.status_line, "HTTP/1.1 200 OK");
    }
}
