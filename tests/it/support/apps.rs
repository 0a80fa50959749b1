//! Packs, signs and deploys apps as a vendor does.

use std::fs;
use std::path::{Path, PathBuf};

use ringfort::cli::client::{Client, Target};
use ringfort_features::fleets::jwt::TokenIssuer;
use ringfort_features::fleets::keys;
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::http::get;
use crate::support::queues::until_alarm;
use crate::support::{Ended, Node, call, client, eventually, fleets, ringfort_in};

/// Runs what a request names, from `apps/js/probe.js`.
pub const PROBE: &str = include_str!("../apps/js/probe.js");
pub const SETUP: &str = r#"
buckets.readings = { kind = "strong" }
fleets.meters = { keys = ["factory.pem"], rate = 100000, volume = 1048576 }
documents.tariff = { first = "tariff.json" }
alarms.leak = { text = "A pipe leaks.", to_do = "Close the valve." }
alarms.frost = { text = "It freezes.", to_do = "Heat." }
"#;

/// An app's directory, with the keys of its vendor and its factory.
pub struct Vendor {
    pub dir: tempfile::TempDir,
    pub factory: TokenIssuer,
}

impl Vendor {
    pub fn new() -> Self {
        let vendor = Self {
            dir: tempfile::tempdir().unwrap(),
            factory: fleets::factory(),
        };
        assert_eq!(
            vendor
                .run(&["app", "keygen", "vendor.key", "vendor.pub"])
                .code,
            0
        );
        vendor.write(
            "factory.pem",
            keys::public_key_to_pem(&vendor.factory.public_key),
        );
        vendor.write("tariff.json", r#"{"cents":30}"#);
        vendor
    }

    pub fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join(file)
    }

    pub fn write(&self, file: &str, content: impl AsRef<[u8]>) {
        fs::write(self.path(file), content).unwrap();
    }

    pub fn run(&self, words: &[&str]) -> Ended {
        ringfort_in(self.dir.path(), words)
    }

    /// Also leaves the package in the file `package`.
    pub fn pack(&self, version: &str, code: &str) -> Vec<u8> {
        self.write("app.js", code);
        self.pack_setup(version, SETUP)
    }

    pub fn pack_setup(&self, version: &str, setup: &str) -> Vec<u8> {
        self.write(
            "app.toml",
            format!("name = \"metering\"\nversion = \"{version}\"\n{setup}"),
        );
        self.pack_with(&["--key", "vendor.key"])
    }

    pub fn pack_with(&self, words: &[&str]) -> Vec<u8> {
        let packed = self.run(&[&["app", "pack", "-o", "package"], words].concat());
        assert_eq!(packed.code, 0, "{packed:?}");
        fs::read(self.path("package")).unwrap()
    }

    pub async fn be_trusted_by(&self, owner: &Client) {
        set(
            owner,
            "update_keys",
            self.path("vendor.pub").to_str().unwrap(),
        )
        .await;
    }

    pub async fn apply_unsigned(&self, cluster: &Cluster) {
        let owner = Client::new(
            Target::Socket(ringfort_config::default_control_socket(&cluster.data(0))),
            None,
        );
        set(&owner, "app_unsigned", "true").await;
        apply(&owner, self.pack_with(&["--unsigned"])).await;
    }

    /// A lone node that trusts this vendor.
    pub async fn site(&self, name: &str) -> Node {
        let node = Node::start(&self.path(name)).await;
        self.be_trusted_by(&node.owner()).await;
        node
    }

    pub fn device(&self, url: &str, id: &str) -> Client {
        client(
            url,
            Some(&self.factory.issue_token("meters", id, None).unwrap()),
        )
    }
}

pub async fn set(owner: &Client, key: &str, value: &str) {
    let reply = call(
        owner,
        "PUT",
        &format!("/v1/settings/{key}"),
        &[],
        json!({ "value": value }).to_string(),
    )
    .await;
    assert_eq!(reply.status, 200, "{reply:?}");
}

pub async fn apply(admin: &Client, package: Vec<u8>) -> Value {
    let reply = call(admin, "PUT", "/v1/app", &[], package).await;
    assert_eq!(reply.status, 200, "{}", reply.text());
    reply.json()
}

/// A lone node that runs this code as version 1.
pub async fn start_app(setup: &str, code: &str) -> (Vendor, Node, Client) {
    let vendor = Vendor::new();
    let node = vendor.site("data").await;
    let owner = node.owner();
    vendor.write("app.js", code);
    apply(&owner, vendor.pack_setup("1", setup)).await;
    (vendor, node, owner)
}

/// Removes a bucket that the running version declares, by way of a version without it and a
/// rollback.
pub async fn lose_bucket(vendor: &Vendor, owner: &Client, bucket: &str) {
    let code = fs::read(vendor.path("app.js")).unwrap();
    vendor.write("app.js", "export default { fetch: () => new Response() };");
    apply(owner, vendor.pack_setup("without", "")).await;
    vendor.write("app.js", code);

    assert_eq!(
        call(owner, "DELETE", &format!("/v1/buckets/{bucket}"), &[], "")
            .await
            .status,
        204
    );
    assert_eq!(
        call(owner, "POST", "/v1/app/rollback", &[], "")
            .await
            .status,
        200
    );
}

/// Raises the reserve of a node above any disk, or resets it.
pub async fn set_disk_full(owner: &Client, data: &Path, is_full: bool) {
    const RESERVE: &str = "disk_reserve = \"900000GiB\"\n";
    let file = data.join("ringfort.toml");
    let others = fs::read_to_string(&file)
        .unwrap_or_default()
        .replace(RESERVE, "");
    fs::write(file, if is_full { others + RESERVE } else { others }).unwrap();

    assert_eq!(
        call(owner, "POST", "/v1/config/reload", &[], "")
            .await
            .status,
        200
    );
    until_alarm(owner, r#""code":"disk_full""#, is_full).await;
}

/// Lets the probe call a method of `ctx`.
pub async fn ctx(device: &Client, call_and_arguments: Value) -> Value {
    call(
        device,
        "POST",
        "/app/ctx",
        &[],
        call_and_arguments.to_string(),
    )
    .await
    .json()
}

pub async fn probe() -> (Vendor, Node, Client) {
    let vendor = Vendor::new();
    let node = vendor.site("data").await;
    apply(&node.owner(), vendor.pack("1", PROBE)).await;
    let device = vendor.device(&node.url().await, "m-1");
    (vendor, node, device)
}

pub async fn reports(client: &Client, count: usize) -> Vec<Value> {
    let all = async || {
        get(client, "/v1/crashes").await.json()["crashes"]
            .as_array()
            .unwrap()
            .clone()
    };
    let found = eventually("the reports", async || {
        Some(all().await).filter(|all| all.len() >= count)
    })
    .await;
    assert_eq!(found.len(), count, "{found:#?}");
    found
}

pub async fn start_cluster() -> (Vendor, Cluster, Vec<Client>) {
    let vendor = Vendor::new();
    let cluster = Cluster::start(3).await;
    vendor
        .be_trusted_by(&Client::new(
            Target::Socket(ringfort_config::default_control_socket(&cluster.data(0))),
            None,
        ))
        .await;
    apply(&cluster.client(0), vendor.pack("0", PROBE)).await;
    let devices = cluster
        .urls()
        .iter()
        .map(|url| vendor.device(url, "m-1"))
        .collect();
    (vendor, cluster, devices)
}
