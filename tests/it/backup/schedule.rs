//! Which files a scheduled backup counts and prunes.

use ringfort::base::time;
use ringfort::proto::kv::backup::name_of;

use crate::support::backup::{ask, fill};
use crate::support::{Node, eventually};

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
    let now_ms = time::wall_ms();
    let place = |node: &str, at_ms, bytes: &[u8]| {
        let path = kept.join(name_of(node, at_ms));
        std::fs::write(&path, bytes).unwrap();
        path
    };
    let stay = [
        place(&name, now_ms - 3 * DAY_MS, foreign),
        place(&format!("{name}-b"), now_ms - 3 * DAY_MS, &own),
        place(&name, now_ms + 365 * DAY_MS, &own),
    ];
    let environment = [("RINGFORT_BACKUP_DIR", kept.to_str().unwrap()), ("RINGFORT_BACKUP_KEEP", "1")];
    for (round, is_empty) in [(1, false), (2, true)] {
        let older = place(&name, now_ms - 2 * DAY_MS, &own);
        node.stop();
        node = Node::start_with(&data, &[], &environment).await;
        eventually("a backup", async || (node.log().matches("a backup was made").count() == round).then_some(())).await;
        assert!(stay.iter().all(|path| path.exists()));
        assert_eq!(older.exists(), is_empty);

        let owner = node.owner();
        let listed = ask(&owner, "GET", "/v1/backups", "").await.json();
        let new = listed["backups"][1]["name"].as_str().unwrap();
        assert_eq!(ask(&owner, "GET", &format!("/v1/backups/{new}"), "").await.status, 200);
        assert!(ask(&owner, "GET", "/v1/audit", "").await.text().contains(&format!("downloads the backup `{new}`")));
        std::fs::remove_file(kept.join(new)).unwrap();
        for bucket in ["s", "l"] {
            ask(&owner, "DELETE", &format!("/v1/buckets/{bucket}"), "").await;
        }
    }
}
