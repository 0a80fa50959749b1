//! A node with a mail relay and an upload server, both provided by `ways_out.py`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use ringfort::base::time::WallTime;
use ringfort::diagnostics::logs::indexed_properties;
use ringfort::observe::logline::LogRecord;
use ringfort::proto::diagnostics::search::Level;
use ringfort::proto::diagnostics::stamp::Stamp;
use ringfort::store::log_file::{SizeLimits, Writer};
use serde_json::Value;

use crate::support::access::write_pair;
use crate::support::{Ended, Node, command, ended, eventually, spawn_logged};

pub const PASSWORD: &str = "tall-ships-and-a-star";

/// The other end, and a directory for all of a test.
pub struct Site {
    pub dir: tempfile::TempDir,
    server: Child,
    pub ports: Vec<u16>,
}

impl Site {
    pub async fn start(words: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        write_pair(dir.path(), -1, 20);
        fs::write(dir.path().join("password"), PASSWORD).unwrap();
        // Debian's own, which has its packages.
        let mut python = Command::new("/usr/bin/python3");
        python
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/support/ways_out.py"))
            .arg(dir.path())
            .args(words);
        let log = dir.path().join("server.log");
        let mut server = spawn_logged(python, &log);
        let ports = eventually("its ports", async || {
            assert!(
                server.try_wait().unwrap().is_none(),
                "{}",
                fs::read_to_string(&log).unwrap()
            );
            serde_json::from_slice(&fs::read(dir.path().join("ports")).ok()?).ok()
        })
        .await;
        Self { dir, server, ports }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The settings that reach the relay.
    pub fn mail_settings(&self) -> [(&'static str, String); 5] {
        [
            ("mail_server", format!("smtp://localhost:{}", self.ports[0])),
            ("mail_to", "operator@site.example".to_owned()),
            ("mail_user", "ringfort".to_owned()),
            ("mail_password", PASSWORD.to_owned()),
            (
                "mail_ca",
                fs::read_to_string(self.path("cert.pem")).unwrap(),
            ),
        ]
    }

    pub async fn node(&self, environment: &[(&str, &str)]) -> Node {
        Node::start_with(
            &self.path("data"),
            &["env", "RINGFORT_NAME=kiln-seven"],
            environment,
        )
        .await
    }

    pub async fn mailing_node(&self, scheme: &str, to: &str, more: &[(&str, &str)]) -> Node {
        let server = format!("{scheme}://localhost:{}", self.ports[0]);
        let password = self.path("password");
        let authority = self.path("cert.pem");
        let environment = [
            ("RINGFORT_MAIL_SERVER", server.as_str()),
            ("RINGFORT_MAIL_TO", to),
            ("RINGFORT_MAIL_USER", "ringfort"),
            ("RINGFORT_MAIL_PASSWORD_FILE", password.to_str().unwrap()),
            ("RINGFORT_MAIL_CA", authority.to_str().unwrap()),
        ];
        self.node(&[&environment, more].concat()).await
    }

    /// Gives the node a log with these lines.
    pub async fn log(&self, messages: impl Iterator<Item = String>) {
        self.node(&[]).await.stop();
        let bounds = SizeLimits {
            segment_bytes: 8 << 20,
            total_bytes: 192 << 20,
        };
        let mut book =
            Writer::open(&self.path("data/blackbox/log"), bounds, indexed_properties).unwrap();
        let last = LogRecord::parse(&book.reader().tail(1).unwrap()[0].bytes).unwrap();
        let mut record = LogRecord {
            level: Level::Info,
            stamp: Stamp::start_of_ms(WallTime::now().as_millis() + 1),
            ..last
        };
        for message in messages {
            record = LogRecord {
                stamp: record.stamp.next(0),
                sequence_number: record.sequence_number + 1,
                message,
                ..record
            };
            let line = record.encode();
            book.append(&indexed_properties(&line).unwrap(), &line)
                .unwrap();
        }
        book.flush().unwrap();
    }

    pub fn run(&self, words: &[&str]) -> Ended {
        let mut command = command(self.dir.path(), words);
        command.env("RINGFORT_DATA", self.path("data"));
        ended(command)
    }

    pub fn ok(&self, words: &[&str]) -> Ended {
        let ended = self.run(words);
        assert_eq!(ended.code, 0, "{words:?}: {ended:?}");
        ended
    }

    pub fn events(&self, kind: &str) -> Vec<Value> {
        let text = fs::read_to_string(self.path("events")).unwrap_or_default();
        text.lines()
            .filter_map(|line| serde_json::from_str(line).ok())
            .filter(|seen: &Value| seen["event"] == kind)
            .collect()
    }

    pub fn mails(&self, subject: &str) -> Vec<Value> {
        self.events("mail")
            .into_iter()
            .filter(|mail| mail["subject"].as_str().unwrap().contains(subject))
            .collect()
    }

    pub fn waiting(&self) -> usize {
        let files = fs::read_dir(self.path("data/bundles/mail"))
            .unwrap()
            .flatten();
        files
            .filter(|file| {
                file.path()
                    .extension()
                    .is_some_and(|ending| ending == "mail")
            })
            .count()
    }

    pub async fn all_sent(&self, within_s: u64) {
        let deadline = Instant::now() + Duration::from_secs(within_s);
        while self.waiting() > 0 {
            assert!(
                Instant::now() < deadline,
                "mails wait: {}",
                fs::read_to_string(self.path("data.log")).unwrap()
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Opens all that a person got.
    pub fn open(&self, person: &str, more: &[&str]) -> Ended {
        let files = fs::read_dir(self.path(person)).unwrap();
        let files: Vec<String> = files
            .map(|file| file.unwrap().path().display().to_string())
            .collect();
        let files: Vec<&str> = files.iter().map(String::as_str).collect();
        self.run(&[&["bundle", "open", "-o", "opened"], more, &files].concat())
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        let _gone = self.server.kill().and_then(|()| self.server.wait());
    }
}
