//! Backups of files that change meanwhile.

use std::io::Read;

use flate2::read::GzDecoder;
use hyper::Method;

use crate::support::files::{FILE, MIB, get, noise, put, rest_of, start, until_metric};
use crate::support::metrics::metric;
use crate::support::{Node, call, eventually, send};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_restored_file_is_one_whole_version_however_often_it_was_replaced() {
    let (dir, node) = start().await;
    let owner = node.owner();
    let deleted = "/v1/files/firmware/deleted";
    let steady = "/v1/files/firmware/%FF";
    let steady_bytes = noise(100_000);
    put(&owner, FILE, &noise(8 * MIB)).await;
    put(&owner, deleted, &noise(10)).await;
    put(&owner, steady, &steady_bytes).await;
    put(&owner, "/v1/files/firmware/empty", &noise(0)).await;
    let read = async || metric(&owner, "ringfort_file_read_bytes_total").await;
    let replace_often = async || {
        for _ in 0..5 {
            put(&owner, FILE, &noise(0)).await;
        }
    };

    // The backup waits for its reader in the middle of the first version, and then of the second.
    let mut answer = send(&owner, Method::GET, "/v1/backup", &[], "").await;
    eventually("a blocked backup", async || {
        let before = read().await;
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        (before > 0 && read().await == before).then_some(())
    })
    .await;
    replace_often().await;
    let second = noise(8 * MIB);
    put(&owner, FILE, &second).await;
    call(&owner, "DELETE", deleted, &[], "").await;
    until_metric(&owner, "ringfort_file_chunks_deleted_total", 129).await;
    let mut backup = Vec::new();
    let before = read().await;
    while read().await < before + MIB as u64 {
        backup.extend(answer.read_chunk().await.unwrap().unwrap());
    }
    replace_often().await;
    backup.extend(rest_of(answer).await.unwrap());
    let mut text = String::new();
    GzDecoder::new(&backup[..])
        .read_to_string(&mut text)
        .unwrap();
    assert_eq!(text.matches("{\"abandoned\"").count(), 2);

    let other = Node::start(&dir.path().join("other")).await;
    let report = call(&other.owner(), "POST", "/v1/restore", &[], backup.clone()).await;
    assert_eq!(report.json()["stored"], 3, "{report:?}");
    assert!(get(&other.owner(), FILE).await.body == second);
    assert!(get(&other.owner(), steady).await.body == steady_bytes);
    let unchanged = "/v1/files/firmware?after=b";
    assert_eq!(
        get(&other.owner(), unchanged).await.json(),
        get(&owner, unchanged).await.json()
    );
    assert_eq!(
        call(
            &owner,
            "POST",
            "/v1/restore?bucket=firmware&as=old",
            &[],
            backup
        )
        .await
        .status,
        200
    );
    assert!(get(&owner, "/v1/files/old/a.img").await.body == second);
}

/// The fixture is never made anew.
#[tokio::test]
async fn a_backup_of_format_three_with_files_is_restored_for_ever() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let owner = node.owner();
    let backup = std::fs::read(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/fixtures/backup-3-files.gz"
    ))
    .unwrap();
    assert_eq!(
        call(&owner, "POST", "/v1/restore", &[], backup)
            .await
            .json()["stored"],
        2
    );
    let file = get(&owner, FILE).await;
    assert!(file.text() == "ringfort\n".repeat(10_000));
    assert!(file.header("content-type") == Some("text/plain"));
    assert_eq!(get(&owner, "/v1/files/firmware/%FF").await.text(), "");
}
