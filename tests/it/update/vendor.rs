//! The vendor's list of releases, and servers that never answer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use hyper::Method;
use ringfort::net::client::full_body;
use ringfort::runtime::program::TARGET;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use crate::support::apps::set;
use crate::support::node::GRACE_EXPIRED;
use crate::support::timing::assert_within;
use crate::support::update::{ends, release, trusted};
use crate::support::{Node, call, eventually};

const FORM: (&str, &str) = ("content-type", "application/x-www-form-urlencoded");

/// Serves files by their paths, and redirects `/moved` to `/new/list.json`. Returns its port.
async fn server(files: BTreeMap<String, Vec<u8>>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        loop {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await.unwrap() > 0 {}
            let path = head.split([' ', '?']).nth(1).unwrap_or_default();
            let (status, body) = match files.get(path) {
                Some(body) => ("200 OK", &body[..]),
                None if path == "/moved" => {
                    ("302 Found\r\nlocation: /new/list.json?sig=a/b", &[][..])
                }
                None => ("404 Not Found", &[][..]),
            };
            let head = format!(
                "HTTP/1.1 {status}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
                body.len()
            );
            stream
                .write_all(&[head.as_bytes(), body].concat())
                .await
                .unwrap();
        }
    });
    port
}

async fn machine(dir: &std::path::Path, more: &[(&str, &str)]) -> Node {
    let keys = trusted(dir);
    let environment = [
        ("RINGFORT_UPDATE_KEYS", keys.to_str().unwrap()),
        ("RINGFORT_TEST_PROBATION", "3"),
    ];
    Node::start_with(&dir.join("data"), &[], &[&environment, more].concat()).await
}

#[tokio::test]
async fn a_moved_list_is_followed_without_any_authorities_and_pre_releases_are_taken_only_on_request()
 {
    let dir = tempfile::tempdir().unwrap();
    let names = ["9.0.0", "9.1.0-rc.1"];
    let listed =
        names.map(|name| json!({ "version": name, "assets": [{ "name": TARGET, "url": name }] }));
    let mut files =
        BTreeMap::from(names.map(|name| (format!("/new/{name}"), release(dir.path(), name, ""))));
    files.insert(
        "/new/list.json".to_owned(),
        json!({ "schema": 1, "releases": listed })
            .to_string()
            .into_bytes(),
    );
    let url = format!("http://127.0.0.1:{}/moved", server(files).await);
    let none = [("SSL_CERT_FILE", "/dev/null"), ("SSL_CERT_DIR", "/nowhere")];
    let node = machine(
        dir.path(),
        &[("RINGFORT_UPDATE_URL", &url), none[0], none[1]],
    )
    .await;
    for (query, name) in ["", "?pre_releases=true"].into_iter().zip(names) {
        let fetched = call(
            &node.owner(),
            "POST",
            &format!("/v1/update/fetch{query}"),
            &[],
            "",
        )
        .await;
        assert_eq!(fetched.json()["update"]["release"], name, "{fetched:?}");
        assert_eq!(ends(&node, &["complete", "stopped"]).await["release"], name);
    }
}

#[tokio::test]
async fn a_checked_release_begins_only_while_the_list_has_it() {
    let dir = tempfile::tempdir().unwrap();
    let list = |releases| {
        json!({ "schema": 1, "releases": releases })
            .to_string()
            .into_bytes()
    };
    let listed = json!([{ "version": "9.0.0", "assets": [{ "name": TARGET, "url": "file" }] }]);
    let files = [
        ("/with", list(listed)),
        ("/without", list(json!([]))),
        ("/file", release(dir.path(), "9.0.0", "")),
    ];
    let port = server(files.map(|(path, body)| (path.to_owned(), body)).into()).await;

    let node = machine(dir.path(), &[]).await;
    let use_list = async |name| {
        set(
            &node.owner(),
            "update_url",
            &format!("http://127.0.0.1:{port}/{name}"),
        )
        .await
    };
    let post = async |path, body| {
        call(&node.owner(), "POST", path, &[FORM], body)
            .await
            .status
    };

    for (check, body) in [
        ("/v1/hub/offers/release/check", "{}"),
        ("/settings/updates/order", "order=fetch"),
    ] {
        use_list("with").await;
        assert!(post(check, body).await < 400, "{check}");

        for (list, status) in [("without", 409), ("missing", 422)] {
            use_list(list).await;
            assert_eq!(
                post("/v1/update/resume", "").await,
                status,
                "{check} {list}"
            );
        }
    }

    use_list("with").await;
    assert_eq!(post("/v1/update/resume", "").await, 200);
}

#[tokio::test]
async fn an_error_shows_no_secret_of_the_address() {
    let dir = tempfile::tempdir().unwrap();
    let url = format!(
        "http://site:S3cret@127.0.0.1:{}/list.json?sig=S3cret",
        server(BTreeMap::new()).await
    );
    let node = machine(dir.path(), &[("RINGFORT_UPDATE_URL", &url)]).await;
    let failed = call(&node.owner(), "POST", "/v1/update/fetch", &[], "").await;
    assert!(failed.status == 422, "{failed:?}");
    assert!(failed.text().contains("404"), "{failed:?}");
    assert!(!failed.text().contains("S3cret"), "{failed:?}");
    assert!(!node.log().contains("S3cret"), "{failed:?}");
}

/// Sends a first line that never ends, so that no read timeout frees an HTTP or SMTP client.
async fn stall(mut stream: tokio::net::TcpStream) -> std::io::Result<()> {
    stream.write_all(b"HTTP/1.1 200 ").await?;
    loop {
        tokio::time::sleep(Duration::from_secs(1)).await;
        stream.write_all(b".").await?;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_vendor_and_a_stalled_relay_hold_up_neither_an_upload_nor_a_stop() {
    let dir = tempfile::tempdir().unwrap();
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let calls = Arc::new(AtomicUsize::new(0));
    let address = silent.local_addr().unwrap();
    let counted = Arc::clone(&calls);
    tokio::spawn(async move {
        loop {
            tokio::spawn(stall(silent.accept().await.unwrap().0));
            counted.fetch_add(1, Ordering::Relaxed);
        }
    });
    let url = format!("http://{address}/list.json");
    let relay = format!("smtp://{address}");
    let outside = [
        ("RINGFORT_UPDATE_URL", &*url),
        ("RINGFORT_MAIL_SERVER", &relay),
        ("RINGFORT_MAIL_TO", "support@vendor.example"),
    ];
    let mut node = machine(dir.path(), &outside).await;
    for path in ["/v1/update/fetch", "/v1/mail/test"] {
        let owner = node.owner();
        tokio::spawn(async move {
            owner
                .send(Method::POST, path, &[], full_body(""))
                .await
                .is_ok()
        });
    }
    eventually("both wait", async || {
        (calls.load(Ordering::Relaxed) >= 2).then_some(())
    })
    .await;
    let looked = call(
        &node.owner(),
        "POST",
        "/v1/update?wait=true",
        &[],
        release(dir.path(), "9.0.0", ""),
    )
    .await;
    assert_eq!(looked.status, 202, "{looked:?}");
    let began = Instant::now();
    kill_process(Pid::from_raw(node.pid()).unwrap(), Signal::TERM).unwrap();
    // Give up before the request to the vendor reaches its own timeout of a minute.
    let status = node.wait_until(began + Duration::from_secs(45));
    assert!(
        status.is_some_and(|status| status.success()),
        "{status:?}\n{}",
        node.log()
    );
    assert!(
        node.log().contains(GRACE_EXPIRED),
        "the requests ended before the stop:\n{}",
        node.log()
    );
    assert_within(15, began.elapsed(), "the stop");
}
