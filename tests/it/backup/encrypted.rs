//! Encrypted backups, with the keys of the `age` program and the manual's commands.

use std::fs;

use ringfort::base::time::WallTime;
use ringfort::proto::kv::backup::file_name;
use serde_json::json;

use crate::support::backup::{ask, fill, values};
use crate::support::console::follow_result;
use crate::support::manual::{code_blocks, shell};
use crate::support::{Node, Reply, call, eventually};

const MANUAL: &str = include_str!("../../../docs/operation/backup.md");
const FILE: &str = "site.backup.gz.age";
const DAY_MS: u64 = 86_400_000;

/// Sends the console's form with files from beside the node. A browser sends an empty part where
/// none was chosen.
async fn restore_by_form(node: &Node, file: &str, key: Option<&str>) -> Reply {
    let part = |field: &str, file: Option<&str>| {
        let name = file.unwrap_or_default();
        let head = format!(
            "--boundary\r\nContent-Disposition: form-data; name=\"{field}\"; filename=\"{name}\"\r\n\r\n"
        );
        let bytes = file
            .map(|file| fs::read(node.data.with_file_name(file)).unwrap())
            .unwrap_or_default();
        [head.as_bytes(), &bytes, b"\r\n"].concat()
    };
    let body = [
        part("key", key),
        part("file", Some(file)),
        b"--boundary--\r\n".to_vec(),
    ]
    .concat();
    let form = [("content-type", "multipart/form-data; boundary=boundary")];
    follow_result(
        &node.owner(),
        &[],
        call(
            &node.owner(),
            "POST",
            "/settings/backups/restore",
            &form,
            body,
        )
        .await,
    )
    .await
}

async fn assert_same(one: &Node, other: &Node) {
    for bucket in ["s", "l"] {
        assert_eq!(
            values(&one.owner(), bucket).await,
            values(&other.owner(), bucket).await
        );
    }
}

#[tokio::test]
async fn only_a_whole_file_with_its_key_is_restored() {
    let dir = tempfile::tempdir().unwrap();
    let from = Node::start(&dir.path().join("from")).await;
    fill(&from.owner()).await;
    // Several chunks of age, so that a cut file begins well.
    let noise = shell(&from, "head -c 200000 /dev/urandom | base64", 0);
    assert_eq!(
        ask(&from.owner(), "PUT", "/v1/kv/l/noise", noise)
            .await
            .status,
        200
    );
    shell(&from, code_blocks(MANUAL, "sh")[0], 0);
    assert!(
        fs::read_to_string(dir.path().join("site.ndjson"))
            .unwrap()
            .contains("\"two\"")
    );
    shell(
        &from,
        "mkdir named; ringfort backup named; ls named/*.backup.gz.age; age-keygen -o other.key",
        0,
    );
    shell(
        &from,
        &format!("head -c -1 {FILE} > cut; head -c 1000 {FILE} > short; head -c 60 {FILE} > stub"),
        0,
    );

    let to = Node::start(&dir.path().join("to")).await;
    for (file, key, why) in [
        (FILE, None, "give the file with its private key"),
        (FILE, Some("other.key"), "encrypted to another key"),
        ("cut", Some("backup.key"), "cut short"),
        ("short", Some("backup.key"), "cut short"),
        ("stub", Some("backup.key"), "cannot be decrypted"),
    ] {
        let option = key.map(|key| format!("--key {key}")).unwrap_or_default();
        let said = shell(&to, &format!("ringfort restore {file} {option}"), 65);
        assert!(said.contains(why), "{file}: {said}");
        assert!(said.contains("nothing was sent"), "{file}: {said}");
        let page = restore_by_form(&to, file, key).await;
        let notice = page
            .text()
            .lines()
            .find(|line| line.contains("othing was changed"));
        assert!(page.status == 422, "{file}: {notice:?} {page:?}");
        assert!(
            notice.is_some_and(|it| it.contains(why)),
            "{file}: {notice:?} {page:?}"
        );
    }
    for kind in ["buckets", "users"] {
        assert_eq!(
            ask(&to.owner(), "GET", &format!("/v1/{kind}"), "")
                .await
                .json()[kind],
            json!([])
        );
    }
    shell(&to, code_blocks(MANUAL, "sh")[1], 0);
    assert_same(&from, &to).await;

    let by_form = Node::start(&dir.path().join("by-form")).await;
    assert_eq!(
        restore_by_form(&by_form, FILE, Some("backup.key"))
            .await
            .status,
        200
    );
    assert_same(&from, &by_form).await;
    assert_eq!(
        shell(
            &by_form,
            "grep -rls AGE-SECRET-KEY by-form by-form.log || true",
            0
        ),
        ""
    );
}

#[tokio::test]
async fn an_automatic_backup_opens_with_either_key_and_prunes_plain_and_encrypted_files() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let kept = dir.path().join("kept");
    let mut node = Node::start(&data).await;
    fill(&node.owner()).await;
    let old = file_name(
        node.status().await["name"].as_str().unwrap(),
        WallTime::now().as_millis() - 2 * DAY_MS,
    );
    shell(
        &node,
        &format!(
            "mkdir kept; ringfort backup kept/{old}; age-keygen -o a.key; age-keygen -o b.key"
        ),
        0,
    );
    shell(
        &node,
        "ringfort config set backup_key $(age-keygen -y a.key),$(age-keygen -y b.key)",
        0,
    );
    let environment = [
        ("RINGFORT_BACKUP_DIR", kept.to_str().unwrap()),
        ("RINGFORT_BACKUP_KEEP", "1"),
    ];
    let back_up = async |node: &mut Node, round: usize| {
        node.stop();
        *node = Node::start_with(&data, &[], &environment).await;
        eventually("a backup", async || {
            (node.log().matches("a backup was made").count() == round).then_some(())
        })
        .await;
        ask(&node.owner(), "GET", "/v1/backups", "").await.json()["backups"][0]["name"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    // The first round prunes the plain file, and the second the file of the first.
    for round in [1, 2] {
        let new = back_up(&mut node, round).await;
        assert_eq!(
            shell(&node, "ls kept", 0),
            format!("increments\n{new}\n{new}.json\n")
        );
        let download = ask(&node.owner(), "GET", &format!("/v1/backups/{new}"), "").await;
        fs::write(dir.path().join(FILE), download.body).unwrap();
        shell(
            &node,
            &format!("cd kept; mv {new} {old}.age; mv {new}.json {old}.age.json"),
            0,
        );
    }
    assert!(
        shell(&node, &format!("age --decrypt -i a.key {FILE} | gunzip"), 0).contains("\"two\"")
    );
    let to = Node::start(&dir.path().join("to")).await;
    assert_eq!(restore_by_form(&to, FILE, Some("b.key")).await.status, 200);
    assert_same(&node, &to).await;
    shell(
        &to,
        &format!("ringfort restore {FILE} --key a.key --bucket l --as again"),
        0,
    );
    assert_eq!(
        values(&to.owner(), "again").await,
        values(&node.owner(), "l").await
    );

    for bucket in ["s", "l"] {
        ask(
            &node.owner(),
            "DELETE",
            &format!("/v1/buckets/{bucket}"),
            "",
        )
        .await;
    }
    back_up(&mut node, 3).await;
    assert!(
        kept.join(old + ".age").exists(),
        "a backup without values prunes none that has some"
    );
}
