//! Tasks on real nodes: programs that are called, workers that take runs, and `ringfort alone`.

use std::process::Command;
use std::time::{Duration, Instant};

use ringfort::base::time::{self, WallTime};
use ringfort::cli::client::Client;
use ringfort::proto::tasks::schedule::Schedule;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::support::api::{ask, get, three_vote};
use crate::support::cluster::Cluster;
use crate::support::manual::code_blocks;
use crate::support::tasks::{RARELY, bound, order, rounds, rows};
use crate::support::{self, Node, TIMEOUT, assert_speed, call, eventually, timing};

/// The vendor's program, played by the test.
struct Program(TcpListener);

struct Call {
    head: String,
    stream: BufReader<TcpStream>,
}

impl Program {
    async fn listen() -> Self {
        Self(TcpListener::bind("127.0.0.1:0").await.unwrap())
    }

    fn url(&self) -> String {
        format!("http://{}/job?key=hidden", self.0.local_addr().unwrap())
    }

    async fn called(&self) -> Call {
        loop {
            let (stream, _) = tokio::time::timeout(TIMEOUT, self.0.accept())
                .await
                .expect("a call")
                .unwrap();
            let mut head = String::new();
            let mut stream = BufReader::new(stream);
            while stream.read_line(&mut head).await.unwrap_or(0) > 2 {}
            if !head.is_empty() {
                assert!(head.starts_with("POST /job?key=hidden HTTP/1.1"), "{head}");
                return Call { head, stream };
            }
        }
    }
}

impl Call {
    fn header(&self, name: &str) -> &str {
        self.head
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
            .unwrap()
    }

    fn fence(&self) -> u64 {
        self.header("Ringfort-Fence").parse().unwrap()
    }

    async fn answer(&mut self, status: u16, text: &str) {
        let answer = format!(
            "HTTP/1.1 {status} X\r\nlocation: /elsewhere\r\ncontent-length: {}\r\n\r\n{text}",
            text.len()
        );
        let _gone = self.stream.write_all(answer.as_bytes()).await;
    }
}

async fn define(client: &Client, name: &str, document: Value) {
    let made = ask(client, "PUT", &format!("tasks/{name}"), document).await;
    assert_eq!(made.status, 201, "{made:?}");
}

fn brief(row: &Value) -> Value {
    json!([row["outcome"], row["try"], row["fence"], row["note"]])
}

#[test]
fn a_year_of_cron_in_twenty_zones_equals_an_independent_computation() {
    let computed = Command::new("python3")
        .args(["-c", include_str!("cron.py")])
        .output()
        .unwrap();
    assert!(
        computed.status.success(),
        "{}",
        String::from_utf8_lossy(&computed.stderr)
    );
    let cases: Vec<(String, String, Vec<u64>)> = serde_json::from_slice(&computed.stdout).unwrap();
    let [from_ms, to_ms] =
        ["2024-01-01T00:00:00Z", "2025-01-01T00:00:00Z"].map(|at| time::parse_rfc3339(at).unwrap());
    assert_eq!(cases.len(), 20 * 15);
    for (zone, cron, ticks) in &cases {
        let schedule = Schedule::cron(cron, zone).unwrap();
        let mut last_ms = from_ms;
        for tick_ms in ticks {
            for after_ms in [last_ms, last_ms.midpoint(*tick_ms) + 1] {
                assert_eq!(
                    schedule.next_tick_after(after_ms),
                    Some(*tick_ms),
                    "{schedule} after {}",
                    time::rfc3339(after_ms)
                );
            }
            last_ms = *tick_ms;
        }
        assert!(
            schedule.next_tick_after(last_ms) >= Some(to_ms),
            "{schedule}"
        );
    }
    println!(
        "{} ticks are equal",
        cases.iter().map(|(.., ticks)| ticks.len()).sum::<usize>()
    );
}

#[tokio::test]
async fn a_program_that_fails_hangs_or_answers_late_gets_each_fence_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start(&dir.path().join("d")).await;
    let program = Program::listen().await;
    let client = node.owner();
    define(
        &client,
        "job",
        json!({ "every": RARELY, "call": program.url(), "tries": 2, "limit": "8s" }),
    )
    .await;

    order(&client, "job", "run").await;
    program.called().await.answer(307, "").await;
    program.called().await.answer(500, "no database").await;
    assert_eq!(
        brief(&rows(&client, "job", 1).await[0]),
        json!(["failed", 2, 2, "500 Internal Server Error: no database"])
    );

    order(&client, "job", "run").await;
    let mut hangs = program.called().await;
    let mut next = program.called().await;
    assert_eq!(
        (hangs.fence(), next.fence(), next.header("Ringfort-Try")),
        (3, 4, "2")
    );
    assert_eq!(
        next.header("Idempotency-Key"),
        format!("job/{}", hangs.header("Ringfort-Tick"))
    );
    hangs.answer(200, "too late").await;
    next.answer(202, "").await;
    let done = async |fence| {
        ask(
            &client,
            "POST",
            "tasks/job/done",
            json!({ "fence": fence, "outcome": "ok", "note": "later" }),
        )
        .await
    };
    let fenced = done(3).await;
    assert_eq!(
        (fenced.problem(), &fenced.json()["fence"]),
        ((409, "fenced".to_owned()), &json!(4))
    );
    assert_eq!((done(4).await.status, done(4).await.status), (204, 204));
    assert_eq!(
        brief(&rows(&client, "job", 2).await[0]),
        json!(["ok", 2, 4, "later"])
    );

    order(&client, "job", "run").await;
    let mut called = program.called().await;
    // An orderly stop waits for the call.
    rustix::process::kill_process(
        rustix::process::Pid::from_raw(node.pid()).unwrap(),
        Signal::TERM,
    )
    .unwrap();
    timing::until("the stop has begun", async || !node.is_ready().await).await;
    called.answer(200, &"€".repeat(9000)).await;
    node.wait();
    let node = Node::start(&node.data).await;
    assert_eq!(
        brief(&rows(&client, "job", 3).await[0]),
        json!(["ok", 1, 5, "€".repeat(341)])
    );
    let support = node.client("support", &["support"]).await;
    assert!(!format!("{}{}", get(&support, "tasks").await, node.log()).contains("hidden"));
}

#[tokio::test]
async fn the_next_try_waits_for_retry_after() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let program = Program::listen().await;
    define(
        &node.owner(),
        "job",
        json!({ "every": RARELY, "call": program.url(), "tries": 2 }),
    )
    .await;
    order(&node.owner(), "job", "run").await;
    let mut first = program.called().await;
    let began = Instant::now();
    first
        .stream
        .write_all(b"HTTP/1.1 503 X\r\nretry-after: 6\r\ncontent-length: 0\r\n\r\n")
        .await
        .unwrap();
    assert_eq!(program.called().await.header("Ringfort-Try"), "2");
    assert!(
        began.elapsed() >= Duration::from_secs(6),
        "{:?}",
        began.elapsed()
    );
}

#[tokio::test]
async fn a_refused_connection_costs_no_try_and_the_next_machine_calls() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client(0);
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let url = format!("http://{}/job?key=hidden", closed.local_addr().unwrap());
    for (name, late) in [("patient", "1h"), ("brief", "4s")] {
        define(
            &client,
            name,
            json!({ "every": RARELY, "call": url, "tries": 1, "late": late }),
        )
        .await;
        order(&client, name, "run").await;
    }
    let missed = &rows(&client, "brief", 1).await[0];
    assert!(missed["outcome"] == "missed", "{missed}");
    assert!(
        missed["note"]
            .as_str()
            .unwrap()
            .contains("Connection refused"),
        "{missed}"
    );
    let mut called = Program(closed.listen(8).unwrap()).called().await;
    // One node alone has tried three times after four seconds.
    assert!(called.fence() > 4, "{}", called.head);
    assert!(called.header("Ringfort-Try") == "1", "{}", called.head);
    called.answer(200, "").await;
    assert_eq!(rows(&client, "patient", 1).await[0]["outcome"], "ok");
}

#[tokio::test]
async fn the_run_of_a_killed_node_goes_on_elsewhere_with_the_next_fence() {
    let mut cluster = Cluster::start(3).await;
    let program = Program::listen().await;
    define(
        &cluster.client(0),
        "job",
        json!({ "every": RARELY, "call": program.url() }),
    )
    .await;
    let mut gaps = Vec::new();
    for round in 1..=rounds() as usize {
        let client = cluster.client(round % 3);
        three_vote(&client).await;
        order(&client, "job", "run").await;
        let first = program.called().await;
        let by = eventually("its runner", async || {
            get(&client, "tasks/job").await["run"]["by"]
                .as_str()
                .map(str::to_owned)
        })
        .await;
        let runner = by[1..].parse::<usize>().unwrap() - 1;
        cluster.signal(runner, Signal::KILL);
        let killed = Instant::now();
        let mut second = program.called().await;
        gaps.push(killed.elapsed());
        assert_eq!(
            (second.fence(), second.header("Idempotency-Key")),
            (first.fence() + 1, first.header("Idempotency-Key"))
        );
        second.answer(200, "").await;
        let ledger = rows(&cluster.client((runner + 1) % 3), "job", round).await;
        assert_eq!(
            (ledger.len(), brief(&ledger[0])),
            (round, json!(["ok", 2, second.fence(), ""]))
        );
        assert!(ledger[0]["taken_over_from"] == by, "{}", ledger[0]);
        assert!(ledger[0]["by"] != by, "{}", ledger[0]);
        cluster.start_again(runner);
        cluster.ready(runner).await;
    }
    gaps.sort();
    println!("the next try began after {gaps:.2?}");
    assert_speed(
        gaps.iter().all(|gap| *gap <= bound(Duration::from_secs(7))),
        format!("{gaps:?}"),
    );
}

#[tokio::test]
async fn a_busy_leader_with_a_wrong_clock_goes_by_the_clocks_of_the_others() {
    let cluster = Cluster::start(3).await;
    let client = cluster.client(0);
    let began = Instant::now();
    let mut errors_ms = Vec::new();
    cluster.cut("clock=86400@1");
    while began.elapsed() < Duration::from_secs(10) {
        let asked_ms = WallTime::now().as_millis();
        let lease = ask(
            &client,
            "POST",
            "tasks/now/take?as=1.10000.worker&wait=9s&create=always",
            Value::Null,
        )
        .await
        .json();
        let tick_ms = time::parse_rfc3339(lease["tick"].as_str().unwrap()).unwrap();
        errors_ms.push(tick_ms.abs_diff(tick_ms.clamp(asked_ms, WallTime::now().as_millis())));
        ask(
            &client,
            "POST",
            "tasks/now/done",
            json!({ "fence": lease["fence"], "outcome": "ok" }),
        )
        .await;
    }
    errors_ms.sort_unstable();
    assert!(errors_ms[errors_ms.len() * 9 / 10] < 1500, "{errors_ms:?}");
    assert!(errors_ms.last() < Some(&60_000), "{errors_ms:?}");
}

#[tokio::test]
async fn tasks_go_on_and_their_latest_run_comes_first_after_the_clock_was_two_days_ahead() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client(0);
    let tomorrow = (WallTime::now() + Duration::from_secs(86400)).rfc3339();
    let run_until = async |name: &str, is_ahead: bool| {
        eventually("a run by the present clock", async || {
            let taken = ask(
                &client,
                "POST",
                &format!("tasks/{name}/take?as=1.60000.worker&wait=1s"),
                Value::Null,
            )
            .await;
            let lease = (taken.status == 200).then(|| taken.json())?;
            ask(
                &client,
                "POST",
                &format!("tasks/{name}/done"),
                json!({ "fence": lease["fence"], "outcome": "ok" }),
            )
            .await;
            ((lease["tick"].as_str()? > tomorrow.as_str()) == is_ahead)
                .then(|| lease["fence"].as_u64())?
        })
        .await
    };
    for on in ["one", "each"] {
        define(&client, on, json!({ "every": "10s", "on": on })).await;
    }
    cluster.cut("clock=172800");
    tokio::join!(run_until("one", true), run_until("each", true));
    cluster.cut("");
    for name in ["one", "each"] {
        let latest = run_until(name, false).await;
        let mut fences = Vec::new();
        let mut before = Some(String::new());
        while let Some(query) = before {
            let page = get(&client, &format!("tasks/{name}/runs?limit=1{query}")).await;
            fences.extend(page["runs"][0]["fence"].as_u64());
            before = page["next"].as_str().map(|next| format!("&before={next}"));
        }
        assert_eq!(
            (fences[0], fences.len() as u64),
            (latest, latest),
            "{name}: {fences:?}"
        );
    }
}

#[tokio::test]
async fn nodes_without_a_majority_run_only_the_tasks_for_each_machine() {
    let cluster = Cluster::start(3).await;
    let each = Program::listen().await;
    let one = Program::listen().await;
    let client = cluster.client(0);
    three_vote(&client).await;
    define(
        &client,
        "each",
        json!({ "every": "10s", "call": each.url(), "on": "each" }),
    )
    .await;
    let mut keys = std::collections::BTreeSet::new();
    let mut three_calls = async || {
        for _ in 0..3 {
            let mut called = each.called().await;
            assert!(keys.insert(called.header("Idempotency-Key").to_owned()));
            called.answer(200, "").await;
        }
    };
    three_calls().await;
    define(&client, "one", json!({ "every": "10s", "call": one.url() })).await;
    cluster.cut("control gossip requests bulk");
    // By the second tick of `each`, a call of `one` for the first tick would have arrived.
    let two_ticks = async {
        three_calls().await;
        three_calls().await;
    };
    tokio::select! {
        _ = one.called() => panic!("a task for one machine ran without a majority"),
        () = two_ticks => {}
    }
    cluster.cut("");
    one.called().await.answer(200, "").await;
    let runs = rows(&client, "each", 9).await;
    assert_eq!(runs.iter().filter(|row| row["outcome"] == "ok").count(), 9);
}

#[tokio::test]
async fn the_ledger_outlives_a_crash_in_a_bucket_that_no_request_reaches_and_a_backup_has_the_task()
{
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::start(&dir.path().join("d")).await;
    let client = node.owner();
    let life = ask(&client, "PUT", "programs/worker", json!({}))
        .await
        .json()["life"]
        .as_str()
        .unwrap()
        .to_owned();
    assert_eq!(
        ask(&client, "PUT", "programs/worker", json!({}))
            .await
            .problem(),
        (409, "name_taken".to_owned())
    );
    let run = async |client: &Client, name: &str| {
        order(client, name, "run").await;
        let fence = ask(
            client,
            "POST",
            &format!("tasks/{name}/take?as={life}&wait=9s"),
            Value::Null,
        )
        .await
        .json()["fence"]
            .clone();
        assert_eq!(
            ask(client, "PUT", "programs/worker", json!({ "life": life }))
                .await
                .json()["fences"],
            json!({ name: fence })
        );
        assert_eq!(
            ask(
                client,
                "POST",
                &format!("tasks/{name}/done"),
                json!({ "fence": fence, "outcome": "ok" })
            )
            .await
            .status,
            204
        );
        fence.as_u64().unwrap()
    };
    for on in ["one", "each"] {
        define(&client, on, json!({ "every": RARELY, "on": on })).await;
        // At twenty starts a second this outlasts two rounds of copying and trimming.
        for _ in 0..45 {
            run(&client, on).await;
        }
    }
    node.kill();
    let _node = Node::start(&node.data).await;
    for name in ["one", "each"] {
        assert_eq!(run(&client, name).await, 46);
        let mut fences = Vec::new();
        let mut before = Some(String::new());
        while let Some(query) = before {
            let page = get(&client, &format!("tasks/{name}/runs?limit=7{query}")).await;
            fences.extend(
                page["runs"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .map(|row| row["fence"].as_u64().unwrap()),
            );
            before = page["next"].as_str().map(|next| format!("&before={next}"));
        }
        assert_eq!(fences, (1..=46).rev().collect::<Vec<_>>(), "{name}");
    }
    assert_eq!(get(&client, "buckets").await, json!({ "buckets": [] }));
    for (method, path) in [
        ("GET", "kv/~runs"),
        ("PUT", "kv/~runs/a"),
        ("DELETE", "buckets/~runs"),
        ("GET", "buckets/~runs/export"),
    ] {
        assert_eq!(
            ask(&client, method, path, Value::Null).await.status,
            404,
            "{method} {path}"
        );
    }
    let backup = ask(&client, "GET", "backup", Value::Null).await.body;
    let other = Node::start(&dir.path().join("e")).await;
    assert_eq!(
        call(
            &other.owner(),
            "POST",
            "/v1/restore?promote=true",
            &[],
            backup
        )
        .await
        .status,
        200
    );
    assert!(run(&other.owner(), "one").await > 1 << 32);
}

#[tokio::test]
async fn a_wrong_definition_is_refused_with_its_cause_and_an_unused_node_keeps_no_state() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let ringfort = |words: &[&str]| {
        let mut command = support::command(dir.path(), words);
        command.env("RINGFORT_DATA", &node.data);
        support::ended(command)
    };
    for (words, cause) in [
        (&["--every", "9s"][..], "not between 10s and"),
        (&["--every", "10"], "has no unit"),
        (&["--cron", "0 0 2 * * *"], "minute, hour, day"),
        (&["--cron", "0 0 30 2 *"], "never due"),
        (
            &["--cron", "0 2 * * *", "--zone", "Stockholm"],
            "no time zone",
        ),
        (&["--every", "1h", "--tries", "0"], "tries: 0"),
        (
            &["--every", "1h", "--call", "https://erp.example/in"],
            "may_call = [\"erp.example:443\"]",
        ),
    ] {
        let ended = ringfort(&[&["task", "create", "job"], words].concat());
        assert!(ended.code == 65, "{ended:?}");
        assert!(ended.err.contains(cause), "{ended:?}");
    }
    assert_eq!(
        ringfort(&["programs", "--json"]).json(),
        json!({ "programs": [] })
    );
    let shared = get(&node.owner(), "shared").await;
    let piece = shared["pieces"]
        .as_array()
        .unwrap()
        .iter()
        .find(|piece| piece["name"] == "tasks")
        .unwrap();
    assert!(piece["bytes"] == 0, "{piece}");
    assert!(!node.data.join("tasks").exists(), "{piece}");
    assert_eq!(
        ringfort(&[
            "task",
            "create",
            "job",
            "--cron",
            " 0\t2 * * * ",
            "--zone",
            "europe/stockholm"
        ])
        .code,
        0
    );
    assert!(
        ringfort(&["task", "ls"])
            .out
            .contains("0 2 * * * in Europe/Stockholm")
    );
    assert!(
        ringfort(&["alone", "job", "--", "true"])
            .err
            .contains("use another name")
    );
    assert_eq!(
        [
            ringfort(&["task", "rm", "job"]).code,
            ringfort(&["task", "show", "job"]).code
        ],
        [0, 66]
    );
}

#[tokio::test]
async fn the_worker_of_the_manual_takes_a_run() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    define(&node.owner(), "report", json!({ "every": RARELY })).await;
    let code = code_blocks(include_str!("../../../docs/guides/tasks.md"), "python")[0];
    let mut python = tokio::process::Command::new("python3");
    python
        .args(["-c", code])
        .env("RINGFORT_URL", node.url().await)
        .env("RINGFORT_TOKEN", node.token("w", &["data"]).await);
    let _worker = python.kill_on_drop(true).spawn().unwrap();
    order(&node.owner(), "report", "run").await;
    assert_eq!(
        brief(&rows(&node.owner(), "report", 1).await[0]),
        json!(["ok", 1, 1, "3,211 rows"])
    );
}
