//! The backups that a site has without any setting, and the alarm for a site without a recent one.

use std::path::{Path, PathBuf};
use std::process::Command;

use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::apps::set;
use crate::support::backup::{ask, fill, values};
use crate::support::cluster::{Cluster, kill};
use crate::support::disk::has_alarm;
use crate::support::files::{self, FILE, MIB};
use crate::support::manual::shell;
use crate::support::metrics::metric;
use crate::support::queues::until_alarm;
use crate::support::timing::until;
use crate::support::{BINARY, Node, eventually, objects};

const DAY_S: u64 = 86_400;

/// A lone node whose clock a test can move.
struct Site {
    node: Node,
    drill: PathBuf,
}

impl Site {
    async fn start(dir: &Path, data: &Path, environment: &[(&str, &str)]) -> Self {
        let drill = dir.join("drill");
        // A drill needs the peer listener.
        let drilled = [
            ("RINGFORT_TEST_CUT_FILE", drill.to_str().unwrap()),
            ("RINGFORT_PEER_LISTEN", "127.0.0.1:0"),
        ];
        let environment = [environment, &drilled].concat();
        Self {
            node: Node::start_with(data, &[], &environment).await,
            drill,
        }
    }

    fn set_age(&self, seconds: u64) {
        let next = self.drill.with_extension("next");
        std::fs::write(&next, format!("age={seconds}")).unwrap();
        std::fs::rename(next, &self.drill).unwrap();
    }

    async fn add_file(&self, mib: usize) {
        assert_eq!(
            ask(
                &self.node.owner(),
                "PUT",
                "/v1/buckets/firmware",
                r#"{"kind":"file"}"#
            )
            .await
            .status,
            201
        );
        files::put(&self.node.owner(), FILE, &files::noise(mib * MIB)).await;
        until_state(&self.node.owner(), "pending").await;
    }

    /// Lets time pass until `age_s`, and returns the name of the backup that is then made.
    async fn back_up_at(&self, age_s: u64) -> String {
        let newest =
            async || backups(&self.node.owner()).await["machines"][0]["backups"][0]["name"].clone();
        let before = newest().await;
        self.set_age(age_s);
        let name = eventually("a backup", async || {
            Some(newest().await).filter(|name| *name != before)
        })
        .await;
        until_state(&self.node.owner(), "recent").await;
        name.as_str().unwrap().to_owned()
    }

    /// The names of the full backups in the default directory, the oldest first.
    fn files(&self) -> Vec<String> {
        let entries = self.node.data.join("default-backups").read_dir().unwrap();
        let mut names: Vec<_> = entries
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .filter(|name| name != "increments")
            .collect();
        names.sort();
        names
    }
}

async fn backups(client: &Client) -> Value {
    ask(client, "GET", "/v1/backups", "").await.json()
}

async fn until_state(client: &Client, state: &str) {
    until(state, async || {
        backups(client).await["coverage"]["state"] == state
    })
    .await;
}

#[tokio::test]
async fn the_first_data_gets_a_backup_that_stays_until_another_place_has_replaced_it() {
    let dir = tempfile::tempdir().unwrap();
    let site = Site::start(dir.path(), &dir.path().join("data"), &[]).await;
    let owner = site.node.owner();
    until_state(&owner, "empty").await;
    fill(&owner).await;
    until_state(&owner, "pending").await;
    assert!(!site.node.data.join("default-backups").exists());
    assert!(!has_alarm(&site.node, "backup_missing").await);

    let name = site.back_up_at(600).await;
    assert!(metric(&owner, "ringfort_backup_timestamp_seconds").await > 0);
    assert!(metric(&owner, "ringfort_default_backup_bytes").await > 0);
    let listed = shell(&site.node, "ringfort backups 2>&1", 0);
    assert!(
        [
            &name,
            "the newest automatic backup began",
            "default backups take"
        ]
        .iter()
        .all(|it| listed.contains(it))
    );
    assert!(
        files::get(&owner, "/settings/backups")
            .await
            .text()
            .contains("The newest automatic backup began")
    );

    set(&owner, "backup_dir", "backups").await;
    let listed = async || {
        backups(&owner).await["machines"][0]["backups"]
            .as_array()
            .unwrap()
            .len()
    };
    until("a backup in each place", async || listed().await == 2).await;
    let file = ask(&owner, "GET", &format!("/v1/backups/{name}"), "")
        .await
        .body;
    assert_eq!(
        ask(&owner, "POST", "/v1/restore?bucket=l&as=again", file)
            .await
            .status,
        200
    );
    assert_eq!(values(&owner, "again").await, values(&owner, "l").await);

    site.back_up_at(8 * DAY_S).await;
    until("no default backup", async || site.files().is_empty()).await;
    let increments = site.node.data.join("default-backups/increments");
    until("no increment", async || {
        increments.read_dir().unwrap().next().is_none()
    })
    .await;
}

#[tokio::test]
async fn backups_are_pruned_to_their_share_and_alarms_say_when_none_fits() {
    let dir = tempfile::tempdir().unwrap();
    let site = Site::start(dir.path(), &dir.path().join("data"), &[]).await;
    let owner = site.node.owner();
    set(&owner, "backup_space", "7MiB").await;
    site.add_file(2).await;

    // Each has between 2.4 and 3 MiB, because a backup holds the file as text.
    let mut names = Vec::new();
    for day in [3, 6, 9] {
        names.push(site.back_up_at(day * DAY_S).await);
    }
    assert_eq!(site.files(), names[1..]);

    set(&owner, "backup_space", "3MiB").await;
    until("the pruning", async || site.files() == names[2..]).await;
    site.set_age(12 * DAY_S);
    objects::until(&owner, "/v1/status", "`backup_space` (3", true).await;
    until_alarm(&owner, "backup_missing", true).await;
    assert_eq!(
        site.files(),
        names[2..],
        "the last backup is not given up for one that may fail"
    );

    set(&owner, "backup_dir", "off").await;
    until_state(&owner, "off").await;
    for code in ["backup_missing", "backup_failed"] {
        until_alarm(&owner, code, false).await;
    }
    assert_eq!(metric(&owner, "ringfort_backups_on").await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_machine_makes_the_first_backup_while_the_first_machine_is_down() {
    let mut dev = Command::new(BINARY);
    dev.env("RINGFORT_BACKUP_SPACE", "20%");
    let cluster = Cluster::start_in(tempfile::tempdir().unwrap(), dev, &["--nodes", "3"]).await;
    cluster.bucket("t", json!({})).await;
    assert_eq!(
        ask(&cluster.client(0), "PUT", "/v1/kv/t/k?w=3", "1")
            .await
            .status,
        200
    );
    until_state(&cluster.client(1), "pending").await;
    kill(&cluster, 0).await;

    // The second machine waits ten minutes, and the third fifteen.
    cluster.cut("age=660");
    until_state(&cluster.client(1), "recent").await;
    until_state(&cluster.client(2), "recent").await;
}

#[tokio::test]
async fn dev_makes_no_backups() {
    let cluster = Cluster::start(1).await;
    let listed = backups(&cluster.client(0)).await;
    assert_eq!(
        (&listed["coverage"]["state"], &listed["machines"][0]["dir"]),
        (&json!("off"), &Value::Null)
    );
}

mod root {
    use super::Site;
    use crate::support::backup::ask;
    use crate::support::disk::{RESERVE, SmallDisk, has_alarm};
    use crate::support::timing::until;

    #[tokio::test]
    async fn backups_give_their_space_to_writes() {
        let dir = tempfile::tempdir().unwrap();
        let disk = SmallDisk::new(dir.path(), 300);
        let site = Site::start(dir.path(), &disk.data(), &[RESERVE]).await;
        let owner = site.node.owner();
        site.add_file(10).await;
        site.back_up_at(3 * super::DAY_S).await;
        let newest = site.back_up_at(6 * super::DAY_S).await;

        // The reserve is 32 MiB, and backups leave at least 64 MiB more.
        disk.fill(70 << 20);
        until("only the newest backup", async || {
            site.files() == [newest.clone()]
        })
        .await;

        disk.make_room();
        disk.fill(28 << 20);
        until("no backup", async || site.files().is_empty()).await;
        until("a write", async || {
            ask(&owner, "PUT", "/v1/files/firmware/small", "1")
                .await
                .status
                < 300
        })
        .await;
        until("no alarm", async || {
            !has_alarm(&site.node, "disk_full").await
        })
        .await;
    }
}
