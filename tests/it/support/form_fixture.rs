//! A node that uses every feature with a form, with values that a careless form would round, trim
//! or drop.

use std::collections::BTreeMap;
use std::net::TcpListener;

use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::console::Browser;
use crate::support::{
    Node, call, fleets, indexes, maps, members, objects, queues, register, settings, site, sources,
};

/// The user who submits the forms.
pub const ADMIN: &str = "form-admin";

/// Each is stored as a value and as a document.
const CONTENTS: [(&str, &str, &[u8]); 7] = [
    (
        "flat",
        "application/json",
        b"{ \"path\": \"/a \\u00e4 \", \"price\": 1.50 }\n",
    ),
    ("nested", "application/vnd.x+json", b"{\"a\": [1, 2]}"),
    (
        "markup",
        "text/html; charset=utf-8",
        b"\n<a href=\"/x\">&amp;</a></textarea> ",
    ),
    ("crlf", "text/csv", b"a;b\r\n1;2\r\n"),
    ("mixed", "text/plain", b"a\r\nb\nc\rd"),
    ("binary", "application/octet-stream", b"\0\xff"),
    ("long", "text/plain", &[b'x'; 30_000]),
];

pub struct Fixture {
    pub owner: Client,
    pub admin: Browser,
    pub node: Node,
    /// Every configured address leads to one of these two.
    refusing_url: String,
    silent_server: TcpListener,
    dir: tempfile::TempDir,
}

impl Fixture {
    pub async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let node = members::start(dir.path(), "n1", None).await;
        let fixture = Self {
            owner: node.owner(),
            admin: Browser::signed_in(&node, ADMIN, &["admin"]).await,
            node,
            refusing_url: sources::server_that_says(
                "HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\n\r\n",
            )
            .await,
            silent_server: TcpListener::bind("127.0.0.1:0").unwrap(),
            dir,
        };

        Box::pin(fixture.add_data()).await;
        Box::pin(fixture.add_jobs()).await;
        Box::pin(fixture.add_access()).await;
        Box::pin(fixture.add_settings()).await;
        fixture
    }

    async fn send(&self, method: &str, path: &str, document: Value) {
        let reply = ask(&self.owner, method, path, document).await;
        assert!(reply.status < 300, "{path}: {reply:?}");
    }

    async fn add_data(&self) {
        let owner = &self.owner;
        let odd = json!({ "kind": "lww", "n": 5, "r": 1, "w": 4, "ttl": "90061001ms", "partition_by": "prefix" });
        self.send("PUT", "buckets/odd", odd).await;
        for (name, kind) in [
            ("plain", "siblings"),
            ("sent", "lww"),
            ("firmware", "file"),
            ("q", "queue"),
        ] {
            site::create(owner, name, kind).await;
        }

        let headers = |content_type| [("content-type", content_type), ("ringfort-context", "none")];
        for (name, content_type, body) in CONTENTS {
            for path in [
                format!("/v1/kv/plain/{name}?ttl=1234567s"),
                format!("/v1/documents/{name}"),
            ] {
                let reply = call(owner, "PUT", &path, &headers(content_type), body).await;
                assert!(reply.status < 300, "{path}: {reply:?}");
            }
        }
        for sibling in ["one", "two"] {
            assert_eq!(
                call(
                    owner,
                    "PUT",
                    "/v1/kv/plain/two",
                    &headers("text/plain"),
                    sibling
                )
                .await
                .status,
                200
            );
        }

        self.send("PUT", "documents/nested", json!([2])).await;
        self.send(
            "PUT",
            "documents/nested?from=2099-01-04T01:02:03.456Z",
            json!([3]),
        )
        .await;
        let rules = json!([{ "path": "/z/*", "to": "bucket:plain/a" }, { "path": "/<ä>", "to": self.refusing_url }]);
        self.send("PUT", "routes", json!({ "rules": rules })).await;
        self.send(
            "PUT",
            "routes?from=2099-01-04T01:02:03Z",
            json!({ "rules": [rules[0]] }),
        )
        .await;

        maps::furnish(owner).await;
        let fields = json!({ "long": { "set": "x".repeat(600) }, "lines": { "set": "a\nb" }, "ratio": { "set": 1.5 } });
        maps::patch(owner, "visitors/ann", fields).await;
        indexes::create(owner, "odd", "price", "number").await;
        self.send("PUT", "files/firmware/image", json!(1)).await;
        register::furnish(owner, "meter").await;
        objects::furnish(owner).await;
        let server =
            json!({ "url": "http://127.0.0.1:9/api", "header": "X-Api-Key", "secret": "a b" });
        self.send("PUT", "app/servers/erp", server).await;
        self.send("PUT", "app/secrets/webhook", json!({ "value": "a b" }))
            .await;
    }

    async fn add_jobs(&self) {
        let url = format!("{}?signature=a%2Fb&x=1", self.refusing_url);
        let cron = json!({
            "cron": "7 3 29 2 *", "zone": "Asia/Kathmandu", "on": "each", "call": url, "late": "61001ms",
            "overlap": "wait", "tries": 7, "limit": "3601s",
        });
        self.send("PUT", "tasks/cron", cron).await;
        self.send("PUT", "tasks/interval", json!({ "every": "34560000s" }))
            .await;

        let source = json!({
            "from": url, "bucket": "feed", "key": " Station\nid", "cron": "7 3 29 2 *", "zone": "Asia/Kathmandu",
            "mode": "mirror", "format": "csv", "encoding": "windows-1252", "separator": "\t", "sheet": "Sheet 1 ",
            "skip_lines": 0, "max_removed": 0, "secret": "Basic c2VjcmV0",
        });
        self.send("PUT", "sources/feed", source).await;
        self.send("POST", "sources/feed/pause", Value::Null).await;

        let sink = json!({
            "buckets": ["sent", "odd"], "to": url, "single": true, "keep": "0s", "behind": "3600001ms",
            "authorization": "Basic c2VjcmV0",
        });
        self.send("PUT", "sinks/erp", sink).await;
        self.send("POST", "sinks/erp/pause", Value::Null).await;
        self.send("PUT", "kv/sent/waiting", json!(1)).await;
        self.send(
            "PUT",
            "sinks/pulled",
            json!({ "buckets": ["odd"], "to": "pull" }),
        )
        .await;

        queues::put(&self.owner, "", "job").await;
        let job = queues::take(&self.owner, "").await;
        assert_eq!(
            queues::report(
                &self.owner,
                "fail",
                &job,
                json!({ "error": "no", "retry": false })
            )
            .await,
            204
        );
        queues::put(&self.owner, "delay=1d&group=door", "job").await;
    }

    async fn add_access(&self) {
        let keys = [(); 2].map(|()| fleets::definition(&fleets::factory())["keys"][0].take());
        let fleet = json!({
            "keys": keys, "read": ["odd/z/{id}/", "document:flat"], "write": ["odd/a/{id}"], "rate": 7,
            "volume": 5_000_001,
        });
        self.send("PUT", "fleets/odd", fleet).await;
        self.send("POST", "fleets/odd/block", json!({ "ids": ["stolen"] }))
            .await;

        Browser::signed_in(&self.node, "bob", &["support", "routes", "device:read"]).await;
        self.node.token("reader", &["data"]).await;
        members::invite(&self.node).await;
    }

    async fn add_settings(&self) {
        let silent = self.silent_server.local_addr().unwrap();
        let url = &self.refusing_url;
        let origin = url.split('/').take(3).collect::<Vec<_>>().join("/");
        let pem = rcgen::generate_simple_self_signed(["localhost".to_owned()])
            .unwrap()
            .cert
            .pem();
        let path = |name| self.dir.path().join(name).display().to_string();
        let age_key = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p";

        let values: &[(&str, &str)] = &[
            ("backup_every", "1441m"),
            ("backup_keep", "13"),
            ("backup_increments", "59m"),
            ("backup_space", "17%"),
            ("backup_key", age_key),
            ("backup_without", "sent, odd"),
            ("backup_dir", &path("my backups")),
            ("backup_s3_url", &format!("{origin}/bucket")),
            ("backup_s3_folder", "site-7"),
            ("backup_s3_region", "north-9"),
            ("backup_s3_access_key", "access"),
            ("backup_s3_secret", "s3 secret"),
            ("backup_s3_encryption", "aws:kms"),
            ("backup_s3_kms_key", "alias/site-7"),
            ("mail_server", &format!("smtp://{silent}")),
            ("mail_to", "b@site.example,  a@site.example"),
            ("mail_alarms", "leak=plumber@site.example"),
            ("mail_from", "c+d@site.example"),
            ("mail_user", "site\\relay"),
            ("mail_weekly", "false"),
            ("mail_ca", &pem.replace('\n', "\r\n")),
            ("mail_password", "mail secret"),
            ("support_mail", "help@vendor.example"),
            (
                "support_url",
                &format!("https://{silent}/in?signature=secret"),
            ),
            ("support_key", age_key),
            ("update_proxy", &format!("http://user:secret@{silent}")),
            ("update_url", &format!("https://{silent}/releases")),
            ("update_ca", &pem),
            ("update_window", "sat, sun  2:00-4:00 Europe/Berlin"),
            ("hub_url", &format!("https://plant-7:a.secret.c@{silent}/")),
            ("hub_bundles", "never"),
            ("check_in_every", "60m"),
            ("snmp_master", &path("agentx")),
            ("cluster_names", "store.site.example"),
            ("cors_origins", "https://b.example, https://a.example:8443"),
            ("call_ca", &pem),
            ("syslog_url", &format!("tcp://{silent}")),
            ("syslog_ca", &pem),
            ("syslog_framing", "lines"),
            ("syslog_resend_from", "3"),
            ("oidc_issuer", &origin),
            ("oidc_client", "a client"),
            ("oidc_secret", "oidc secret"),
            ("oidc_scopes", "Help Desk=support, it=admin"),
            ("oidc_claim", "roles"),
            ("oidc_request_scopes", "groups"),
            ("oidc_audiences", "other"),
        ];
        for (key, value) in values {
            settings::set(&self.node, key, *value).await;
        }
    }

    /// What the API says about everything that a form can edit. Secrets cannot be read, but their
    /// changes are audited.
    pub async fn snapshot(&self) -> BTreeMap<String, Value> {
        let mut all = BTreeMap::new();
        for path in [
            "buckets",
            "documents",
            "fleets",
            "routes/versions",
            "settings",
            "tasks/cron",
            "tasks/interval",
            "users",
        ] {
            all.insert(path.to_owned(), get(&self.owner, path).await);
        }

        // Their other fields change with time.
        all.insert(
            "secrets".to_owned(),
            get(&self.owner, "app").await["secrets"].clone(),
        );
        all.insert(
            "servers".to_owned(),
            get(&self.owner, "app").await["servers"].clone(),
        );
        for (path, secret) in [
            ("sinks/erp", "has_authorization"),
            ("sinks/pulled", "has_authorization"),
            ("sources/feed", "has_secret"),
        ] {
            let view = get(&self.owner, path).await;
            let fields =
                ["definition", "paused", secret].map(|field| view.get(field).unwrap().clone());
            all.insert(path.to_owned(), json!(fields));
        }

        let keys = CONTENTS.iter().map(|(name, ..)| format!("plain/{name}"));
        for key in keys.chain(["visitors/ann", "counters/a", "sent/waiting"].map(str::to_owned)) {
            let reply = call(&self.owner, "GET", &format!("/v1/kv/{key}"), &[], "").await;
            assert_eq!(reply.status, 200, "{key}");
            let body = String::from_utf8_lossy(&reply.body);
            all.insert(
                key,
                json!([reply.header("etag"), reply.header("ringfort-context"), body]),
            );
        }

        all.insert("audit".to_owned(), self.audit().await);
        all
    }

    /// The entries of the admin. The node makes entries of its own meanwhile, such as for a backup.
    pub async fn audit(&self) -> Value {
        let audit = get(&self.owner, "audit?limit=1000").await;
        audit["entries"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|entry| entry.to_string().contains(ADMIN))
            .cloned()
            .collect()
    }
}
