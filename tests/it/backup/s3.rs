//! Backups to a mock of S3 with planted faults, and the restore from there.

use ringfort::base::time::WallTime;
use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::apps::set;
use crate::support::backup::{ask, fill, values};
use crate::support::cluster::{Cluster, kill};
use crate::support::files::{self, FILE, MIB};
use crate::support::manual::{code_blocks, shell};
use crate::support::metrics::metric;
use crate::support::queues::until_alarm;
use crate::support::s3::{DAY_MS, Mock, SECRET};
use crate::support::timing::{TIMEOUT, eventually_within, until};
use crate::support::{Node, call, eventually, objects};

const MANUAL: &str = include_str!("../../../docs/operation/s3.md");

async fn until_uploads(owner: &Client, count: u64) {
    until("an upload", async || {
        metric(owner, "ringfort_s3_backups_total").await == count
    })
    .await;
}

/// A node with values that keeps one backup, and the id of its cluster.
async fn start_keeping_one() -> (tempfile::TempDir, Node, String) {
    let (dir, node) = files::start().await;
    fill(&node.owner()).await;
    set(&node.owner(), "backup_keep", "1").await;
    let cluster = node.status().await["cluster"].as_str().unwrap().to_owned();
    (dir, node, cluster)
}

#[tokio::test]
async fn the_manual_uploads_through_faults_and_a_new_cluster_restores_by_command_and_console() {
    let mock = Mock::start().await;
    let (dir, old) = files::start().await;
    let image = files::noise(9 * MIB);
    files::put(&old.owner(), FILE, &image).await;
    fill(&old.owner()).await;

    let blocks = code_blocks(MANUAL, "sh");
    let setup = blocks[0].replace("https://s3.example.com/backups", &mock.url);
    shell(
        &old,
        &format!("echo {SECRET} > secret.txt; age-keygen -o backup.key; age-keygen -o other.key"),
        0,
    );
    shell(
        &old,
        "ringfort config set backup_key $(age-keygen -y backup.key)",
        0,
    );
    mock.plant(json!([
        { "on": "create", "times": 1, "cut": true },
        { "on": "part", "times": 1, "cut": true },
        { "on": "part", "times": 1, "status": 503, "code": "SlowDown" },
        { "on": "complete", "times": 1, "status": 200, "code": "InternalError" },
        { "on": "complete", "times": 1, "cut": true },
    ]))
    .await;
    shell(&old, &setup.replace("ringfort config test s3", ""), 0);
    until_uploads(&old.owner(), 1).await;
    until("no abandoned upload", async || {
        mock.state().await["uploads"] == 0
    })
    .await;
    assert_eq!(mock.state().await["faults"], 0);

    let new = Node::start(&dir.path().join("new")).await;
    assert!(shell(&new, &setup, 0).contains("it can upload"));
    assert!(
        shell(&new, &blocks[1].replace("backup.key", "other.key"), 65)
            .contains("encrypted to another key")
    );
    let name =
        ask(&new.owner(), "GET", "/v1/s3-backups", "").await.json()["backups"][0]["name"].clone();
    mock.plant(json!([{ "on": "get", "times": 3, "cut": true }]))
        .await;
    shell(&new, blocks[1], 0);
    assert!(files::get(&new.owner(), FILE).await.body == image);

    let key = std::fs::read_to_string(dir.path().join("backup.key")).unwrap();
    let name = name.as_str().unwrap();
    assert!(
        files::get(&new.owner(), "/settings/backups")
            .await
            .text()
            .contains(name)
    );
    let fields = [
        ("bucket", "l"),
        ("as", "again"),
        ("key", &key),
        ("listed", &format!("s3/{name}")),
        ("file", ""),
    ]
    .map(|(field, value)| {
        format!("--b\r\nContent-Disposition: form-data; name=\"{field}\"\r\n\r\n{value}\r\n")
    });
    let form = [("content-type", "multipart/form-data; boundary=b")];
    let started = call(
        &new.owner(),
        "POST",
        "/settings/backups/restore",
        &form,
        fields.concat() + "--b--\r\n",
    )
    .await;
    assert_eq!(started.status, 303, "{started:?}");
    objects::until(
        &new.owner(),
        "/settings/backups/progress",
        "class=\"notice ok\"",
        true,
    )
    .await;
    assert_eq!(
        values(&new.owner(), "again").await,
        values(&old.owner(), "l").await
    );

    shell(
        &new,
        &format!("ringfort restore --s3 {name} --key backup.key --bucket l --replace"),
        0,
    );
    assert!(shell(&new, "! ringfort config test s3", 0).contains("restored copy"));
    assert_eq!(metric(&new.owner(), "ringfort_s3_backups_total").await, 0);
    shell(&new, "ringfort promote", 0);
    until_uploads(&new.owner(), 1).await;
}

#[tokio::test]
async fn a_refusal_names_its_cause_and_only_a_good_upload_prunes() {
    let mock = Mock::start().await;
    let (_dir, node) = files::start().await;
    let owner = node.owner();
    fill(&owner).await;
    set(&owner, "backup_keep", "2").await;
    let cluster = node.status().await["cluster"].as_str().unwrap().to_owned();
    let old = [
        mock.add_backup(&cluster, 3).await,
        mock.add_backup(&cluster, 2).await,
        mock.add_backup("z", 9).await,
    ];

    let refusals = [
        (
            json!({ "on": "list", "status": 403, "code": "SignatureDoesNotMatch" }),
            "the secret key is wrong",
        ),
        (
            json!({ "on": "list", "status": 403, "code": "InvalidAccessKeyId" }),
            "does not know the access key",
        ),
        (
            json!({ "on": "list", "status": 400, "code": "AuthorizationQueryParametersError", "region": "eu-1" }),
            "`eu-1`",
        ),
        (
            json!({ "on": "list", "status": 403, "code": "AccessDenied", "skew_s": 7200 }),
            "2 h behind that of S3",
        ),
        (
            json!({ "on": "list", "status": 404, "code": "NoSuchKey" }),
            "path to `backup_s3_folder`",
        ),
        (
            json!({ "on": "part", "status": 403, "code": "QuotaExceeded" }),
            "the bucket is full",
        ),
        (json!({ "on": "complete", "keep": 1 }), "S3 has kept 1 of"),
    ];
    for (mut fault, cause) in refusals {
        fault["times"] = 100.into();
        mock.plant(json!([fault])).await;
        set(&owner, "backup_s3_access_key", "another").await;
        mock.configure(&owner).await;

        objects::until(&owner, "/v1/status", cause, true).await;
        until_alarm(&owner, "backup_failed", true).await;
        assert!(
            ask(&owner, "POST", "/v1/settings/s3/test", "")
                .await
                .text()
                .contains(cause)
        );
        let state = mock.state().await;
        assert_eq!(
            (&state["objects"], &state["uploads"]),
            (&json!(old), &json!(0))
        );
    }

    mock.plant(json!([])).await;
    set(&owner, "backup_s3_access_key", "right").await;
    until_uploads(&owner, 1).await;
    let kept = json!([
        old[1],
        mock.state().await["completed"].as_array().unwrap().last(),
        old[2]
    ]);
    until("the pruning", async || {
        mock.state().await["objects"] == kept
    })
    .await;
    until_alarm(&owner, "backup_failed", false).await;

    let texts = shell(
        &node,
        "ringfort backup - | gunzip; ringfort config list; ringfort audit",
        0,
    ) + &node.log();
    assert!(texts.contains("backup_s3_url"));
    assert!(!texts.contains(SECRET));
    assert!(
        shell(
            &node,
            &format!("ringfort config set backup_s3_url {}2", mock.url),
            0
        )
        .contains("it is removed")
    );
}

#[tokio::test]
async fn a_truncated_file_that_cannot_be_deleted_is_no_backup() {
    let mock = Mock::start().await;
    let (_dir, node) = files::start().await;
    let owner = node.owner();
    fill(&owner).await;
    mock.plant(json!([
        { "on": "complete", "times": 1, "keep": 1 },
        { "on": "delete", "times": 100, "status": 403, "code": "AccessDenied" },
    ]))
    .await;

    mock.configure(&owner).await;
    objects::until(&owner, "/v1/status", "S3 has kept 1 of", true).await;
    assert_eq!(
        ask(&owner, "GET", "/v1/s3-backups", "").await.json()["backups"],
        json!([])
    );

    // A changed setting starts the next attempt at once.
    set(&owner, "backup_s3_access_key", "another").await;
    until_uploads(&owner, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_machine_replaces_a_killed_uploader_and_a_refused_deletion_is_no_failure() {
    let mock = Mock::start().await;
    mock.set_traits(json!({ "server": "minio" })).await;
    let cluster = Cluster::start(3).await;
    let admin = cluster.client(0);
    cluster.bucket("t", json!({})).await;
    assert_eq!(ask(&admin, "PUT", "/v1/kv/t/k", "1").await.status, 200);
    set(&admin, "backup_keep", "1").await;
    mock.add_backup(
        ask(&admin, "GET", "/v1/status", "").await.json()["cluster"]
            .as_str()
            .unwrap(),
        2,
    )
    .await;

    mock.plant(json!([{ "on": "part", "times": 1000, "status": 503, "code": "SlowDown" }]))
        .await;
    mock.configure(&admin).await;
    until("an upload", async || mock.state().await["uploads"] == 1).await;
    let uploader = eventually("the uploader", async || {
        let machines = ask(&admin, "GET", "/v1/backups", "").await.json()["machines"].take();
        machines
            .as_array()
            .filter(|all| all.len() == 3)?
            .iter()
            .position(|machine| machine["running"] != json!([]))
    })
    .await;
    kill(&cluster, uploader).await;
    mock.plant(json!([{ "on": "delete", "times": 1, "status": 403, "code": "AccessDenied" }]))
        .await;

    for other in (0..3)
        .filter(|node| *node != uploader)
        .map(|node| cluster.client(node))
    {
        let is_fresh = async || {
            metric(&other, "ringfort_s3_backup_timestamp_seconds").await * 1000 + DAY_MS
                > WallTime::now().as_millis()
        };
        eventually_within(2 * TIMEOUT, "the backup", async || {
            is_fresh().await.then_some(())
        })
        .await;
        until("the refused deletion", async || {
            mock.state().await["faults"] == 0
        })
        .await;
        objects::until(
            &other,
            "/v1/s3-backups",
            "check that the key has `s3:DeleteObject`",
            true,
        )
        .await;
        until_alarm(&other, "backup_failed", false).await;
    }
    let state = mock.state().await;
    assert_eq!(
        (
            state["completed"].as_array().unwrap().len(),
            &state["uploads"]
        ),
        (1, &json!(0)),
        "{state}"
    );
}

#[tokio::test]
async fn a_restore_leaves_the_storage_of_the_new_cluster_as_it_is() {
    let mock = Mock::start().await;
    let (dir, old) = files::start().await;
    set(&old.owner(), "backup_s3_folder", "north").await;
    let file = ask(&old.owner(), "GET", "/v1/backup", "").await.body;

    let new = Node::start(&dir.path().join("new")).await;
    mock.configure(&new.owner()).await;
    assert_eq!(
        ask(&new.owner(), "POST", "/v1/restore", file).await.json()["kept"],
        json!(["setting backup_s3_folder"])
    );
}

#[tokio::test]
async fn pruning_frees_the_versions_and_delete_markers_of_old_backups() {
    let mock = Mock::start().await;
    let (_dir, node, cluster) = start_keeping_one().await;
    let _from_before_versioning = mock.add_backup(&cluster, 5).await;
    mock.set_traits(json!({ "versioned": true })).await;
    mock.add_backup(&cluster, 4).await;
    mock.hide(&mock.add_backup(&cluster, 3).await).await;
    let old_increment = mock
        .add_increment(&mock.add_backup(&cluster, 2).await)
        .await;

    mock.configure(&node.owner()).await;
    until_uploads(&node.owner(), 1).await;
    let new = mock.state().await["completed"].take();
    until("the pruning", async || mock.state().await["stored"] == new).await;
    let increments = mock.state().await["increments"].to_string();
    assert!(!increments.contains(&old_increment), "{increments}");

    assert!(!shell(&node, "ringfort config test s3", 0).contains("But"));
    let state = mock.state().await;
    assert_eq!(
        (&state["stored"], &state["uploads"]),
        (&new, &json!(0)),
        "the test leaves nothing behind"
    );
}

#[tokio::test]
async fn locked_backups_stay_listed_and_a_hidden_one_restores() {
    let mock = Mock::start().await;
    mock.set_traits(json!({ "versioned": true, "locked": true }))
        .await;
    let (_dir, node, cluster) = start_keeping_one().await;
    let owner = node.owner();
    let visible = mock.add_backup(&cluster, 2).await;
    let hidden = format!(
        "ringfort-{cluster}-{}.backup.gz",
        WallTime::now().as_millis() - 3 * DAY_MS
    );
    ask(
        &mock.control,
        "PUT",
        &format!("/b/{hidden}"),
        ask(&owner, "GET", "/v1/backup", "").await.body,
    )
    .await;
    mock.hide(&hidden).await;

    mock.configure(&owner).await;
    until("the pruning", async || {
        node.log().contains("old backups stay in S3")
    })
    .await;
    let state = mock.state().await;
    assert_eq!(state["objects"], json!([visible, state["completed"][0]]));

    let lock = format!("Object Lock retains {hidden} until");
    let listed = shell(&node, "ringfort backups 2>&1", 0);
    assert!(listed.contains("2 backups"), "{listed}");
    assert!(listed.contains(&lock), "{listed}");
    assert!(listed.contains(&visible), "{listed}");
    assert!(
        files::get(&owner, "/settings/backups")
            .await
            .text()
            .contains(&lock)
    );
    assert!(
        shell(&node, "ringfort config test s3", 0)
            .contains("old backups stay until their lock ends")
    );

    shell(
        &node,
        &format!("ringfort restore --s3 {hidden} --bucket l --as again"),
        0,
    );
    assert_eq!(values(&owner, "again").await, values(&owner, "l").await);
}

#[tokio::test]
async fn a_backup_whose_version_cannot_be_deleted_stays_visible_and_the_list_says_why() {
    let denied = |operation| json!({ "on": operation, "times": 1000, "status": 403, "code": "AccessDenied" });
    let unsupported =
        json!({ "on": "versions", "times": 1000, "status": 501, "code": "NotImplemented" });
    let check = async |faults: Value, cause: &str| {
        let mock = Mock::start().await;
        mock.set_traits(json!({ "versioned": true })).await;
        let (_dir, node, cluster) = start_keeping_one().await;
        let old = mock.add_backup(&cluster, 2).await;
        mock.plant(faults).await;

        mock.configure(&node.owner()).await;
        until("the pruning", async || {
            node.log().contains("old backups stay in S3")
        })
        .await;
        objects::until(&node.owner(), "/v1/s3-backups", cause, true).await;
        let state = mock.state().await;
        assert_eq!(
            state["objects"],
            json!([old, state["completed"][0]]),
            "{cause}"
        );
        assert!(shell(&node, "ringfort config test s3", 0).contains(cause));
    };

    tokio::join!(
        Box::pin(check(
            json!([denied("versions"), denied("delete_version")]),
            "`s3:DeleteObjectVersion`"
        )),
        Box::pin(check(
            json!([denied("versions"), denied("head")]),
            "`s3:ListBucketVersions`"
        )),
        Box::pin(check(json!([unsupported]), "a deletion frees nothing")),
    );
}

#[tokio::test]
async fn a_server_without_versions_prunes_and_passes_the_test() {
    let mock = Mock::start().await;
    mock.set_traits(json!({ "server": "rclone" })).await;
    let (_dir, node, cluster) = start_keeping_one().await;
    mock.add_backup(&cluster, 2).await;

    mock.configure(&node.owner()).await;
    until_uploads(&node.owner(), 1).await;
    let new = mock.state().await["completed"].take();
    until("the pruning", async || mock.state().await["stored"] == new).await;
    assert!(!shell(&node, "ringfort config test s3", 0).contains("But"));

    mock.plant(json!([{ "on": "get", "times": 1, "status": 403, "code": "InvalidObjectState" }]))
        .await;
    let path = format!("/v1/s3-backups/{}/restore", new[0].as_str().unwrap());
    let refused = ask(
        &node.owner(),
        "POST",
        &path,
        r#"{"bucket":"l","as":"again"}"#,
    )
    .await;
    assert!(refused.text().contains("archive storage"), "{refused:?}");
}

#[tokio::test]
async fn the_test_names_a_size_limit_and_a_demand_for_encryption() {
    let mock = Mock::start().await;
    let (_dir, node) = files::start().await;
    let owner = node.owner();
    mock.configure(&owner).await;
    let test = async || {
        ask(&owner, "POST", "/v1/settings/s3/test", "")
            .await
            .text()
            .to_owned()
    };

    mock.set_traits(json!({ "body_max": MIB })).await;
    let result = test().await;
    assert!(result.contains("not a backup's part of 8"), "{result}");
    assert!(result.contains("413: the request is too large"), "{result}");

    mock.set_traits(json!({ "encryption": "aws:kms" })).await;
    assert!(
        test()
            .await
            .contains("set `backup_s3_encryption` to aws:kms")
    );
    assert_eq!(mock.state().await["uploads"], 0);

    set(&owner, "backup_s3_encryption", "aws:kms").await;
    fill(&owner).await;
    assert!(test().await.contains("it can upload to S3"));
    // A changed setting starts the next attempt at once.
    set(&owner, "backup_s3_access_key", "another").await;
    until_uploads(&owner, 1).await;
}
