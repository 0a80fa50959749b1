//! What is wrong and what changed, as any node tells it for all: alarms with their cause, entries
//! with the one that they follow from, over HTTP, at a terminal and on a page, also after a restart
//! and of a node that is gone.

use std::path::Path;

use ringfort::cli::client::Client;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::cluster::Cluster;
use crate::support::console::Browser;
use crate::support::members::{self, cluster, owned_by};
use crate::support::timeline::{chain, entries};
use crate::support::{self, Node, call, command, ended, eventually};

fn is(entry: &Value, kind: &str, node: Option<u64>) -> bool {
    entry["kind"] == kind && entry["node"].as_u64() == node
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_that_is_gone_is_the_root_of_what_follows_and_its_own_list_is_read_on_the_others()
{
    let mut cluster = Cluster::start(3).await;
    let client = cluster.client(0);
    eventually("the third one's book is kept by the others", async || {
        let kept = [0, 1].map(|node| cluster.data(node).join("blackbox/peers/3/timeline"));
        kept.iter()
            .all(|book| Path::new(book).exists())
            .then_some(())
    })
    .await;
    cluster.signal(2, Signal::KILL);
    let all = eventually("what follows is folded", async || {
        let all = call(&client, "GET", "/v1/alarms", &[], "").await.json();
        let told = all["alarms"].as_array()?;
        let of = |code: &str| told.iter().find(|told| told["alarm"]["code"] == code);
        let root = of("member_vanished")?;
        let down = of("member_down")?;
        let risk = of("quorum_at_risk")?;
        let both = [root, down, risk]
            .iter()
            .all(|told| told["told_by"] == json!([1, 2]));
        (both && told[0] == *root).then(|| all.clone())
    })
    .await;
    check_root_alarm(&all);
    let told = eventually("it is in the list with its cause", async || {
        let told = entries(&client, "since=1h").await?;
        let risk = told
            .iter()
            .find(|entry| entry["code"] == "quorum_at_risk")?
            .clone();
        (risk["told_by"].as_array()?.len() == 2).then_some(told)
    })
    .await;
    let risk = told
        .iter()
        .find(|entry| entry["code"] == "quorum_at_risk")
        .unwrap();
    assert_eq!(
        chain(&told, risk),
        ["quorum_at_risk", "member_down"],
        "{told:#?}"
    );
    assert!(
        risk["cause_text"]
            .as_str()
            .unwrap()
            .contains("machine `n3`"),
        "{risk:#}"
    );
    let its = |entry: &&Value| is(entry, "node_started", Some(3)) && entry["told_by"] == json!([3]);
    assert!(
        told.iter().any(|entry| its(&entry)),
        "what it told itself is in its box: {told:#?}"
    );
    cluster.start_again(2);
    cluster.ready(2).await;
    let told = eventually("its end is found out, and is over", async || {
        let told = entries(&client, "").await?;
        let cleared = |code: &str| {
            told.iter()
                .any(|entry| entry["kind"] == "alarm_cleared" && entry["code"] == code)
        };
        let found = told.iter().any(|entry| is(entry, "crash", Some(3)));
        (found && cleared("member_down") && cleared("quorum_at_risk")).then_some(told)
    })
    .await;
    check_cleared_alarm(&told);
    check_down_and_up_are_logged_once(&client).await;
    let shown = command(
        cluster.dir.path(),
        &["timeline", "--since", "1h", "--url", &cluster.urls()[1]],
    );
    let shown = with_token(shown, cluster.token());
    assert!(shown.code == 0, "{shown:?}");
    assert!(shown.out.contains("! quorum_at_risk"), "{shown:?}");
    assert!(shown.out.contains("because machine `n3`"), "{shown:?}");
    a_name_selects_a_machine(&cluster);
}

fn check_root_alarm(all: &Value) {
    let root = &all["alarms"][0]["alarm"];
    assert!(root["follow"].as_u64() >= Some(2), "{all:#}");
    assert!(root["node"] == 3, "{all:#}");
    assert!(root["follows_from"].is_null(), "{all:#}");
    assert!(
        root["to_do"]
            .as_str()
            .is_some_and(|to_do| to_do.starts_with("Start it again")),
        "{all:#}"
    );
    assert_eq!(
        all["unanswered"]
            .as_object()
            .unwrap()
            .keys()
            .collect::<Vec<_>>(),
        ["3"],
        "{all:#}"
    );
}

fn check_cleared_alarm(told: &[Value]) {
    let down = told
        .iter()
        .find(|entry| is(entry, "member_down", Some(3)))
        .unwrap();
    assert_eq!(chain(told, down), ["member_down", "crash"], "{told:#?}");
    let cleared = told
        .iter()
        .rev()
        .find(|entry| entry["kind"] == "alarm_cleared" && entry["code"] == "member_down");
    let over = chain(told, cleared.unwrap());
    assert_eq!(
        over[..3],
        ["member_down", "member_up", "node_started"],
        "{told:#?}"
    );
    let raised = told
        .iter()
        .find(|entry| entry["kind"] == "alarm_raised" && entry["code"] == "member_down")
        .unwrap();
    let cleared = cleared.unwrap();
    assert_eq!(cleared["ends"], raised["id"], "{told:#?}");
    assert!(
        cleared["text"].as_str().unwrap().starts_with("Over after "),
        "{cleared:#}"
    );
    assert!(raised["ends"].is_null(), "{raised:#}");
}

async fn check_down_and_up_are_logged_once(client: &Client) {
    let said = eventually("the logs of both others have it", async || {
        let page = call(client, "GET", "/v1/logs?text=another%20machine", &[], "")
            .await
            .json();
        let lines = page["lines"].as_array()?.iter();
        let mut said: Vec<_> = lines
            .map(|line| json!([line["node"], line["fields"]["machine"], line["level"]]))
            .collect();
        said.sort_by_key(Value::to_string);
        (said.len() >= 4).then_some(said)
    })
    .await;
    let once = [
        json!([1, "n3", "info"]),
        json!([1, "n3", "warn"]),
        json!([2, "n3", "info"]),
        json!([2, "n3", "warn"]),
    ];
    assert_eq!(said, once, "one line for down, one for up");
}

fn a_name_selects_a_machine(cluster: &Cluster) {
    let [named, misspelt] = ["n3", "n33"].map(|node| {
        let words = ["timeline", "--node", node, "--url", &cluster.urls()[1]];
        with_token(command(cluster.dir.path(), &words), cluster.token())
    });
    assert!(named.code == 0, "{named:?}");
    assert!(named.out.contains("n3"), "{named:?}");
    assert!(misspelt.code == 64, "{misspelt:?}");
    assert!(misspelt.err.contains("named n33"), "{misspelt:?}");
}

/// The page shows the drain with its reason and a link to its cause, and no other kind of entry.
fn check_rows_of_the_drain(page: &str) {
    let cells = |label: &str| -> Vec<&str> {
        let start = format!("<td data-label=\"{label}\">");
        let rests = page.split(start.as_str()).skip(1);
        rests
            .map(|rest| rest.split_once("</td>").unwrap().0)
            .collect()
    };
    let kinds = cells("Kind");
    assert!(kinds.iter().all(|kind| *kind == kinds[0]), "{kinds:?}");
    let text_with_cause = cells("What")
        .into_iter()
        .find_map(|cell| cell.split_once("<a href=\"#e"));
    let (text, _cause) = text_with_cause.unwrap_or_else(|| panic!("no cause in {page}"));
    assert!(text.contains("a new fan"), "{page}");
}

fn with_token(mut command: std::process::Command, token: &str) -> support::Ended {
    command.env("RINGFORT_TOKEN", token);
    ended(command)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn machines_that_come_in_raise_nothing_and_an_order_is_the_cause_of_what_it_brings_about() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), 3).await;
    owned_by(&nodes[0], &[1, 2, 3]).await;
    let owner = nodes[0].owner();
    let told = entries(&owner, "").await.unwrap();
    let alarms: Vec<_> = told
        .iter()
        .filter(|entry| entry["code"].is_string())
        .collect();
    assert!(alarms.is_empty(), "{alarms:#?}");
    let at_rest = told
        .iter()
        .rev()
        .find(|entry| entry["kind"] == "layout_at_rest")
        .unwrap();
    let why = chain(&told, at_rest);
    assert!(why.contains(&"layout_committed".to_owned()), "{why:?}");
    assert!(why.last().unwrap() == "ordered", "{why:?}");
    let sam = nodes[1].client("sam", &["operate"]).await;
    let drained = call(
        &sam,
        "POST",
        "/v1/members/3/drain",
        &[],
        json!({ "reason": "a new fan" }).to_string(),
    )
    .await;
    assert_eq!(drained.status, 200, "{drained:?}");
    let told = eventually("the drain is told by all", async || {
        let told = entries(&owner, "since=10m").await?;
        let drained = told
            .iter()
            .find(|entry| is(entry, "member_drained", Some(3)))?;
        (drained["told_by"].as_array()?.len() == 3).then(|| told.clone())
    })
    .await;
    let drained = told
        .iter()
        .find(|entry| is(entry, "member_drained", Some(3)))
        .unwrap();
    let order = told
        .iter()
        .find(|entry| entry["id"] == drained["cause"])
        .unwrap();
    assert!(order["kind"] == "ordered", "{order:#}");
    assert!(order["by"] == "sam", "{order:#}");
    assert!(
        order["text"].as_str().unwrap().contains("a new fan"),
        "{order:#}"
    );
    let some = entries(&owner, "kind=member_drained&node=3&limit=1")
        .await
        .unwrap();
    assert_eq!(some.len(), 1, "{some:#?}");
    assert_eq!(
        some[0]["cause_text"], order["text"],
        "a cause that does not fit the filter is told all the same"
    );
    let ann = Browser::signed_in(&nodes[2], "ann", &["support"]).await;
    let page = ann
        .page("/timeline?since=1h&node=3&kind=member_drained")
        .await;
    check_rows_of_the_drain(&page);
    assert!(
        ann.page("/timeline?since=1h")
            .await
            .contains("data-stream=\"/live?page=%2Ftimeline")
    );
    assert!(
        page.contains("<option value=\"member_drained\" selected>"),
        "{page}"
    );
    assert_eq!(ann.get("/timeline?kind=x").await.status, 400);
    for bad in ["kind=x", "limit=0", "limit=501", "since=yesterday", "nod=1"] {
        assert_eq!(
            call(&owner, "GET", &format!("/v1/timeline?{bad}"), &[], "")
                .await
                .status,
            400,
            "{bad}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_list_outlives_the_node_and_tells_how_each_life_ended() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("n1");
    let mut node = Node::start(&data).await;
    let kinds = async |node: &Node, query: &str| -> Vec<String> {
        let told = entries(&node.owner(), query).await.unwrap();
        told.iter()
            .map(|entry| entry["kind"].as_str().unwrap().to_owned())
            .collect()
    };
    eventually("the first life begins", async || {
        kinds(&node, "")
            .await
            .contains(&"node_started".to_owned())
            .then_some(())
    })
    .await;
    let reloaded = call(&node.owner(), "POST", "/v1/config/reload", &[], "").await;
    assert_eq!(reloaded.status, 200, "{reloaded:?}");
    eventually("the reload is on disk", async || {
        kinds(&node, "")
            .await
            .contains(&"config_reloaded".to_owned())
            .then_some(())
    })
    .await;
    assert!(node.stop().success());
    let mut node = Node::start(&data).await;
    let told = eventually("the second life begins", async || {
        let told = kinds(&node, "").await;
        (told.last()? == "node_started").then_some(told)
    })
    .await;
    assert_eq!(
        told,
        [
            "node_started",
            "config_reloaded",
            "node_stopped",
            "node_started"
        ]
    );
    // The list has an entry before the disk has it.
    eventually("the disk says that it runs", async || {
        let files = std::fs::read_dir(data.join("blackbox/timeline")).unwrap();
        let written: String = files
            .filter_map(|file| std::fs::read_to_string(file.unwrap().path()).ok())
            .collect();
        (written.matches("node_started").count() == 2
            && data.join("blackbox/running.json").exists())
        .then_some(())
    })
    .await;
    node.kill();
    let node = Node::start(&data).await;
    let crash = eventually("the third life begins", async || {
        let told = entries(&node.owner(), "").await?;
        let crash = told.iter().find(|entry| entry["kind"] == "crash")?;
        let follows = told
            .iter()
            .any(|entry| entry["kind"] == "node_started" && entry["cause"] == crash["id"]);
        follows.then(|| crash.clone())
    })
    .await;
    assert!(is(&crash, "crash", Some(1)), "{crash:#?}");
    assert!(
        crash["text"].as_str().unwrap().contains("killed at once"),
        "{crash:#?}"
    );
}

#[tokio::test]
async fn the_newest_entry_is_shown_after_more_than_a_page_of_changes() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path()).await;
    let owner = node.owner();
    for days in 1..=600 {
        let options = json!({ "ttl": format!("{days}d") }).to_string();
        call(&owner, "PUT", "/v1/buckets/busy", &[], options).await;
    }

    call(&owner, "PUT", "/v1/buckets/newest", &[], "{}").await;

    eventually("the newest entry", async || {
        let reply = call(&owner, "GET", "/v1/timeline?limit=10", &[], "").await;
        reply.text().contains("`newest`").then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_machine_that_joins_records_no_earlier_change() {
    let dir = tempfile::tempdir().unwrap();
    let first = members::start(dir.path(), "n1", None).await;
    call(&first.owner(), "PUT", "/v1/buckets/earlier", &[], "{}").await;
    let invite = members::invite(&first).await;
    let second = members::start(dir.path(), "n2", Some(&invite)).await;
    members::get(&second, "/v1/settings/may_call").await;

    call(&first.owner(), "PUT", "/v1/buckets/later", &[], "{}").await;

    let seen_by = async |bucket: &str| {
        let all = entries(&second.owner(), "limit=500").await?;
        let is_it = |entry: &&Value| entry["text"].as_str().unwrap().contains(bucket);
        Some(all.iter().find(is_it)?["told_by"].as_array()?.len())
    };
    eventually("both machines", async || {
        (seen_by("`later`").await? == 2).then_some(())
    })
    .await;
    assert_eq!(seen_by("`earlier`").await, Some(1));
}
