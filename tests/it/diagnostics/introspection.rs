//! How a node is inside, as any node tells it: through the interface for programs and on the pages.

use ringfort::diagnostics::logs;
use serde_json::{Value, json};

use crate::support::console::{Browser, live};
use crate::support::members::{cluster, get, owned_by, start};
use crate::support::{bundle, call, cli, eventually, settings};

/// The task of a name.
fn task<'v>(inside: &'v Value, name: &str) -> Option<&'v Value> {
    inside["tasks"]
        .as_array()?
        .iter()
        .find(|task| task["name"] == name)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_tells_how_any_other_is_inside() {
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let mut nodes = cluster(dir.path(), 3).await;
    let pid = nodes[1].status().await["worker_pid"].clone();
    for asked in &nodes {
        let inside = get(asked, "/v1/members/2/inside").await;
        assert_eq!(
            (&inside["node"], &inside["name"], &inside["process"]["pid"]),
            (&2.into(), &"n2".into(), &pid)
        );
        assert!(
            inside["process"]["memory"].as_u64().unwrap() > 1024 * 1024,
            "{inside}"
        );
        assert!(
            inside["process"]["sockets"].as_u64().unwrap() > 3,
            "{inside}"
        );
        for kept in ["ring", "repair", "health", "accept"] {
            let task = task(&inside, kept).unwrap_or_else(|| panic!("no task {kept} in {inside}"));
            assert_eq!(
                (&task["kind"], &task["failed"]),
                (&"kept".into(), &0.into()),
                "{task}"
            );
            assert!(task["since"].is_string(), "{task}");
            assert!(task["running"].as_u64().unwrap() > 0, "{task}");
        }
        assert_eq!(task(&inside, "serve").unwrap()["kind"], "vital");
        let config = inside["config"].as_array().unwrap();
        assert!(
            config
                .iter()
                .any(|line| line["key"] == "data" && line["source"] == "--data"),
            "{config:?}"
        );
        let threads = inside["threads"].as_array().unwrap();
        assert!(
            threads.iter().any(|thread| thread["name"] == "journal"),
            "{threads:?}"
        );
        let journal = inside["disk"]["parts"]
            .as_array()
            .unwrap()
            .iter()
            .find(|part| part[0] == "journal")
            .unwrap();
        assert!(journal[1].as_u64().unwrap() > 0, "{journal}");
    }
    // What it does is seen: writes keep it busy.
    let put = call(&nodes[0].owner(), "PUT", "/v1/buckets/b", &[], "{}").await;
    assert_eq!(put.status, 201, "{put:?}");
    let put = call(&nodes[1].owner(), "PUT", "/v1/kv/b/k", &[], "v").await;
    assert_eq!(put.status, 200, "{put:?}");
    eventually("its connections are counted", async || {
        let inside = get(&nodes[0], "/v1/members/2/inside").await;
        let connections = task(&inside, "connection")?;
        (connections["begun"].as_u64()? >= 2 && connections["busy_ms"].as_u64().is_some())
            .then_some(())
    })
    .await;

    // Of one that is none, and of one that is gone and of which nobody has anything.
    assert_eq!(
        call(&nodes[0].owner(), "GET", "/v1/members/9/inside", &[], "")
            .await
            .status,
        404
    );
    nodes[1].kill();
    let gone = eventually("it does not answer", async || {
        for other in [0, 2] {
            let _not_there = std::fs::remove_dir_all(nodes[other].data.join("blackbox/peers/2"));
        }
        let reply = call(&nodes[0].owner(), "GET", "/v1/members/2/inside", &[], "").await;
        (reply.status == 503).then_some(reply)
    })
    .await;
    let problem: Value = serde_json::from_slice(&gone.body).unwrap();
    assert_eq!(problem["code"], "not_told", "{problem}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_that_is_gone_with_its_disk_shows_its_last_minutes_on_any_other() {
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let mut nodes = cluster(dir.path(), 3).await;
    owned_by(&nodes[0], &[1, 2, 3]).await;
    // While it is there: who keeps its box, and whose boxes it keeps, with two looks at its figures
    // in each.
    let number = |kept: &Value, name: &str| kept[name].as_u64().unwrap_or_default();
    let boxes = eventually("its box is filled", async || {
        let looks = [0, 2].map(|other| {
            let book = nodes[other].data.join("blackbox/peers/2/figures");
            logs::reader(book).tail(10).map_or(0, |lines| lines.len())
        });
        let boxes = get(&nodes[0], "/v1/members/2/inside").await["boxes"].clone();
        (looks.iter().all(|looks| *looks >= 2) && boxes["keeps"].as_array()?.len() == 2)
            .then_some(boxes)
    })
    .await;
    let about = |list: &str| -> Vec<u64> {
        boxes[list]
            .as_array()
            .unwrap()
            .iter()
            .map(|kept| number(kept, "node"))
            .collect()
    };
    assert_eq!(
        (about("kept_by"), about("keeps")),
        (vec![1, 3], vec![1, 3]),
        "{boxes:#}"
    );
    for kept in ["kept_by", "keeps"]
        .iter()
        .flat_map(|list| boxes[*list].as_array().unwrap())
    {
        assert_eq!(number(kept, "bytes_max"), 64 * 1024 * 1024, "{kept}");
        assert!(number(kept, "bytes") > 1000, "{kept}");
        assert!(kept["newest"].is_string(), "{kept}");
    }
    let sam = Browser::signed_in(&nodes[2], "sam", &["support"]).await;
    let page = sam.page("/members/2/inside").await;
    assert!(page.contains(r#"id="kept-by""#), "{page}");
    assert!(page.contains(r#"id="keeps""#), "{page}");
    assert!(page.contains("64.0 MiB"), "{page}");
    assert!(!page.contains(r#"id="last""#), "{page}");

    nodes[1].kill();
    std::fs::remove_dir_all(&nodes[1].data).unwrap();
    for other in [0, 2] {
        let last = eventually("it is told from its box", async || {
            let reply = call(
                &nodes[other].owner(),
                "GET",
                "/v1/members/2/inside",
                &[],
                "",
            )
            .await;
            (reply.status == 200 && reply.json()["kept_by"].as_array()?.len() == 2)
                .then(|| reply.json())
        })
        .await;
        check_last_minutes(&last);
    }
    let page = eventually("the page shows it", async || {
        let page = sam.page("/members/2/inside").await;
        page.contains(r#"id="last""#).then_some(page)
    })
    .await;
    let last = section(&page, "last");
    assert!(last.contains("<time "), "when it was heard: {last}");
    assert!(
        last.contains(r#"/inside"><bdi>"#),
        "who keeps its box: {last}"
    );
    for part in [
        "Memory",
        r#"id="last-figures""#,
        r#"id="last-lines""#,
        r#"id="last-changes""#,
    ] {
        assert!(page.contains(part), "{part}: {page}");
    }
    assert!(
        page.contains("id=\"last-memory-name\""),
        "{} bytes",
        page.len()
    );
    assert!(page.len() < 150 * 1024, "{} bytes", page.len());
    // What was shown before it went is still there, below.
    assert!(page.contains("n2 does not answer: "), "{page}");
    assert!(page.contains(r#"id="config""#), "{page}");
}

/// The part of a page from the heading with this id to the end of its section.
fn section<'a>(page: &'a str, id: &str) -> &'a str {
    let (_, rest) = page
        .split_once(&format!("<h2 id=\"{id}\">"))
        .unwrap_or_else(|| panic!("no section {id} in {page}"));
    rest.split_once("</section>").unwrap().0
}

fn check_last_minutes(last: &Value) {
    assert_eq!(
        (&last["node"], &last["name"]),
        (&2.into(), &"n2".into()),
        "{last:#}"
    );
    let looks = last["figures"].as_array().unwrap();
    assert!(looks.len() >= 2, "{last:#}");
    assert!(
        looks.is_sorted_by_key(|look| look["at"].as_str().unwrap()),
        "{last:#}"
    );
    for name in [
        "memory_bytes",
        "machine_free_bytes",
        "open_files",
        "disk_free_bytes",
        "tasks",
        "lag_ms",
    ] {
        assert!(
            looks.iter().all(|look| look[name].as_f64().unwrap() > 0.0),
            "{name}: {looks:#?}"
        );
    }
    let says = |line: &Value| line["message"] == "serving" && line["node"] == 2;
    assert!(last["log"].as_array().unwrap().iter().any(says), "{last:#}");
    let starts = |entry: &Value| entry["kind"] == "node_started" && entry["node"] == 2;
    assert!(
        last["timeline"].as_array().unwrap().iter().any(starts),
        "{last:#}"
    );
    assert!(last["why"].is_string(), "{last:#}");
    assert!(last["crashes"].is_array(), "{last:#}");
    let newest = [
        looks.last().unwrap()["at"].as_str(),
        last["log"].as_array().unwrap().last().unwrap()["at"].as_str(),
    ];
    assert!(
        newest.iter().all(|at| *at <= last["heard"].as_str()),
        "{newest:?} {last:#}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pages_show_another_machine_and_say_so_when_it_is_gone() {
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let mut nodes = cluster(dir.path(), 3).await;
    let sam = Browser::signed_in(&nodes[0], "sam", &["support"]).await;
    let page = sam.page("/runtime?node=3").await;
    assert!(page.contains(r#"class="notice verdict ok""#), "{page}");
    assert!(section(&page, "verdict").contains("n3"), "{page}");
    assert!(
        page.contains(&format!("data-stream=\"{}", live("/runtime?node=3"))),
        "{page}"
    );
    assert!(page.contains(">accept<"), "{page}");
    assert!(page.contains(">journal<"), "{page}");
    assert!(page.contains("it is started again"), "{page}");
    let page = sam.page("/members/3/inside").await;
    assert!(page.contains("n3</h1>"), "{page}");
    assert!(page.contains("<code>journal/</code>"), "{page}");
    assert!(page.contains("<code>listen</code>"), "{page}");
    assert!(page.contains("--data"), "{page}");
    assert!(
        sam.page("/members/3")
            .await
            .contains("href=\"/members/3/inside\"")
    );
    assert_eq!(sam.get("/members/9/inside").await.status, 404);
    assert_eq!(sam.get("/runtime?node=9").await.status, 404);
    assert_eq!(sam.get("/runtime?nod=1").await.status, 400);

    nodes[2].kill();
    let page = eventually("it is said that it does not answer", async || {
        let page = sam.page("/runtime?node=3").await;
        page.contains("n3 does not answer: ").then_some(page)
    })
    .await;
    assert!(
        page.contains(">journal<"),
        "what was seen last is still shown: {page}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn whoever_asks_most_is_shown_on_any_machine() {
    let dir = tempfile::tempdir_in("/dev/shm").unwrap();
    let nodes = cluster(dir.path(), 2).await;
    let made = call(
        &nodes[0].owner(),
        "PUT",
        "/v1/buckets/t",
        &[],
        r#"{"kind":"lww"}"#,
    )
    .await;
    assert_eq!(made.status, 201, "{made:?}");
    let asked = get(&nodes[0], "/v1/members/2/inside").await;
    assert_eq!(asked["askers"], serde_json::json!([]), "{asked:#}");
    let wild = nodes[1].owner();
    for number in 0..1_500 {
        let put = call(&wild, "PUT", &format!("/v1/kv/t/{}", number % 10), &[], "1").await;
        assert_eq!(put.status, 200, "{put:?}");
    }
    let asked = eventually("it is shown", async || {
        let inside = get(&nodes[0], "/v1/members/2/inside").await;
        inside["askers"].as_array()?.first().cloned()
    })
    .await;
    assert_eq!(
        (&asked["from"], &asked["name"]),
        (&"local".into(), &"local owner".into()),
        "{asked}"
    );
    assert!(asked["percent"] == 100, "{asked}");
    assert!(asked["requests"].as_u64().unwrap() >= 1_488, "{asked}");
    let sam = Browser::signed_in(&nodes[0], "sam", &["support"]).await;
    let page = sam.page("/runtime?node=2").await;
    assert!(page.contains(r#"id="askers""#), "{page}");
    assert!(page.contains("<code>local owner</code>"), "{page}");
    assert!(
        !sam.page("/runtime?node=1").await.contains(r#"id="askers""#),
        "nobody asks much there"
    );
}

#[tokio::test]
async fn no_worker_of_an_idle_node_runs_in_a_busy_loop() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), "n1", None).await;
    let polls = |worker: &Value| worker["polls"].as_u64().unwrap();

    // The worker `history` takes a sample every five seconds, so its rounds measure the time.
    let first = get(&node, "/v1/members/1/inside").await;
    let later = eventually("two samples", async || {
        let inside = get(&node, "/v1/members/1/inside").await;
        let [before, now] = [&first, &inside].map(|it| polls(task(it, "history").unwrap()));
        (now >= before + 2).then_some(inside)
    })
    .await;

    let workers = first["tasks"].as_array().unwrap().iter();
    for before in workers.filter(|it| it["state"].is_string()) {
        let name = before["name"].as_str().unwrap();
        let added = polls(task(&later, name).unwrap()) - polls(before);
        assert!(added < 1000, "{name} was polled {added} times");
    }
}

#[tokio::test]
async fn a_failed_delivery_or_task_run_is_the_last_error_of_its_worker() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), "n1", None).await;
    // A socket that is bound but does not listen refuses connections, and keeps its port.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let closed_port = socket.local_addr().unwrap();
    for command in [
        "bucket create b".to_owned(),
        format!("sink create hook --bucket b --to http://{closed_port}/in"),
        format!("task create job --every 1h --call http://{closed_port}/job"),
        "kv put b k v".to_owned(),
        "task run job".to_owned(),
    ] {
        let words: Vec<&str> = command.split(' ').collect();
        let run = cli::run(&node, &words);
        assert_eq!(run.code, 0, "{run:?}");
    }

    for (worker, resource) in [("sinks", "`hook`"), ("tasks", "`job`")] {
        let error = eventually(worker, async || {
            let inside = get(&node, "/v1/members/1/inside").await;
            task(&inside, worker)?["last_error"]
                .as_str()
                .map(str::to_owned)
        })
        .await;
        assert!(error.contains(resource), "{error}");
    }
}

#[tokio::test]
async fn workers_show_their_state_and_last_error_in_the_api_the_console_and_the_bundle() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), "n1", None).await;
    let inside = get(&node, "/v1/members/1/inside").await;
    for worker in ["snmp", "queues", "sinks", "timers", "tasks", "site"] {
        assert_eq!(task(&inside, worker).unwrap()["state"], "idle", "{worker}");
    }
    assert_eq!(task(&inside, "snmp").unwrap()["last_error"], Value::Null);

    let socket = dir.path().join("no-agentx");
    settings::set(&node, "snmp_master", socket.to_str().unwrap()).await;
    let snmp = eventually("the error", async || {
        let inside = get(&node, "/v1/members/1/inside").await;
        task(&inside, "snmp")
            .filter(|it| it["last_error_at"].is_string())
            .cloned()
    })
    .await;
    assert_eq!(snmp["state"], "active");
    assert_eq!(snmp["failed"], 0, "an error is no panic");
    assert!(
        snmp["last_error"].to_string().contains("no-agentx"),
        "{snmp}"
    );

    let admin = Browser::signed_in(&node, "admin", &["admin"]).await;
    assert!(admin.page("/runtime").await.contains("no-agentx"));
    let details = admin.page("/members/1/inside").await;
    let verdict = section(&details, "verdict");
    assert!(verdict.contains("n1"), "{verdict}");
    assert!(verdict.contains(": snmp."), "{verdict}");

    let (_, files) = bundle::unpacked(&node, json!({})).await;
    let (_, bytes) = files
        .iter()
        .find(|(name, _)| name.ends_with("machines.json"))
        .unwrap();
    let machines: Value = serde_json::from_slice(bytes).unwrap();
    let snmp = task(&machines["machines"][0], "snmp").unwrap();
    assert_eq!(snmp["state"], "active");
    assert!(snmp["last_error"].to_string().contains("agentx"), "{snmp}");
}
