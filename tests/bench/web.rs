//! The web port: a room with 2,000 listeners on three nodes, and the assets of one node beside
//! nginx in interleaved rounds. Each listener has a connection of its own, with HTTP/1.1.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use http_body_util::BodyExt;
use hyper::body::{Bytes, Incoming};
use hyper::{Method, Request, Uri, header};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::clients::{Certificate, Http};
use crate::process::Processes;
use crate::ringfort::{Ringfort, output};
use crate::scale::until_idle;
use crate::{compare, peers, setting};

const MANIFEST: &str = r#"
name = "bench"
version = "1"
buckets.messages = {}
objects.Room.bucket = "rooms"
web = { dir = "pages", public = ["/assets/"] }
"#;
/// 51 KiB of minified code. That exceeds the window of gzip, so repeats of it compress no better.
const SCRIPT: &[u8] = include_bytes!("../../static/vendor/htmx.min.js");

const NODES: usize = 3;
const FEW_LISTENERS: usize = 10;
const MANY_LISTENERS: usize = 2000;
/// A user may have 64 streams at each node.
const STREAMS_PER_USER: usize = 64 * NODES;
/// Streams that are being opened at once.
const OPENING_MAX: usize = 16;
/// A busy room.
const MESSAGES_A_SECOND: u32 = 5;
/// A message that takes longer counts as lost.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// As in the other rates.
const ASSET_CLIENTS: usize = 64;

struct Site<'s> {
    cluster: Ringfort,
    web_ports: Vec<u16>,
    tls: Option<&'s Certificate>,
}

struct Listener {
    body: Incoming,
    unread: String,
}

pub async fn run(binary: &Path) {
    for (scheme, tls) in [("HTTP", None), ("HTTPS", Some(&Certificate::new()))] {
        room(&Site::start(binary, NODES, tls).await, scheme).await;
        assets(&Site::start(binary, 1, tls).await, scheme).await;
    }
}

async fn room(site: &Site<'_>, scheme: &str) {
    let author = site.sign_in("author").await;
    let mut cookies = Vec::new();
    for user in 0..MANY_LISTENERS.div_ceil(STREAMS_PER_USER) {
        cookies.push(site.sign_in(&format!("listener-{user}")).await);
    }

    let messages = u32::try_from(setting("ROUNDS", 5) * setting("SECONDS_EACH", 3)).unwrap()
        * MESSAGES_A_SECOND;
    let mut listeners = Vec::new();
    let mut memory_kib = Vec::new();
    for (count, numbers) in [
        (FEW_LISTENERS, 0..messages),
        (MANY_LISTENERS, messages..2 * messages),
    ] {
        let open = |at: usize| Listener::open(site, at % NODES, &cookies[at / STREAMS_PER_USER]);
        listeners.extend(
            stream::iter(listeners.len()..count)
                .map(open)
                .buffered(OPENING_MAX)
                .collect::<Vec<_>>()
                .await,
        );
        until_idle(&site.cluster).await;

        let records_before = site.journal_records().await;
        let mut delays = talk(site, &author, &mut listeners, numbers).await;
        memory_kib.push(site.cluster.processes.memory_kib());
        until_idle(&site.cluster).await;
        let records = (site.journal_records().await - records_before) / f64::from(messages);

        delays.sort_unstable();
        let [half, most, all] =
            [50, 99, 100].map(|percent| delays[(delays.len() - 1) * percent / 100]);
        println!("{scheme}, each of {count} listeners has all {messages} messages");
        println!(
            "  from the send to the receipt: median {half:.1?}, p99 {most:.1?}, longest {all:.1?}"
        );
        println!("  journal records for each message, on all nodes together: {records:.1}");
    }

    let each = (memory_kib[1] - memory_kib[0]) / (MANY_LISTENERS - FEW_LISTENERS) as f64;
    println!("  resident KiB for each further listener, in workers and engines: {each:.1}");
}

/// Sends these messages through the nodes in turn, and returns the delay of each at each listener.
/// A delay counts from when the message was due, so that a stall cannot hide by holding up the
/// later ones.
async fn talk(
    site: &Site<'_>,
    cookie: &str,
    listeners: &mut Vec<Listener>,
    numbers: Range<u32>,
) -> Vec<Duration> {
    let mut authors = join_all(
        site.web_ports
            .iter()
            .map(|port| site.browser(*port, Some(cookie))),
    )
    .await;
    let receiving: Vec<_> = listeners
        .drain(..)
        .map(|it| tokio::spawn(it.receive(numbers.clone())))
        .collect();

    let mut ticks = tokio::time::interval(Duration::from_secs(1) / MESSAGES_A_SECOND);
    // The first tick is at once, while the listeners' tasks still start.
    ticks.tick().await;
    let mut sent = Vec::new();
    for number in numbers {
        sent.push(ticks.tick().await.into_std());
        let message = json!({ "number": number, "text": "x".repeat(100) }).to_string();
        let author = &mut authors[sent.len() % NODES];
        assert!(
            author
                .send(Method::POST, "/app/hall", message.into())
                .await
                .is_some(),
            "{:?}",
            author.last_refusal
        );
    }

    let mut delays = Vec::new();
    for task in receiving {
        let (listener, receipts) = timeout(MESSAGE_TIMEOUT, task)
            .await
            .expect("a listener lacks a message")
            .unwrap();
        delays.extend(
            receipts
                .iter()
                .zip(&sent)
                .map(|(received, sent)| *received - *sent),
        );
        listeners.push(listener);
    }
    delays
}

impl Listener {
    async fn open(site: &Site<'_>, node: usize, cookie: &str) -> Self {
        let mut browser = site.browser(site.web_ports[node], Some(cookie)).await;
        let response = browser.begin(Request::get("/app/hall"), Bytes::new()).await;
        let body = response
            .unwrap_or_else(|| panic!("{:?}", browser.last_refusal))
            .into_body();

        let mut this = Self {
            body,
            unread: String::new(),
        };
        while !this.next_event().await.contains("event: reset\n") {}
        this
    }

    /// Also returns when each message came first; events can repeat.
    async fn receive(mut self, numbers: Range<u32>) -> (Self, Vec<Instant>) {
        let mut receipts = vec![None; numbers.len()];
        while receipts.contains(&None) {
            let event = self.next_event().await;
            let Some((_, data)) = event.split_once("event: change\ndata: ") else {
                continue;
            };

            let number = serde_json::from_str::<Value>(data).unwrap()["value"]["number"]
                .as_u64()
                .expect(data);
            if let Some(at) = number.checked_sub(numbers.start.into()) {
                receipts[usize::try_from(at).unwrap()].get_or_insert_with(Instant::now);
            }
        }
        (self, receipts.into_iter().flatten().collect())
    }

    async fn next_event(&mut self) -> String {
        loop {
            if let Some(end) = self.unread.find("\n\n") {
                let rest = self.unread.split_off(end + 2);
                return std::mem::replace(&mut self.unread, rest);
            }

            let frame = self
                .body
                .frame()
                .await
                .expect("a stream has ended")
                .unwrap();
            self.unread
                .push_str(str::from_utf8(frame.data_ref().unwrap()).unwrap());
        }
    }
}

/// nginx has its files compressed in advance, and checks no session.
async fn assets(site: &Site<'_>, scheme: &str) {
    let cookie = site.sign_in("reader").await;
    let nginx = peers::nginx_with(site.tls, &nginx_directives(site).await).await;
    write_pages(nginx.processes.dir());
    output(
        nginx
            .processes
            .command("gzip", "--keep --no-name --recursive assets private"),
    );

    for (what, path, cookie) in [
        ("1 KiB", "/assets/small.js", None),
        ("153 KiB", "/assets/large.js", None),
        (
            "1 KiB with a session",
            "/private/small.js",
            Some(cookie.as_str()),
        ),
    ] {
        let servers = [
            (&site.cluster.processes, site.web_ports[0]),
            (&nginx.processes, nginx.ports[0]),
        ];
        let mut series = [(Vec::new(), Vec::new()), (Vec::new(), Vec::new())];
        for _ in 0..setting("ROUNDS", 5) {
            for ((processes, port), series) in servers.into_iter().zip(&mut series) {
                let browsers =
                    join_all((0..ASSET_CLIENTS).map(|_| site.browser(port, cookie))).await;
                series.extend([round(processes, browsers, path).await]);
            }
        }

        let [(our_rates, our_costs), (their_rates, their_costs)] = series;
        compare(
            &format!("{scheme}, {what}, requests a second"),
            &our_rates,
            "nginx",
            &their_rates,
        );
        compare("  processor µs for each", &our_costs, "nginx", &their_costs);
    }
}

/// With the headers for caches and security that Ringfort sends. `sendfile` pays only for the large
/// file.
async fn nginx_directives(site: &Site<'_>) -> String {
    let mut browser = site.browser(site.web_ports[0], None).await;
    let response = browser
        .begin(Request::get("/assets/small.js"), Bytes::new())
        .await
        .unwrap();
    let headers = [
        "cache-control",
        "content-security-policy",
        "x-content-type-options",
    ]
    .map(|name| format!("add_header {name} {:?};", response.headers()[name]))
    .concat();
    format!(
        "types {{ text/javascript js; }} gzip_static on; gzip_vary on; {headers}
         location = /assets/large.js {{ sendfile on; tcp_nopush on; }}"
    )
}

/// Requests a second, and the server's processor time for each in µs.
async fn round(processes: &Processes, mut browsers: Vec<Http>, path: &'static str) -> (f64, f64) {
    let (head, body) = browsers[0]
        .begin(Request::get(path), Bytes::new())
        .await
        .expect(path)
        .into_parts();
    assert!(
        head.headers.contains_key(header::CONTENT_ENCODING),
        "both servers must compress {path}"
    );
    let size = body.collect().await.unwrap().to_bytes().len();

    let span = Duration::from_secs(setting("SECONDS_EACH", 3));
    let (before, began) = (processes.processor_us(), Instant::now());
    let start = |mut browser: Http| {
        tokio::spawn(async move {
            let mut done = 0.0;
            while began.elapsed() < span {
                assert_eq!(
                    browser.download(path).await,
                    Some(size),
                    "{:?}",
                    browser.last_refusal
                );
                done += 1.0;
            }
            done
        })
    };

    let done: f64 = join_all(browsers.into_iter().map(start))
        .await
        .into_iter()
        .map(Result::unwrap)
        .sum();
    (
        done / began.elapsed().as_secs_f64(),
        (processes.processor_us() - before) / done,
    )
}

impl<'s> Site<'s> {
    async fn start(binary: &Path, nodes: usize, tls: Option<&'s Certificate>) -> Self {
        let cluster = Ringfort::start(binary, nodes, tls).await;
        let dir = cluster.processes.dir();
        write_pages(&dir.join("pages"));
        fs::write(dir.join("app.toml"), MANIFEST).unwrap();
        fs::write(dir.join("app.js"), include_str!("web.js")).unwrap();

        cluster.run("config set app_unsigned true");
        cluster.run("config set web_port any");
        cluster.run("app pack --unsigned --output app.tar.gz");
        cluster.run("app apply app.tar.gz");

        let mut web_ports = Vec::new();
        for node in 0..nodes {
            let port = async || {
                let status: Value =
                    serde_json::from_str(&output(cluster.as_owner(node, "app status --json")))
                        .unwrap();
                status["pages"]["url"]
                    .as_str()?
                    .parse::<Uri>()
                    .unwrap()
                    .port_u16()
            };
            web_ports.push(cluster.processes.until("web port", port).await);
        }
        Self {
            cluster,
            web_ports,
            tls,
        }
    }

    async fn browser(&self, port: u16, cookie: Option<&str>) -> Http {
        Http::open(port, "none", self.tls)
            .await
            .unwrap()
            .into_browser(cookie)
    }

    /// Creates a user, and returns the cookie of a session that all nodes know.
    async fn sign_in(&self, name: &str) -> String {
        self.cluster.run(&format!(
            "user create {name} --scope app --group staff --no-password"
        ));
        let link: Uri = self
            .cluster
            .run(&format!("user link {name}"))
            .trim()
            .parse()
            .unwrap();
        let mut console = self.browser(self.cluster.ports[0], None).await;
        let response = console
            .exchange(Request::get(link.path()), Bytes::new())
            .await
            .unwrap();
        let (cookie, _attributes) = response.headers()[header::SET_COOKIE]
            .to_str()
            .unwrap()
            .split_once(';')
            .unwrap();

        for port in &self.web_ports {
            let mut browser = self.browser(*port, Some(cookie)).await;
            self.cluster
                .processes
                .until("session", async || browser.download("/").await)
                .await;
        }
        cookie.to_owned()
    }

    async fn journal_records(&self) -> f64 {
        let mut sum = 0.0;
        for port in &self.cluster.ports {
            let mut client = Http::open(*port, &self.cluster.token, self.tls)
                .await
                .unwrap();
            sum += client.metric("ringfort_journal_records_total").await as f64;
        }
        sum
    }
}

fn write_pages(dir: &Path) {
    let (small, large) = (&SCRIPT[..1024], SCRIPT.repeat(3));
    let page = b"<!doctype html><title>Hall</title>";
    for (name, body) in [
        ("assets/small.js", small),
        ("assets/large.js", &large),
        ("private/small.js", small),
        ("index.html", page),
    ] {
        let file = dir.join(name);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, body).unwrap();
    }
}
