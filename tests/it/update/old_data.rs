//! The data directories and backups of every release open whole. `tests/make-fixture` has written
//! them.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::api::{ask, get};
use crate::support::apps::set;
use crate::support::timing::until;
use crate::support::{self, Node, call, client, eventually, ringfort_in};

fn unpack(name: &str) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let packed = format!(
        "{}/tests/fixtures/{name}.tar.gz",
        env!("CARGO_MANIFEST_DIR")
    );
    assert!(
        Command::new("tar")
            .args(["-xzf", &packed, "-C"])
            .arg(dir.path())
            .status()
            .unwrap()
            .success()
    );
    dir
}

/// The files of release 0.MINOR.0.
struct Fixture {
    minor: u8,
    dir: TempDir,
    expected: Value,
}

impl Fixture {
    fn unpack(minor: u8) -> Self {
        let dir = unpack(&format!("release-0.{minor}.0"));
        let expected =
            serde_json::from_slice(&fs::read(dir.path().join("expected.json")).unwrap()).unwrap();
        Self {
            minor,
            dir,
            expected,
        }
    }

    /// The members know each other by fixed addresses, so only one test may start the cluster of a
    /// release.
    fn spawn_member(&self, at: usize) -> Node {
        let address = self.expected["cluster"]["addresses"][at].as_str().unwrap();
        let words = ["--listen", "http://127.0.0.1:0", "--peer-listen", address];
        Node::spawn_saying(
            &self.dir.path().join(format!("n{}", at + 1)),
            &[],
            &[],
            &words,
        )
    }

    /// `site` is `lone` or `cluster`.
    async fn assert_whole(&self, site: &str, node: &Node) {
        let device = client(&node.url().await, self.expected[site]["token"].as_str());
        let read = async |path: &str| {
            let try_read = async || {
                Some(call(&device, "GET", path, &[], "").await).filter(|it| it.status < 500)
            };
            eventually(path, try_read).await
        };

        for (path, value) in self.expected[site]["values"].as_object().unwrap() {
            assert_eq!(read(path).await.text(), value, "{path}");
        }
        assert_eq!(read("/v1/kv/meters/gone").await.status, 404);
        assert_eq!(read("/v1/kv/notes/both").await.status, 300);
        if self.minor >= 3 {
            assert_eq!(
                read("/v1/kv/meters?index=name&equals=meter+7").await.json()["keys"][0]["key"],
                "m7"
            );
        }

        let owner = node.owner();
        assert_eq!(get(&owner, "users").await["users"][0]["name"], "operator");
        assert!(get(&owner, "update").await["level"].as_u64() >= Some(3));
        if self.minor >= 2 {
            assert_eq!(get(&owner, "tasks/nightly").await["name"], "nightly");
        }
    }

    /// Takes what has waited since the old release, and writes.
    async fn assert_works(&self, node: &Node) {
        let owner = node.owner();
        let post = async |path, body| {
            Some(ask(&owner, "POST", path, body).await).filter(|it| it.status == 200)
        };

        if self.minor >= 3 {
            let has_delivered = async || {
                let Some(batch) = post("sinks/erp/next?wait=1s", Value::Null).await else {
                    return false;
                };
                post("sinks/erp/done", json!({ "batch": batch.json()["batch"] })).await;
                batch.text().contains("undelivered")
            };
            until("the sink", has_delivered).await;
        }
        if self.minor >= 4 {
            let take = async || post("queue/commands/take", Value::Null).await;
            eventually("the job", async || {
                take().await.filter(|it| it.text().contains("reboot"))
            })
            .await;

            let add = json!({ "class": "Tally", "id": "a", "method": "add" });
            let sum = eventually("the object", async || post("app/call", add.clone()).await).await;
            assert!(sum.text().contains('2'), "{sum:?}");
        }

        let create = async || {
            ask(&owner, "PUT", "buckets/new", json!({ "kind": "strong" }))
                .await
                .status
                < 300
        };
        until("a new bucket", create).await;
        assert_eq!(
            call(&owner, "PUT", "/v1/kv/new/k", &[], "new").await.status,
            200
        );
    }

    async fn open_lone_directory(&self) {
        let data = self.dir.path().join("lone");
        let mut node = Node::start(&data).await;
        self.assert_whole("lone", &node).await;
        self.assert_works(&node).await;

        let owner = node.owner();
        let release = format!("0.{}.0", self.minor);
        let crashes = get(&owner, "crashes").await;
        assert!(
            crashes["crashes"]
                .as_array()
                .unwrap()
                .iter()
                .any(|it| it["release"] == release),
            "{crashes}"
        );
        assert!(
            get(&owner, "audit")
                .await
                .to_string()
                .contains("bucket `meters`")
        );

        node.stop();
        self.assert_whole("lone", &Node::start(&data).await).await;
    }

    async fn restore_backup(&self) {
        let node = Node::start(&self.dir.path().join("restored")).await;
        if self.minor >= 4 {
            set(
                &node.owner(),
                "update_keys",
                self.dir.path().join("vendor.pub").to_str().unwrap(),
            )
            .await;
        }

        let backup = fs::read(self.dir.path().join("backup.gz")).unwrap();
        let restored = call(
            &node.owner(),
            "POST",
            "/v1/restore?promote=true",
            &[],
            backup,
        )
        .await;
        assert_eq!(restored.status, 200, "{restored:?}");
        if self.minor >= 3 {
            assert!(
                ask(&node.owner(), "POST", "sinks/erp/resume", Value::Null)
                    .await
                    .status
                    < 300
            );
        }

        self.assert_whole("lone", &node).await;
        self.assert_works(&node).await;
    }

    /// Starts this many members at first, and the others once the cluster serves.
    async fn open_cluster(&self, at_first: usize) {
        let mut nodes = Vec::from_iter((0..at_first).map(|at| self.spawn_member(at)));
        for at in 0..3 {
            if at >= at_first {
                nodes.push(self.spawn_member(at));
            }
            nodes[at].get_ready().await;
            self.assert_whole("cluster", &nodes[at]).await;
        }
        self.assert_works(&nodes[2]).await;
    }

    async fn open_all(&self, members_at_first: usize) {
        self.open_lone_directory().await;
        self.open_cluster(members_at_first).await;

        // `backup::round_trip` has the backup of 0.1.0, which came later than its data directory.
        if self.minor > 1 {
            self.restore_backup().await;
        }
    }
}

#[tokio::test]
async fn all_of_release_0_1_0_opens_whole() {
    Fixture::unpack(1).open_all(3).await;
}

#[tokio::test]
async fn all_of_release_0_2_0_opens_whole_after_a_member_has_waited_alone() {
    let fixture = Fixture::unpack(2);
    let mut alone = fixture.spawn_member(0);
    until("the journal", async || {
        let is_replay = |line: &&str| line.contains(" journal=") && line.contains(" groups=");
        alone.log().lines().filter(is_replay).count() == 2
    })
    .await;
    assert!(alone.stop().success(), "{}", alone.log());
    assert!(!alone.log().contains("serving"), "{}", alone.log());

    fixture.open_all(3).await;
}

#[tokio::test]
async fn all_of_release_0_3_0_opens_whole_while_one_machine_is_missing() {
    Fixture::unpack(3).open_all(2).await;
}

#[tokio::test]
async fn all_of_release_0_4_0_opens_whole() {
    Fixture::unpack(4).open_all(3).await;
}

#[tokio::test]
async fn all_of_release_0_5_0_opens_whole() {
    Fixture::unpack(5).open_all(3).await;
}

/// The exit status and the message of the preflight check.
fn preflight(data: &Path, launcher: Option<&str>) -> (i32, String) {
    let mut command = support::cli::command(data, &["run", "--data", "."]);
    command
        .env("RINGFORT_REHEARSAL", "new")
        .envs(launcher.map(|release| ("RINGFORT_INSTALLED", release)));
    let ended = support::ended(command);
    (ended.code, ended.err)
}

#[test]
fn the_preflight_refuses_an_older_release_and_an_older_launcher() {
    let (code, message) = preflight(&Fixture::unpack(4).dir.path().join("n1"), None);
    assert!(code == 3, "{message}");
    assert!(message.contains("runs 0.4.0"), "{message}");
    assert!(message.contains("update to 0.5.0"), "{message}");

    let fixture = Fixture::unpack(5);
    let data = fixture.dir.path().join("n1");
    let (code, message) = preflight(&data, Some("0.4.0"));
    assert!(code == 3, "{message}");
    assert!(message.contains("installed as 0.4.0"), "{message}");
    assert_eq!(preflight(&data, None), (0, String::new()));
}

#[test]
fn the_doctor_finds_no_fault_in_the_directory_of_any_release() {
    for minor in 1..=5 {
        let examined = ringfort_in(
            Fixture::unpack(minor).dir.path(),
            &["doctor", "--json", "--data", "lone"],
        )
        .json();
        assert!(examined["checks"].is_array(), "{examined}");
        assert!(
            !examined.to_string().contains(r#""verdict":"fail""#),
            "{examined}"
        );
    }
}

#[tokio::test]
async fn the_first_data_directory_opens_whole() {
    const TOKEN: &str = "rf_Eqhua9JWxXFofucCzw9rbFXOz38nHt77QaRa7csBZHc";
    let dir = unpack("data-0.1.0");
    let node = Node::start(&dir.path().join("data")).await;
    let device = client(&node.url().await, Some(TOKEN));
    for (key, value) in [
        ("readings/room-7", "{\"celsius\":21.5}"),
        ("readings/last", "in the journal only"),
        ("meters/0001", "007"),
    ] {
        let read = call(&device, "GET", &format!("/v1/kv/{key}"), &[], "").await;
        assert_eq!((read.status, read.text()), (200, value), "{key}");
    }
    assert_eq!(
        call(&device, "GET", "/v1/kv/meters/gone", &[], "")
            .await
            .status,
        404
    );
    let owner = node.owner();
    assert_eq!(
        call(&owner, "GET", "/v1/buckets/readings", &[], "")
            .await
            .json()["kind"],
        "siblings"
    );
    assert_eq!(
        call(&owner, "GET", "/v1/users", &[], "").await.json()["users"][0]["name"],
        "ann"
    );
    assert_eq!(
        call(&owner, "PUT", "/v1/kv/readings/room-7", &[], "new")
            .await
            .status,
        200
    );
}

/// It is a restored copy, has lost one block of a table, and was killed.
#[tokio::test]
async fn a_directory_of_format_level_4_opens_whole() {
    let dir = unpack("data-level-4");
    let node = Node::start(&dir.path().join("data")).await;
    let owner = node.owner();
    let read = async |key: &str| call(&owner, "GET", &format!("/v1/kv/{key}"), &[], "").await;

    assert_eq!(read("readings/last").await.text(), "in the journal only");
    let lost = [
        103, 125, 126, 127, 132, 134, 135, 136, 140, 146, 150, 162, 163, 170, 179,
    ];
    for number in 100..200 {
        let response = read(&format!("meters/m{number}")).await;
        if lost.contains(&number) {
            assert_eq!(response.problem(), (500, "corrupt".to_owned()));
        } else {
            assert_eq!(response.json(), format!("{number}.").repeat(40));
        }
    }
    assert_eq!(
        call(&owner, "POST", "/v1/promote", &[], "").await.json()["was_copy"],
        true
    );
}
