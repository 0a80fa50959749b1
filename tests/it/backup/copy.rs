//! A restored cluster is a copy that contacts no server, and the values of an encrypted backup stay
//! encrypted.

use std::io::{BufRead, BufReader, ErrorKind};
use std::net::TcpListener;
use std::os::unix::net::UnixListener;

use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::apps::{set, start_app};
use crate::support::backup::fill;
use crate::support::manual::{code_blocks, shell};
use crate::support::objects::until;
use crate::support::queues::{put, until_alarm, until_drained};
use crate::support::receiver::Receiver;
use crate::support::{Node, bundle, call, eventually};

const MANUAL: &str = include_str!("../../../docs/operation/backup.md");
const SETUP: &str = "servers.erp = {}\nqueues.q.to = 'app:send'\nbuckets.orders = {}";
const CODE: &str =
    "export const send = (job, ctx) => ctx.fetch('erp', '', { method: 'POST', body: [] });";

/// A port that records whether anybody has connected.
fn listen() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}

#[tokio::test]
async fn a_copy_contacts_no_server_until_it_is_promoted_and_then_does_the_waiting_work() {
    let (vendor, mut site, owner) = start_app(SETUP, CODE).await;
    let (task, erp, office) = (listen(), Receiver::start().await, Receiver::start().await);
    let sink = json!({ "buckets": ["orders"], "to": office.url });
    ask(
        &owner,
        "PUT",
        "tasks/billing",
        json!({ "every": "400d", "call": format!("http://{}/bill", task.1) }),
    )
    .await;
    ask(&owner, "PUT", "sinks/office", sink.clone()).await;
    put(&owner, "tries=1", "1").await;
    shell(&site, "ringfort backup site.backup.gz", 0);
    site.stop();

    let mut copy = vendor.site("copy").await;
    assert!(shell(&copy, "ringfort restore site.backup.gz", 0).contains("run `ringfort promote`"));
    let owner = copy.owner();
    let [syslog, relay, vendor_server] = [listen(), listen(), listen()];
    let snmpd = UnixListener::bind(vendor.path("agentx")).unwrap();
    snmpd.set_nonblocking(true).unwrap();
    let shared_dir = vendor.path("shared");
    std::fs::create_dir(&shared_dir).unwrap();
    for (key, value) in [
        ("syslog_url", format!("tcp://{}", syslog.1)),
        ("mail_server", format!("smtp://{}", relay.1)),
        ("mail_to", "admin@example.com".to_owned()),
        (
            "update_url",
            format!("http://{}/releases.json", vendor_server.1),
        ),
        ("snmp_master", vendor.path("agentx").display().to_string()),
        ("backup_dir", shared_dir.display().to_string()),
    ] {
        set(&owner, key, &value).await;
    }
    ask(&owner, "PUT", "app/servers/erp", json!({ "url": erp.url })).await;
    ask(&owner, "PUT", "sinks/office", sink).await;
    shell(
        &copy,
        "ringfort sink resume office; ringfort task run billing; ringfort kv put orders k 1",
        0,
    );

    copy.stop();
    let copy = Node::start(&vendor.path("copy")).await;
    let owner = copy.owner();
    assert_reported_as_copy(&copy, &owner).await;

    for (listener, address) in [&task, &syslog, &relay, &vendor_server] {
        assert_eq!(
            listener.accept().unwrap_err().kind(),
            ErrorKind::WouldBlock,
            "{address}"
        );
    }
    assert_eq!(snmpd.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
    assert_eq!(
        [&erp, &office].map(|server| server.requests().len()),
        [0, 0]
    );
    assert_eq!(std::fs::read_dir(&shared_dir).unwrap().count(), 0);

    shell(
        &copy,
        code_blocks(MANUAL, "sh")
            .into_iter()
            .find(|block| block.contains("promote"))
            .unwrap(),
        0,
    );
    until_drained(&owner).await;
    office.has(1).await;
    assert_eq!(erp.requests().len(), 1);
    let (request, _) = eventually("the task", async || task.0.accept().ok()).await;
    let mut head = BufReader::new(request)
        .lines()
        .map(Result::unwrap)
        .take_while(|line| !line.is_empty());
    assert!(head.any(|line| line.eq_ignore_ascii_case("ringfort-try: 1")));
    eventually("syslog", async || syslog.0.accept().ok()).await;
    eventually("snmpd", async || snmpd.accept().ok()).await;
    eventually("a backup", async || {
        std::fs::read_dir(&shared_dir).unwrap().next()
    })
    .await
    .unwrap();
    until_alarm(&owner, "restored_copy", false).await;
    assert!(
        get(&owner, "audit")
            .await
            .to_string()
            .contains("promotes the restored copy")
    );
    assert_eq!(
        ask(&owner, "POST", "promote", Value::Null).await.json(),
        json!({ "was_copy": false })
    );
}

async fn assert_reported_as_copy(copy: &Node, owner: &Client) {
    until_alarm(owner, "restored_copy", true).await;
    until(owner, "/v1/app/logs", "is a restored copy", true).await;
    for command in [
        "config test mail",
        "config test backups",
        "hub check-in",
        "app servers test erp",
    ] {
        assert!(
            shell(copy, &format!("! ringfort {command}"), 0).contains("restored copy"),
            "{command}"
        );
    }
    assert!(shell(copy, "ringfort status", 0).contains("ringfort promote"));
    until(
        owner,
        "/settings/backups",
        "action=\"/settings/backups/promote\"",
        true,
    )
    .await;
    let (_, files) = bundle::unpacked(copy, json!({})).await;
    let documents: String = files
        .iter()
        .map(|(_, bytes)| String::from_utf8_lossy(bytes).replace(' ', ""))
        .collect();
    assert!(documents.contains(r#""restored_copy":true"#));
}

#[tokio::test]
async fn a_bucket_from_an_encrypted_backup_enters_no_plain_one() {
    let dir = tempfile::tempdir().unwrap();
    let site = Node::start(&dir.path().join("site")).await;
    fill(&site.owner()).await;
    // As from a machine whose own configuration has the key, which the backup then does not name.
    shell(
        &site,
        "age-keygen -o own.key; ringfort backup - | age -r $(age-keygen -y own.key) > own.age",
        0,
    );
    shell(&site, "ringfort backup plain.gz", 0);
    shell(
        &site,
        code_blocks(MANUAL, "sh")
            .into_iter()
            .find(|block| block.contains("age-keygen"))
            .unwrap(),
        0,
    );

    let spare = Node::start(&dir.path().join("spare")).await;
    for (restore, key) in [
        ("own.age --key own.key", "own.key"),
        ("site.ndjson", "backup.key"),
    ] {
        let output = shell(
            &spare,
            &format!("ringfort restore {restore} --bucket l --replace"),
            0,
        );
        assert!(output.contains("config unset backup_key"), "{output}");
        shell(
            &spare,
            &format!("ringfort backup - | age --decrypt -i {key} | gunzip | grep two"),
            0,
        );
        shell(&spare, "ringfort config unset backup_key", 0);
    }

    shell(
        &spare,
        "ringfort restore plain.gz --key own.key --bucket s; ringfort backup - | gunzip | grep two",
        0,
    );
    let bad_key = call(
        &spare.owner(),
        "POST",
        "/v1/restore?bucket=l&encrypted_to=x",
        &[],
        "",
    )
    .await;
    assert_eq!(bad_key.problem(), (422, "unsuitable".to_owned()));
    assert!(bad_key.text().contains("`encrypted_to`"), "{bad_key:?}");
}
