//! What a site sends to its hub, and how it bears a hub that fails.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ringfort_base::{checksum, codec};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::support::api::{ask, get};
use crate::support::apps::{Vendor, apply, reports, set};
use crate::support::bundle::unpacked;
use crate::support::cluster::free_ports;
use crate::support::console::Browser;
use crate::support::hub::{Hub, WORKING, until_view};
use crate::support::queues::until_alarm;
use crate::support::timing::eventually_within;
use crate::support::{Node, call, cli, eventually, mail};

const TOKEN: &str = "header.claims.signature-of-the-site";
/// Its message and its log quote the request.
const FAULTY: &str = "function price(reading) { console.log(reading); throw new Error(reading); }
export default { fetch: async (request) => price(await request.text()) };";

/// Records the body of each request, and sends the response that is set. An empty response never
/// comes.
struct FakeHub {
    url: String,
    response: Arc<Mutex<String>>,
    bodies: Arc<Mutex<Vec<String>>>,
    /// Requests for files, to which the test responds.
    downloads: Arc<Mutex<Vec<TcpStream>>>,
}

impl FakeHub {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://plant-7:{TOKEN}@{}", listener.local_addr().unwrap());
        let hub = Self {
            url,
            response: Arc::default(),
            bodies: Arc::default(),
            downloads: Arc::default(),
        };
        hub.respond("200 OK", r#"{"hub":1}"#);

        let (response, bodies, downloads) = (
            hub.response.clone(),
            hub.bodies.clone(),
            hub.downloads.clone(),
        );
        tokio::spawn(async move {
            let mut stalled = Vec::new();
            loop {
                let mut stream = BufReader::new(listener.accept().await.unwrap().0);
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await.unwrap() > 0
                {
                }
                if head.starts_with("GET /app/offered-file?") {
                    downloads.lock().push(stream.into_inner());
                    continue;
                }

                let length = head
                    .to_lowercase()
                    .lines()
                    .find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
                let mut body = vec![0; length.unwrap_or(0)];
                stream.read_exact(&mut body).await.unwrap();
                bodies.lock().push(String::from_utf8(body).unwrap());

                let response = response.lock().clone();
                let _site_hung_up = stream.write_all(response.as_bytes()).await;
                stalled.extend(response.is_empty().then_some(stream));
            }
        });
        hub
    }

    fn respond(&self, status: &str, body: &str) {
        *self.response.lock() = format!(
            "HTTP/1.1 {status}\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
            body.len()
        );
    }

    fn offer_app(&self, version: &str, package: &[u8]) {
        let offer = json!({ "version": version, "key": "app", "sha256": codec::hex(&checksum::sha256(&[package])) });
        self.respond("200 OK", &json!({ "hub": 1, "app": offer }).to_string());
    }

    async fn next_download(&self) -> TcpStream {
        eventually("the download", async || self.downloads.lock().pop()).await
    }
}

async fn send_file(mut download: TcpStream, file: &[u8]) {
    let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n", file.len());
    download
        .write_all(&[head.as_bytes(), file].concat())
        .await
        .unwrap();
}

async fn fail_once(vendor: &Vendor, site: &Node, version: &str, code: &str, text: &str) {
    vendor.be_trusted_by(&site.owner()).await;
    vendor.write("app.js", code);
    apply(
        &site.owner(),
        vendor.pack_setup(version, "secrets.door = {}"),
    )
    .await;

    let caller = site.client("caller", &["data"]).await;
    assert_eq!(
        call(&caller, "POST", "/app/", &[], text.to_owned())
            .await
            .status,
        500
    );
    reports(&site.owner(), 1).await;
}

#[tokio::test]
async fn the_summary_is_what_the_console_shows_and_has_no_secret_text_or_name() {
    let (vendor, hub) = (Vendor::new(), FakeHub::start().await);
    let site = Node::start_saying(&vendor.path("data"), &[], &["--name", "planted-machine"]).await;
    let owner = site.owner();
    assert_eq!(
        call(&owner, "POST", "/v1/hub/check-in", &[], "")
            .await
            .status,
        409,
        "it is off by default"
    );

    fail_once(&vendor, &site, "1.0.0", FAULTY, "planted-device-text").await;
    assert!(
        ask(
            &owner,
            "PUT",
            "app/secrets/door",
            json!({ "value": "planted-app-secret" })
        )
        .await
        .status
            < 300
    );
    assert_eq!(
        ask(&owner, "PUT", "buckets/planted-bucket", json!({}))
            .await
            .status,
        201
    );
    call(
        &owner,
        "PUT",
        "/v1/kv/planted-bucket/planted-key",
        &[],
        "planted-value",
    )
    .await;
    set(&owner, "hub_url", &hub.url).await;

    let sent = eventually("a check-in", async || hub.bodies.lock().first().cloned()).await;
    for text in ["planted", "127.0.0.1", "signature"] {
        assert!(!sent.contains(text), "{text} in {sent}");
    }
    let sent: Value = serde_json::from_str(&sent).unwrap();
    assert_eq!(
        sent["crashes"][0]["frames"][0]
            .as_str()
            .unwrap()
            .split(' ')
            .next(),
        Some("price"),
        "{sent}"
    );

    let (_, files) = unpacked(&site, json!({})).await;
    let in_bundle: Value = serde_json::from_slice(
        &files
            .iter()
            .find(|(name, _)| name == "summary.json")
            .unwrap()
            .1,
    )
    .unwrap();
    let shown = cli::run(&site, &["bundle", "summary"]).json();
    for summary in [in_bundle, shown] {
        assert!(
            summary
                .as_object()
                .unwrap()
                .keys()
                .eq(sent.as_object().unwrap().keys()),
            "{summary}"
        );
        for field in ["site", "cluster", "app", "crashes"] {
            assert_eq!(summary[field], sent[field]);
        }
    }
    for (name, bytes) in files {
        let text = String::from_utf8_lossy(&bytes);
        assert!(!text.contains("signature-of"), "{name}");
        assert!(!text.contains("[not declared]"), "{name}");
    }

    let page = Browser::signed_in(&site, "reader", &["support"])
        .await
        .page("/support/check-ins")
        .await;
    assert!(page.contains(sent["crashes"][0]["fingerprint"].as_str().unwrap()));
    assert!(!page.contains("signature-of"));
}

#[tokio::test]
async fn check_ins_go_on_during_a_download_and_an_offer_that_ends_meanwhile_is_not_installed() {
    let (vendor, hub) = (Vendor::new(), FakeHub::start().await);
    let site = vendor.site("data").await;
    vendor.write("app.js", WORKING);
    apply(&site.owner(), vendor.pack_setup("1.0.0", "")).await;

    let package = vendor.pack_setup("1.1.0", "");
    hub.offer_app("1.1.0", &package);
    for (key, value) in [
        ("check_in_every", "5s"),
        ("update_window", "00:00-24:00"),
        ("hub_url", &hub.url),
    ] {
        set(&site.owner(), key, value).await;
    }
    let until_check_ins = async |more: usize| {
        let count = hub.bodies.lock().len() + more;
        eventually("check-ins", async || {
            (hub.bodies.lock().len() >= count).then_some(())
        })
        .await;
    };

    let download = hub.next_download().await;
    until_check_ins(1).await;
    hub.respond("200 OK", r#"{"hub":1}"#);
    send_file(download, &package).await;

    until_check_ins(3).await;
    assert_eq!(
        get(&site.owner(), "app").await["versions"][0]["version"],
        "1.0.0"
    );
}

#[tokio::test]
async fn the_window_confirms_its_download_as_an_installing_site() {
    let (vendor, hub) = (Vendor::new(), FakeHub::start().await);
    let site = vendor.site("data").await;
    vendor.write("app.js", WORKING);
    apply(&site.owner(), vendor.pack_setup("1.0.0", "")).await;

    let package = vendor.pack_setup("1.1.0", "");
    hub.offer_app("1.1.0", &package);
    set(&site.owner(), "update_window", "00:00-24:00").await;
    set(&site.owner(), "hub_url", &hub.url).await;
    send_file(hub.next_download().await, &package).await;

    let version = async || get(&site.owner(), "app").await["versions"][0]["version"].take();
    eventually("the upgrade", async || {
        (version().await == "1.1.0").then_some(())
    })
    .await;

    // A hub shows other sites the versions that are on trial, which the window would take for a
    // withdrawn offer.
    let confirmation: Value = serde_json::from_str(&hub.bodies.lock()[1]).unwrap();
    assert_eq!(
        confirmation["check_in"]["installs_now"], true,
        "{confirmation}"
    );
}

#[tokio::test]
async fn a_hub_that_fails_is_named_raises_an_alarm_and_fails_no_request() {
    let (vendor, hub) = (Vendor::new(), FakeHub::start().await);
    let site = vendor.site("data").await;
    let owner = site.owner();
    assert_eq!(
        ask(&owner, "PUT", "buckets/readings", json!({}))
            .await
            .status,
        201
    );
    for (key, value) in [
        ("check_in_every", "5s"),
        ("update_window", "00:00-24:00"),
        ("hub_url", &hub.url),
    ] {
        set(&owner, key, value).await;
    }

    let console = Browser::signed_in(&site, "admin", &["admin"]).await;
    let until_cause = async |cause: &str| {
        let failing = until_view(&site, cause, |view| {
            view["last_check_in"]["failure"].to_string().contains(cause)
        });
        let writing = async {
            loop {
                assert_eq!(
                    call(&owner, "PUT", "/v1/kv/readings/a", &[], "1")
                        .await
                        .status,
                    200
                );
                crate::support::timing::throttle().await;
            }
        };
        tokio::select! { _view = failing => {}, () = writing => {} }

        let page = console.page("/support/check-ins").await;
        assert!(page.contains(cause), "{page}");
        assert!(!page.contains("intranet"), "{page}");
    };

    let escape = json!({ "hub": 1, "app": { "version": "9", "key": "../intranet", "sha256": "00".repeat(32) } });
    for (status, body, cause) in [
        ("200 OK", "<html>intranet", "14 bytes is not that of a hub"),
        ("200 OK", "{}", "2 bytes is not that of a hub"),
        (
            "200 OK",
            &escape.to_string(),
            "invalid version, key or digest",
        ),
        ("200 OK", &" ".repeat(2 << 20), "larger than 1 MiB"),
        (
            "302 Found\r\nlocation: /intranet",
            "",
            "follows no redirect",
        ),
        (
            "403 Forbidden\r\ncontent-type: text/html",
            "intranet",
            "a proxy or web filter",
        ),
        (
            "401 Unauthorized\r\ncontent-type: application/problem+json",
            "intranet",
            "does not accept the token",
        ),
    ] {
        hub.respond(status, body);
        until_cause(cause).await;
    }
    until_alarm(&owner, "check_in_failing", true).await;

    hub.response.lock().clear();
    until_cause("timed out").await;
    hub.respond("200 OK", r#"{"hub":1}"#);
    until_view(&site, "a success", |view| {
        view["last_check_in"]["failure"].is_null()
    })
    .await;
    until_alarm(&owner, "check_in_failing", false).await;

    let closed = TcpListener::bind("127.0.0.1:0")
        .await
        .unwrap()
        .local_addr()
        .unwrap();
    set(
        &owner,
        "hub_url",
        &format!("http://plant-7:{TOKEN}@{closed}"),
    )
    .await;
    until_cause("refused").await;
    assert_eq!(
        (
            get(&owner, "app").await["name"].take(),
            get(&owner, "update").await["update"].take()
        ),
        (Value::Null, Value::Null)
    );
}

#[tokio::test]
async fn a_summary_that_the_relay_has_not_taken_is_a_failure_and_is_not_queued() {
    let vendor = Vendor::new();
    let site = vendor.site("data").await;
    let closed = TcpListener::bind("127.0.0.1:0")
        .await
        .unwrap()
        .local_addr()
        .unwrap();
    set(&site.owner(), "mail_from", "ringfort@site.example").await;
    set(&site.owner(), "mail_server", &format!("smtp://{closed}")).await;
    set(&site.owner(), "hub_url", "mailto:sites@vendor.example").await;

    let refused = cli::run(&site, &["hub", "check-in"]);
    assert!(refused.code != 0, "{refused:?}");
    assert!(
        refused.err.contains("the relay is not reached"),
        "{refused:?}"
    );
    assert!(!vendor.path("data/bundles/mail").exists());
    assert!(
        cli::run(&site, &["config", "ls"])
            .out
            .contains("mailto:sites@vendor.example")
    );
}

#[tokio::test]
async fn the_test_of_the_settings_refuses_the_port_of_the_hubs_pages() {
    let hub = Hub::start().await;
    let site = hub.site("north").await;
    assert_eq!(cli::run(&site, &["config", "test", "hub"]).code, 0);

    let port = free_ports(1);
    set(&hub.node.owner(), "web_port", &port.to_string()).await;
    eventually("the pages' port", async || {
        TcpStream::connect(("127.0.0.1", port)).await.ok()
    })
    .await;
    set(
        &site.owner(),
        "hub_url",
        &format!("http://north:{}@127.0.0.1:{port}", hub.token("north")),
    )
    .await;
    let tested = cli::run(&site, &["config", "test", "hub"]);
    assert!(tested.code != 0, "{tested:?}");
    assert!(tested.out.contains("not that of its pages"), "{tested:?}");
}

#[tokio::test]
async fn the_summary_counts_the_repeats_of_a_crash() {
    let vendor = Vendor::new();
    let mut site = vendor.site("data").await;
    fail_once(&vendor, &site, "1.0.0", FAULTY, "a").await;
    let crash = async || get(&site.owner(), "hub/summary").await["crashes"][0].take();
    let first = crash().await;

    let caller = site.client("repeating", &["data"]).await;
    for _ in 0..5 {
        assert_eq!(call(&caller, "POST", "/app/", &[], "b").await.status, 500);
    }
    let counting = async || Some(crash().await).filter(|it| it["count"] == 6);
    let counted = eventually_within(Duration::from_secs(150), "the repeats", counting).await;
    assert!(
        counted["last"].as_str() > first["last"].as_str(),
        "{counted}"
    );
    assert!(counted["first"] == first["first"], "{counted}");

    // The next regular save is a minute away.
    assert_eq!(call(&caller, "POST", "/app/", &[], "c").await.status, 500);
    let data = site.data.clone();
    site.stop();
    let site = Node::start(&data).await;
    assert_eq!(
        get(&site.owner(), "hub/summary").await["crashes"][0]["count"],
        7
    );
}

#[tokio::test]
async fn one_fault_is_one_crash_whether_it_comes_by_http_mail_or_file() {
    let (hub, relay) = (
        Hub::start().await,
        mail::Site::start(&["relay", "starttls", "10000000"]).await,
    );
    let vendor = &hub.vendor;
    let key = hub.support_key();
    let moved = format!("// The fault has moved.\n\n{FAULTY}");
    let import = async |site: &str, file: &str| {
        let summary = vendor.run(&["bundle", "summary", "--key", "support.key", file]);
        assert_eq!(summary.code, 0, "{summary:?}");
        assert_eq!(
            call(
                &hub.staff,
                "POST",
                &format!("/app/import?site={site}"),
                &[],
                summary.out
            )
            .await
            .status,
            200
        );
    };

    let by_http = vendor.site("http").await;
    fail_once(vendor, &by_http, "1.0.0", FAULTY, "a").await;
    hub.enrol(&by_http.owner(), "http").await;

    let by_mail = relay
        .mailing_node(
            "smtp",
            "admin@site.example",
            &[("RINGFORT_SUPPORT_KEY", &key)],
        )
        .await;
    fail_once(vendor, &by_mail, "2.0-beta", &moved, "b").await;
    set(&by_mail.owner(), "check_in_every", "5s").await;
    set(&by_mail.owner(), "hub_url", "mailto:sites@vendor.example").await;
    eventually("a mailed summary", async || relay.mails("summary").pop()).await;
    let attachment = fs::read_dir(relay.path("sites@vendor.example"))
        .unwrap()
        .next()
        .unwrap()
        .unwrap()
        .path();
    assert!(attachment.to_str().unwrap().ends_with(".json.age"));
    import("mail", attachment.to_str().unwrap()).await;
    import("", attachment.to_str().unwrap()).await;

    let by_file = vendor.site("file").await;
    fail_once(vendor, &by_file, "1.0.0", FAULTY, "c").await;
    let bundle = vendor.path("bundle.zip");
    assert_eq!(
        cli::run(
            &by_file,
            &[
                "bundle",
                "create",
                "--hide-names",
                "-o",
                bundle.to_str().unwrap()
            ]
        )
        .code,
        0
    );
    import("file", "bundle.zip").await;

    let crash = eventually("three sites", async || {
        let mut rows = hub.get("/app/crashes").await["rows"].take();
        assert!(rows.as_array().unwrap().len() <= 1, "{rows}");
        (rows[0][1]["sites"].as_array()?.len() == 3).then(|| rows[0][1].take())
    })
    .await;
    let sorted = |field: &str| {
        std::collections::BTreeSet::from_iter(
            crash[field]
                .as_array()
                .unwrap()
                .iter()
                .map(Value::to_string),
        )
    };
    assert!(
        sorted("sites")
            .iter()
            .eq([r#"["file",1]"#, r#"["http",1]"#, r#"["mail",1]"#]),
        "{crash}"
    );
    assert!(
        sorted("versions")
            .iter()
            .eq([r#""1.0.0""#, r#""2.0-beta""#]),
        "{crash}"
    );
    assert_eq!(
        hub.get("/app/sites/mail").await["site"]["isVerified"],
        false
    );
}
