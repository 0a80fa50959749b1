//! A mock of S3 with planted faults.

use std::process::Command;

use ringfort::base::time::WallTime;
use ringfort::cli::client::Client;
use serde_json::Value;

use crate::support::apps::set;
use crate::support::backup::ask;
use crate::support::cluster::free_ports;
use crate::support::servers::Daemon;
use crate::support::{client, eventually, spawn_logged};

pub const SECRET: &str = "not/a+real=secret-0123456789";
pub const DAY_MS: u64 = 86_400_000;

pub struct Mock {
    pub url: String,
    pub control: Client,
    _server: (Daemon, tempfile::TempDir),
}

impl Mock {
    pub async fn start() -> Self {
        let port = free_ports(1);
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("python3");
        command.args([
            "-B",
            concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/random/s3_mock.py"),
            &port.to_string(),
        ]);
        let server = Daemon(spawn_logged(command, &dir.path().join("log")));
        eventually("the mock", async || {
            std::net::TcpStream::connect(("127.0.0.1", port)).ok()
        })
        .await;

        let origin = format!("http://127.0.0.1:{port}");
        Self {
            url: format!("{origin}/b"),
            control: client(&origin, None),
            _server: (server, dir),
        }
    }

    pub async fn configure(&self, admin: &Client) {
        for (key, value) in [
            ("url", &*self.url),
            ("access_key", "key"),
            ("secret", SECRET),
        ] {
            set(admin, &format!("backup_s3_{key}"), value).await;
        }
    }

    pub async fn plant(&self, faults: Value) {
        assert_eq!(
            ask(&self.control, "PUT", "/faults", faults.to_string())
                .await
                .status,
            200
        );
    }

    pub async fn set_traits(&self, traits: Value) {
        assert_eq!(
            ask(&self.control, "PUT", "/traits", traits.to_string())
                .await
                .status,
            200
        );
    }

    /// Deletes an object without naming a version, as release 0.5.0 did.
    pub async fn hide(&self, name: &str) {
        assert_eq!(
            ask(&self.control, "DELETE", &format!("/b/{name}"), "")
                .await
                .status,
            204
        );
    }

    pub async fn add_backup(&self, cluster: &str, days_ago: u64) -> String {
        let name = format!(
            "ringfort-{cluster}-{}.backup.gz",
            WallTime::now().as_millis() - days_ago * DAY_MS
        );
        assert_eq!(
            ask(&self.control, "PUT", &format!("/b/{name}"), "old")
                .await
                .status,
            200
        );
        name
    }

    /// Adds a file to the chain of a backup, and returns its key.
    pub async fn add_increment(&self, base_name: &str) -> String {
        let stem = base_name.trim_end_matches(".backup.gz");
        let key = format!("increments/{stem}/ringfort-2-1.increment.gz");
        let reply = ask(&self.control, "PUT", &format!("/b/{key}"), "old").await;
        assert_eq!(reply.status, 200);
        key
    }

    pub async fn state(&self) -> Value {
        ask(&self.control, "GET", "/state", "").await.json()
    }
}
