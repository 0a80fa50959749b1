//! A vendor's hub from `app new --from hub`, and sites that check in there.

use std::fs;
use std::time::Duration;

use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::api::get;
use crate::support::apps::{Vendor, apply, set};
use crate::support::browser::driver::Browser;
use crate::support::browser::house::sign_in;
use crate::support::cluster::free_ports;
use crate::support::timing::eventually_within;
use crate::support::web::pages_url;
use crate::support::{Node, call, cli, eventually};

/// The code of a site's app that works.
pub const WORKING: &str = "export default { fetch: () => new Response('ok') };";

pub struct Hub {
    pub node: Node,
    pub vendor: Vendor,
    /// It has the scope `data`.
    pub staff: Client,
    /// For HTTP at 127.0.0.1, and for HTTPS at 127.0.0.2. With one address, the pages would have
    /// only HTTPS.
    pub port: u16,
}

impl Hub {
    pub async fn start() -> Self {
        let vendor = Vendor::new();
        assert_eq!(vendor.run(&["app", "new", "hub", "--from", "hub"]).code, 0);
        fs::copy(vendor.path("factory.pem"), vendor.path("hub/sites.pem")).unwrap();
        vendor.write(
            "hub/app.toml",
            fs::read_to_string(vendor.path("hub/app.toml"))
                .unwrap()
                .replace("# keys", "keys"),
        );

        let port = free_ports(1);
        let listen = format!("http://127.0.0.1:{port},https://127.0.0.2:{port}");
        let node = Node::start_saying(&vendor.path("hub-data"), &[], &["--listen", &listen]).await;
        vendor.be_trusted_by(&node.owner()).await;
        apply(
            &node.owner(),
            vendor.pack_with(&["hub", "--key", "vendor.key"]),
        )
        .await;

        Self {
            staff: node.client("staff", &["data"]).await,
            node,
            vendor,
            port,
        }
    }

    pub fn token(&self, site: &str) -> String {
        self.vendor
            .factory
            .issue_token("sites", site, None)
            .unwrap()
    }

    pub fn url_for(&self, site: &str) -> String {
        format!("http://{site}:{}@127.0.0.1:{}", self.token(site), self.port)
    }

    /// Lets a site check in every five seconds, and waits for the first time.
    pub async fn enrol(&self, owner: &Client, site: &str) {
        set(owner, "check_in_every", "5s").await;
        set(owner, "hub_url", &self.url_for(site)).await;
        self.until_site(site, |_| true).await;
    }

    /// A lone node that trusts the vendor, runs version 1.0.0 of a working app, and is enrolled.
    pub async fn site(&self, name: &str) -> Node {
        let node = self.vendor.site(name).await;
        apply(&node.owner(), self.package("1.0.0", "", WORKING)).await;
        self.enrol(&node.owner(), name).await;
        node
    }

    pub fn package(&self, version: &str, setup: &str, code: &str) -> Vec<u8> {
        self.vendor.write("app.js", code);
        self.vendor.pack_setup(version, setup)
    }

    pub async fn get(&self, path: &str) -> Value {
        let reply = call(&self.staff, "GET", path, &[], "").await;
        assert_eq!(reply.status, 200, "{reply:?}");
        reply.json()
    }

    /// Waits until the data of the site's page satisfies the condition.
    pub async fn until_site(&self, site: &str, holds: impl Fn(&Value) -> bool) -> Value {
        eventually(&format!("the hub's page of {site}"), async || {
            let reply = call(&self.staff, "GET", &format!("/app/sites/{site}"), &[], "").await;
            (reply.status == 200).then(|| reply.json()).filter(&holds)
        })
        .await
    }

    /// Waits for two further check-ins, so that the site has acted on all that the hub had before.
    pub async fn until_round_trip(&self, site: &str) {
        for _ in 0..2 {
            let before = self.until_site(site, |_| true).await["site"]["contact"].take();
            self.until_site(site, |page| page["site"]["contact"] != before)
                .await;
        }
    }

    pub async fn request_bundle(&self, site: &str, reason: &str) {
        let body = json!({ "reason": reason }).to_string();
        assert_eq!(
            call(
                &self.staff,
                "POST",
                &format!("/app/sites/{site}/request"),
                &[],
                body
            )
            .await
            .status,
            204
        );
    }

    pub async fn until_request_is(&self, site: &str, status: &str) -> Value {
        self.until_site(site, |page| page["site"]["request"]["status"] == status)
            .await
    }

    /// Makes this file the only offer of the channel `stable`.
    pub async fn offer(&self, entry: Value, key: &str, file: Vec<u8>) {
        assert_eq!(
            call(
                &self.staff,
                "PUT",
                &format!("/v1/files/offers/{key}"),
                &[],
                file
            )
            .await
            .status,
            200
        );

        let channels = json!({ "stable": [entry] }).to_string();
        let reply = call(
            &self.staff,
            "PUT",
            "/v1/documents/channels",
            &[("content-type", "application/json")],
            channels,
        )
        .await;
        assert!(reply.status < 300, "{reply:?}");
    }

    pub async fn offer_app(&self, version: &str, package: Vec<u8>) {
        let entry = json!({ "app": "metering", "version": version, "notes": "<b>Faster</b>" });
        self.offer(entry, &format!("app-metering-{version}.tar.gz"), package)
            .await;
    }

    /// Writes the vendor's `support.key`, and returns its public key.
    pub fn support_key(&self) -> String {
        let key = std::process::Command::new("age-keygen")
            .output()
            .unwrap()
            .stdout;
        self.vendor.write("support.key", &key);
        String::from_utf8(key)
            .unwrap()
            .split_whitespace()
            .find(|word| word.starts_with("age1"))
            .unwrap()
            .to_owned()
    }

    /// Opens a site's newest bundle with the vendor's key, and returns its summary.
    pub async fn open_newest_bundle(&self, site: &str) -> Value {
        let page = self.get(&format!("/app/sites/{site}")).await;
        let name = page["bundles"].as_array().unwrap().last().unwrap()["name"]
            .as_str()
            .unwrap();
        let bundle = call(
            &self.staff,
            "GET",
            &format!("/app/sites/{site}/bundle?name={name}"),
            &[],
            "",
        )
        .await;
        assert!(bundle.body.starts_with(b"age-encryption.org"), "{name}");
        self.vendor.write(name, bundle.body);

        let opened = self
            .vendor
            .run(&["bundle", "open", "--key", "support.key", name]);
        assert_eq!(opened.code, 0, "{opened:?}");
        let summary = self
            .vendor
            .path(opened.out.trim())
            .with_file_name("summary.json");
        serde_json::from_slice(&fs::read(summary).unwrap()).unwrap()
    }

    /// A signed-in browser, and the address of the hub's pages.
    pub async fn browser(&self) -> (Browser, String) {
        set(&self.node.owner(), "web_port", "any").await;
        pages_url(&self.node.owner()).await;

        let browser = Browser::start().await;
        sign_in(&browser, &self.node).await;
        browser
            .go(&format!("http://127.0.0.1:{}/sign-in/app", self.port))
            .await;
        browser.shows("Import a summary").await;
        let url = browser
            .run("return location.origin", &[])
            .await
            .as_str()
            .unwrap()
            .to_owned();
        (browser, url)
    }

    pub fn authority(&self) -> String {
        cli::run(&self.node, &["ca"]).out
    }
}

/// Waits until `GET /v1/hub` of a site satisfies the condition. The timeout allows for a check-in
/// that times out.
pub async fn until_view(site: &Node, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
    eventually_within(Duration::from_secs(120), what, async || {
        Some(get(&site.owner(), "hub").await).filter(&holds)
    })
    .await
}

/// The texts of a site's audit.
pub async fn audit(site: &Node) -> String {
    get(&site.owner(), "audit?limit=200").await.to_string()
}
