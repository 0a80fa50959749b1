//! Which files a scheduled backup counts and prunes, and how a backup meets a full disk or a
//! missing machine.

use hyper::Method;
use ringfort::base::time::WallTime;
use ringfort::proto::kv::backup::file_name;
use serde_json::json;

use crate::support::backup::{ask, fill};
use crate::support::cluster::{Cluster, kill};
use crate::support::files::rest_of;
use crate::support::{Node, eventually, send};

const DAY_MS: u64 = 86_400_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scheduled_backup_prunes_only_older_files_of_its_own_and_no_good_one_for_an_empty_one() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let kept = dir.path().join("backups");
    std::fs::create_dir(&kept).unwrap();
    let mut node = Node::start(&data).await;
    fill(&node.owner()).await;
    let name = node.status().await["name"].as_str().unwrap().to_owned();
    let own = ask(&node.owner(), "GET", "/v1/backup", "").await.body;
    let foreign = include_bytes!("../../fixtures/backup-1.gz");
    let now_ms = WallTime::now().as_millis();
    let place = |node: &str, at_ms, bytes: &[u8]| {
        let path = kept.join(file_name(node, at_ms));
        std::fs::write(&path, bytes).unwrap();
        path
    };
    let stay = [
        place(&name, now_ms - 3 * DAY_MS, foreign),
        place(&format!("{name}-b"), now_ms - 3 * DAY_MS, &own),
        place(&name, now_ms + 365 * DAY_MS, &own),
    ];
    let environment = [
        ("RINGFORT_BACKUP_DIR", kept.to_str().unwrap()),
        ("RINGFORT_BACKUP_KEEP", "1"),
    ];
    for (round, is_empty) in [(1, false), (2, true)] {
        let older = place(&name, now_ms - 2 * DAY_MS, &own);
        node.stop();
        node = Node::start_with(&data, &[], &environment).await;
        eventually("a backup", async || {
            (node.log().matches("a backup was made").count() == round).then_some(())
        })
        .await;
        assert!(stay.iter().all(|path| path.exists()));
        assert_eq!(older.exists(), is_empty);

        let owner = node.owner();
        let listed = ask(&owner, "GET", "/v1/backups", "").await.json();
        let new = listed["backups"][1]["name"].as_str().unwrap();
        assert_eq!(
            ask(&owner, "GET", &format!("/v1/backups/{new}"), "")
                .await
                .status,
            200
        );
        assert!(
            ask(&owner, "GET", "/v1/audit", "")
                .await
                .text()
                .contains(&format!("downloads the backup `{new}`"))
        );
        std::fs::remove_file(kept.join(new)).unwrap();
        for bucket in ["s", "l"] {
            ask(&owner, "DELETE", &format!("/v1/buckets/{bucket}"), "").await;
        }
    }
}

mod root {
    use crate::support::apps::set;
    use crate::support::backup::{ask, fill, values};
    use crate::support::disk::{RESERVE, SmallDisk};
    use crate::support::files::{self, FILE, MIB};
    use crate::support::{Node, eventually, objects};

    #[tokio::test]
    async fn a_backup_stops_above_the_reserve_and_fits_without_its_largest_bucket() {
        let dir = tempfile::tempdir().unwrap();
        let disk = SmallDisk::new(dir.path(), 300);
        let node = Node::start_with(&disk.data(), &[], &[RESERVE]).await;
        let owner = node.owner();
        fill(&owner).await;
        assert_eq!(
            ask(&owner, "PUT", "/v1/buckets/firmware", r#"{"kind":"file"}"#)
                .await
                .status,
            201
        );
        files::put(&owner, FILE, &files::noise(20 * MIB)).await;

        // The reserve, the journal and a compaction need 116 MiB.
        disk.fill(126 << 20);
        set(&owner, "backup_dir", "backups").await;
        objects::until(&owner, "/v1/status", "there is no room", true).await;
        assert_eq!(node.data.join("backups").read_dir().unwrap().count(), 0);

        set(&owner, "backup_without", "firmware").await;
        let listed = async || ask(&owner, "GET", "/v1/backups", "").await.json();
        let name = eventually("a backup", async || {
            Some(listed().await["backups"][0]["name"].as_str()?.to_owned())
        })
        .await;
        let file = ask(&owner, "GET", &format!("/v1/backups/{name}"), "")
            .await
            .body;
        assert!(
            ask(&owner, "GET", "/v1/backup", "").await.body.len() > 20 * MIB,
            "a backup by hand has everything"
        );

        let new = Node::start(&dir.path().join("new")).await;
        let refused = ask(
            &new.owner(),
            "POST",
            "/v1/restore?bucket=firmware",
            file.clone(),
        )
        .await;
        assert!(refused.status == 422, "{refused:?}");
        assert!(refused.text().contains("`backup_without`"), "{refused:?}");
        let report = ask(&new.owner(), "POST", "/v1/restore", file).await;
        assert!(
            report.text().contains("no values of bucket `firmware`"),
            "{report:?}"
        );
        assert_eq!(values(&new.owner(), "l").await, values(&owner, "l").await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_retries_its_page_until_the_only_owner_is_back() {
    let mut cluster = Cluster::start(3).await;
    let admin = cluster.client(0);
    cluster.bucket("t", json!({ "n": 1 })).await;
    let rows: String = (0..100)
        .map(|at| format!("{{\"key\":\"{at}\",\"value\":1}}\n"))
        .collect();
    assert_eq!(
        ask(&admin, "POST", "/v1/buckets/t/import?format=ndjson", rows)
            .await
            .status,
        200
    );

    kill(&cluster, 2).await;
    let backup = send(&admin, Method::GET, "/v1/backup", &[], "").await;
    assert_eq!(ask(&admin, "GET", "/v1/kv/t", "").await.status, 503);
    cluster.start_again(2);

    let file = rest_of(backup).await.expect("a whole backup");
    cluster.ready(2).await;
    assert_eq!(
        ask(&admin, "POST", "/v1/restore?bucket=t&as=again", file)
            .await
            .json()["stored"],
        100
    );
}
