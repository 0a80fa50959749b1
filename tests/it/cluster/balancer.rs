//! Three machines behind an nginx that takes them in turn, and passes over those whose `/readyz`
//! fails.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;

use futures_util::future::join_all;
use ringfort::cli::client::Client;
use ringfort::net::client::full_body;
use serde_json::{Value, json};

use crate::support::api::{ask, get, three_vote};
use crate::support::apps::{PROBE, start_cluster};
use crate::support::cluster::{Cluster, free_ports, stopped};
use crate::support::console::{Browser, FORM, HTML, PASSWORD, SAME_ORIGIN, follow_result};
use crate::support::html_forms::submissions;
use crate::support::servers::Proxy;
use crate::support::timing::throttle;
use crate::support::{Reply, call, client, eventually};

/// Enough responses for each machine that is in the rotation to have had several turns.
const SAMPLE: usize = 24;
/// The limit of browsers.
const REDIRECTS_MAX: usize = 20;

/// The free nginx has no health checks, so a gate before each machine asks `/readyz` for each
/// request, and hangs up if that fails. Only then does the balancer try the next one: any failure
/// of a ready machine reaches the client.
fn gate(port: u16, machine: usize, url: &str) -> String {
    format!(
        "server {{
            listen 127.0.0.1:{port};
            location / {{
                auth_request /health-check;
                error_page 500 = @not_ready;
                proxy_pass {url};
                proxy_set_header Host $http_host;
                add_header Machine {machine} always;
            }}
            location = /health-check {{
                proxy_pass {url}/readyz;
                proxy_pass_request_headers off;
                proxy_pass_request_body off;
                proxy_set_header Content-Length '';
            }}
            location @not_ready {{ return 444; }}
        }}"
    )
}

async fn start_balancer(cluster: &Cluster) -> Proxy {
    let port = free_ports(4);
    let (mut gates, mut servers) = (String::new(), String::new());
    for (gate_port, (machine, url)) in (port + 1..).zip(cluster.urls().iter().enumerate()) {
        cluster.ready(machine).await;
        gates += &gate(gate_port, machine, url);
        servers += &format!("server 127.0.0.1:{gate_port} max_fails=0;");
    }

    let directives = format!(
        "{gates}
        upstream machines {{ {servers} }}
        server {{
            listen 127.0.0.1:{port};
            location / {{
                proxy_pass http://machines;
                proxy_next_upstream error non_idempotent;
                proxy_set_header Host $http_host;
            }}
        }}"
    );
    Proxy::start_with(
        cluster.dir.path(),
        &format!("http://127.0.0.1:{port}"),
        &directives,
    )
    .await
}

fn machine_of(reply: &Reply) -> usize {
    reply
        .header("machine")
        .unwrap_or_else(|| panic!("no machine was ready: {reply:?}"))
        .parse()
        .unwrap()
}

/// Clients that know only the balancer, and never repeat a request.
struct Load {
    client: Client,
    /// The machine of each response, in order.
    machines: RefCell<Vec<usize>>,
    is_over: Cell<bool>,
}

impl Load {
    async fn write_and_read(&self, bucket: &str) {
        for number in (0..u32::MAX).take_while(|_| !self.is_over.get()) {
            let path = format!("/v1/kv/{bucket}/k{number}");
            self.request("PUT", &path, number.to_string()).await;
            assert_eq!(
                self.request("GET", &path, String::new()).await.text(),
                number.to_string()
            );
            throttle().await;
        }
    }

    async fn request(&self, method: &str, path: &str, body: String) -> Reply {
        let reply = call(&self.client, method, path, &[], body).await;
        assert_eq!(reply.status, 200, "{method} {path}: {reply:?}");
        self.machines.borrow_mut().push(machine_of(&reply));
        reply
    }

    /// Waits for a run of new responses that come from exactly these machines.
    async fn until_served_by(&self, wanted: &[usize]) {
        let begin = self.machines.borrow().len();
        eventually(
            &format!("responses of the machines {wanted:?}"),
            async || {
                let machines = self.machines.borrow();
                let latest = machines[begin..].last_chunk::<SAMPLE>()?;
                BTreeSet::from_iter(latest)
                    .into_iter()
                    .eq(wanted)
                    .then_some(())
            },
        )
        .await;
    }
}

#[tokio::test]
async fn no_request_fails_while_a_machine_is_drained_and_restarted() {
    let mut cluster = Cluster::start(3).await;
    let admin = cluster.client(0);
    three_vote(&admin).await;
    let buckets = ["lww", "strong"];
    for kind in buckets {
        cluster.bucket(kind, json!({ "kind": kind })).await;
    }
    for machine in 0..3 {
        let client = cluster.client(machine);
        let is_settled = async || {
            let has_buckets = ask(&client, "GET", "buckets/strong", Value::Null)
                .await
                .status
                == 200;
            (has_buckets && get(&client, "status").await["survives"]["machines"] == 1).then_some(())
        };
        eventually("a settled cluster", is_settled).await;
    }

    let balancer = start_balancer(&cluster).await;
    let client = client(&balancer.url, Some(cluster.token()));
    let load = Load {
        client,
        machines: RefCell::default(),
        is_over: Cell::new(false),
    };

    let maintenance = async {
        load.until_served_by(&[0, 1, 2]).await;
        assert_eq!(
            ask(&admin, "POST", "members/2/drain", json!({ "for": "1h" }))
                .await
                .status,
            200
        );
        load.until_served_by(&[0, 2]).await;

        stopped(&cluster, 1).await;
        load.until_served_by(&[0, 2]).await;

        // The drain outlasts the restart.
        cluster.start_again(1);
        eventually("the machine is back", async || {
            let ready = cluster
                .client(1)
                .send(hyper::Method::GET, "/readyz", &[], full_body(""))
                .await
                .ok()?;
            let ready = Reply::read(ready).await;
            (ready.status == 503 && ready.json()["code"] == "draining").then_some(())
        })
        .await;
        load.until_served_by(&[0, 2]).await;

        assert_eq!(
            ask(&admin, "POST", "members/2/undrain", Value::Null)
                .await
                .status,
            200
        );
        load.until_served_by(&[0, 1, 2]).await;
        load.is_over.set(true);
    };
    tokio::join!(
        Box::pin(maintenance),
        join_all(buckets.map(|bucket| load.write_and_read(bucket)))
    );
}

/// Signs a new admin in at one machine. The next request may reach another, which has yet to learn
/// of the session.
async fn sign_in(cluster: &Cluster, url: &str) -> Browser {
    let owner = cluster.owner(0);
    let user = json!({ "scopes": ["admin"], "password": PASSWORD });
    assert_eq!(ask(&owner, "PUT", "users/ann", user).await.status, 201);
    let link = ask(&owner, "POST", "sign-in-links", json!({ "user": "ann" }))
        .await
        .json();

    let mut browser = Browser {
        client: client(&cluster.urls()[0], None),
        cookie: String::new(),
    };
    let signed_in = browser.get(link["path"].as_str().unwrap()).await;
    browser.keep_cookie(&signed_in);
    Browser {
        client: client(url, None),
        ..browser
    }
}

/// Returns the page at which the redirects end, and the location of each.
async fn follow(browser: &Browser, mut reply: Reply) -> (Reply, Vec<String>) {
    let mut locations = Vec::new();
    while reply.status == 303 {
        assert!(locations.len() < REDIRECTS_MAX, "{locations:?}");
        let location = reply.header("location").unwrap().to_owned();
        reply = call(
            &browser.client,
            "GET",
            &location,
            &[HTML, ("cookie", &browser.cookie)],
            "",
        )
        .await;
        locations.push(location);
    }
    assert_eq!(reply.status, 200, "{locations:?}: {}", reply.text());
    (reply, locations)
}

#[tokio::test]
async fn a_new_tokens_secret_is_shown_once_although_the_redirect_reaches_other_machines() {
    let cluster = Cluster::start(3).await;
    let balancer = start_balancer(&cluster).await;
    let browser = sign_in(&cluster, &balancer.url).await;

    // `Browser::post` would hide the redirects.
    let headers = [HTML, FORM, SAME_ORIGIN, ("cookie", &browser.cookie)];
    let posted = call(
        &browser.client,
        "POST",
        "/settings/tokens",
        &headers,
        "name=meters&scope=data",
    )
    .await;
    let accepted_by = machine_of(&posted);
    let (result, locations) = follow(&browser, posted).await;
    assert_ne!(machine_of(&result), accepted_by, "{locations:?}");

    let (_, rest) = result.text().split_once("id=\"secret\">").unwrap();
    let secret = rest.split('<').next().unwrap();
    let device = client(&cluster.urls()[accepted_by], Some(secret));
    assert_eq!(
        call(&device, "GET", "/v1/buckets", &[], "").await.status,
        200
    );

    let reload = call(
        &browser.client,
        "GET",
        locations.last().unwrap(),
        &[HTML, ("cookie", &browser.cookie)],
        "",
    )
    .await;
    let (list, _) = follow(&browser, reload).await;
    assert!(list.text().contains("id=\"tokens\""), "{}", list.text());
    assert!(!list.text().contains(secret), "{}", list.text());
}

#[tokio::test]
async fn a_package_that_one_machine_has_planned_is_applied_at_another() {
    let (vendor, cluster, devices) = start_cluster().await;
    let urls = cluster.urls();
    let mut browser = sign_in(&cluster, &urls[1]).await;
    let plan = browser
        .upload("/application/plan", &vendor.pack("2", PROBE))
        .await;
    let plan = follow_result(&browser.client, &[HTML, ("cookie", &browser.cookie)], plan).await;
    let form = submissions("/application", plan.text())
        .into_iter()
        .find(|it| it.pairs().contains(&("do", "apply")));

    browser.client = client(&urls[2], None);
    let applied = browser.submit(&form.unwrap()).await;
    assert_eq!(applied.status, 303, "{}", applied.text());
    assert_eq!(
        call(&devices[0], "GET", "/app/version", &[], "")
            .await
            .json(),
        "2"
    );
}
