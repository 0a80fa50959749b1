//! Queues on a lone node: the manual, leases, rights, bad input, backups and the command's worker.

use std::fs;
use std::time::Duration;

use ringfort::cli::client::Client;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::bundle::unpacked;
use crate::support::cli::run;
use crate::support::line::{Line, State};
use crate::support::manual::run_manual;
use crate::support::metrics::metric;
use crate::support::queues::{MANUAL, put, report, take, until_alarm};
use crate::support::{Node, call, client, command, eventually, fleets};

async fn start() -> (tempfile::TempDir, Node, Client) {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("d")).await;
    let admin = node.client("admin", &["admin"]).await;
    assert_eq!(
        ask(&admin, "PUT", "buckets/q", json!({ "kind": "queue" }))
            .await
            .status,
        201
    );
    (dir, node, admin)
}

/// The device `7`.
async fn door(node: &Node) -> Client {
    let factory = fleets::factory();
    let keys = &fleets::definition(&factory)["keys"];
    let fleet = json!({ "keys": keys, "read": ["q/{id}"], "write": ["q/{id}"], "volume": 2 << 20 });
    assert_eq!(
        ask(&node.owner(), "PUT", "fleets/doors", fleet)
            .await
            .status,
        201
    );
    client(
        &node.url().await,
        Some(&factory.issue_token("doors", "7", None).unwrap()),
    )
}

/// Ready, running, delayed and dead.
async fn counts(client: &Client) -> [u64; 4] {
    let counts = get(client, "queue/q").await;
    ["ready", "running", "delayed", "dead"].map(|state| counts[state].as_u64().unwrap())
}

#[tokio::test]
async fn the_examples_of_the_manual_run() {
    let (_dir, node, _) = start().await;
    let out = run_manual(MANUAL, &node).await;
    for expected in [
        "door-7 gets {\"open\":7}\ndoor-7 gets {\"close\":7}\n",
        "the door is jammed",
        r#""value":{"close":9}"#,
        "1 job retried",
        "1 job cancelled",
    ] {
        assert!(out.contains(expected), "{expected} in {out}");
    }
}

#[tokio::test]
async fn a_job_in_its_back_off_is_listed_first_and_keeps_its_tries_when_it_is_retried() {
    let (_dir, node, admin) = start().await;
    let id = put(&admin, "tries=50&backoff=1h", "1").await;
    assert_eq!(
        report(
            &admin,
            "fail",
            &take(&admin, "").await,
            json!({ "error": "jammed" })
        )
        .await,
        204
    );
    put(&admin, "group=door", "2").await;

    let jobs = get(&admin, "queue/q/waiting").await["jobs"].take();
    assert_eq!(jobs.as_array().unwrap().len(), 2, "{jobs}");
    assert_eq!(
        [&jobs[0]["id"], &jobs[0]["state"], &jobs[0]["error"]],
        [&id, &json!("delayed"), &json!("jammed")]
    );

    let retry =
        async |client| ask(client, "POST", "queue/q/waiting/retry", json!({ "id": id })).await;
    let reader = node.client("reader", &["data:read"]).await;
    assert_eq!(retry(&reader).await.status, 403);
    assert_eq!(retry(&admin).await.json()["jobs"], 1);

    let taken = [take(&admin, "").await, take(&admin, "").await];
    let job = taken.iter().find(|job| job["id"] == id).unwrap();
    assert_eq!(job["try"], 2, "{job}");
    assert_eq!(
        retry(&admin).await.json()["jobs"],
        0,
        "a running job is left alone"
    );
}

#[tokio::test]
async fn jobs_for_later_days_are_listed_last_on_pages_of_any_size() {
    let (_dir, _node, admin) = start().await;
    let mut expected = Vec::new();
    for delay in ["delay=30m", "delay=10m", "", "delay=1d", "delay=2d"] {
        expected.push(put(&admin, delay, "1").await);
    }

    for limit in 1..=6 {
        let (mut listed, mut after) = (Vec::new(), Some(String::new()));
        while let Some(cursor) = after {
            let page = get(
                &admin,
                &format!("queue/q/waiting?limit={limit}&after={cursor}"),
            )
            .await;
            listed.extend(
                page["jobs"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .map(|job| job["id"].clone()),
            );
            after = page["next"].as_str().map(str::to_owned);
        }
        assert_eq!(listed, expected, "{limit}");
    }
}

#[tokio::test]
async fn a_job_passes_leases_and_back_offs_and_dies_without_being_overtaken() {
    let (_dir, node, admin) = start().await;
    let id = put(&admin, "group=secret-door&tries=3&backoff=200ms", "1").await;
    put(&admin, "group=secret-door", "2").await;
    put(&admin, "delay=1d", "3").await;
    let first = take(&admin, "lease=1s").await;
    let second = take(&admin, "wait=50s").await;
    assert_eq!((&second["id"], &second["try"]), (&id, &json!(2)));
    for verb in ["done", "fail", "extend"] {
        assert_eq!(report(&admin, verb, &first, json!({})).await, 409);
    }
    assert_eq!(
        (counts(&admin).await, take(&admin, "").await),
        ([1, 1, 1, 0], Value::Null)
    );
    assert_eq!(report(&admin, "fail", &second, json!({})).await, 204);
    let third = take(&admin, "group=secret-door&wait=50s").await;
    assert_eq!(
        report(
            &admin,
            "fail",
            &third,
            json!({ "error": "secret-€".repeat(999) })
        )
        .await,
        204
    );
    let dead = get(&admin, "queue/q/dead").await["jobs"][0].clone();
    assert_eq!(
        (
            &dead["id"],
            &dead["cause"],
            dead["error"].as_str().unwrap().len()
        ),
        (&id, &json!("failed"), 1024)
    );

    until_alarm(&admin, "jobs_dead", true).await;
    assert_eq!(metric(&admin, "ringfort_jobs_dead").await, 1);
    let files = unpacked(&node, json!({})).await.1;
    let texts: Vec<_> = files
        .iter()
        .map(|(name, bytes)| format!("{name} {}", String::from_utf8_lossy(bytes)))
        .collect();
    assert!(
        texts
            .iter()
            .any(|it| it.contains("queues.json") && it.contains("\"delayed\""))
    );
    assert!(!texts.iter().any(|it| it.contains("secret-door")));
    assert!(!texts.iter().any(|it| it.contains("secret-€")));

    assert_eq!(
        ask(&admin, "POST", "queue/q/dead/retry", json!({ "all": true }))
            .await
            .json()["jobs"],
        1
    );
    assert!(
        get(&admin, "audit")
            .await
            .to_string()
            .contains("retries dead jobs")
    );
    for value in [2, 1] {
        let job = take(&admin, "").await;
        assert_eq!((&job["value"], &job["try"]), (&json!(value), &json!(1)));
        for (verb, status) in [
            ("extend", 204),
            ("done", 204),
            ("done", 204),
            ("extend", 409),
        ] {
            assert_eq!(report(&admin, verb, &job, json!({})).await, status);
        }
    }
    assert_eq!(counts(&admin).await, [0, 0, 1, 0]);
}

#[tokio::test]
async fn a_repeated_put_makes_one_job_also_after_it_is_done() {
    let (_dir, _node, admin) = start().await;
    for path in ["/v1/queue/q", "/v1/queue/q?group=a"] {
        let put = async |body| call(&admin, "POST", path, &[("idempotency-key", "k")], body).await;
        let id = put("1").await.json()["id"].clone();
        report(&admin, "done", &take(&admin, "").await, json!({})).await;
        assert_eq!(
            put("1").await.json(),
            json!({ "id": id, "duplicate": true })
        );
        assert_eq!(
            put("2").await.problem(),
            (409, "idempotency_key_reused".to_owned())
        );
    }
    assert_eq!(counts(&admin).await, [0; 4]);
}

#[tokio::test]
async fn bad_input_is_refused_and_changes_nothing() {
    let (_dir, _node, admin) = start().await;
    for _ in 0..4 {
        put(&admin, "group=full", "x".repeat(64 << 10)).await;
    }
    ask(&admin, "PUT", "buckets/plain", json!({})).await;
    let unfit = [
        "group=",
        "group=~a",
        "group=%0A",
        "ttl=0s",
        "ttl=1s&delay=1s",
        "delay=5",
        "delay=367d",
        "tries=0",
    ];
    for query in unfit {
        assert_eq!(
            ask(&admin, "POST", &format!("queue/q?{query}"), json!(1))
                .await
                .status,
            422,
            "{query}"
        );
    }
    for (method, path, body, status) in [
        ("POST", "queue/q?group=full", json!(1), 429),
        ("POST", "queue/q", json!("x".repeat(64 << 10)), 413),
        ("POST", "queue/plain", json!(1), 409),
        ("POST", "queue/none/take", json!({}), 404),
        ("POST", "queue/q/take?lease=13h", json!({}), 422),
        ("POST", "queue/q/take", json!({ "group": "other" }), 400),
        ("POST", "queue/q/done", json!({ "receipt": "a.b.c" }), 422),
        ("POST", "queue/q/dead/drop", json!({}), 422),
        ("POST", "queue/q/cancel", json!({ "all": true }), 422),
        ("PUT", "kv/q/full", json!(1), 409),
        ("DELETE", "kv/q/full", json!(1), 409),
        (
            "POST",
            "buckets/q/import?format=ndjson",
            json!({ "key": "full", "value": 1 }),
            409,
        ),
        ("DELETE", "buckets/q/indexes/ready", json!({}), 409),
        ("PUT", "buckets/q", json!({ "ttl": "1h" }), 422),
        (
            "PUT",
            "sinks/erp",
            json!({ "buckets": ["q"], "to": "pull" }),
            422,
        ),
    ] {
        assert_eq!(
            ask(&admin, method, path, body).await.status,
            status,
            "{path}"
        );
    }
    assert_eq!(counts(&admin).await, [4, 0, 0, 0]);
}

#[tokio::test]
async fn a_device_reaches_only_its_own_group_and_a_producer_takes_nothing() {
    let (_dir, node, admin) = start().await;
    let door = door(&node).await;
    let producer = node.client("producer", &["device:write"]).await;
    put(&producer, "group=70", "70").await;
    let (own, _) = tokio::join!(take(&door, "group=7&wait=50s"), async {
        eventually("the wait", async || {
            (metric(&admin, "ringfort_long_polls").await == 1).then_some(())
        })
        .await;
        put(&producer, "group=7", "7").await
    });
    assert_eq!(own["value"], 7);
    for (who, rest) in [
        (&door, ""),
        (&door, "?group=70"),
        (&door, "/take"),
        (&door, "/take?group=70"),
        (&producer, "/take"),
    ] {
        assert_eq!(
            ask(who, "POST", &format!("queue/q{rest}"), json!({}))
                .await
                .status,
            403,
            "{rest}"
        );
    }
    assert_eq!(
        report(&door, "done", &take(&admin, "").await, json!({})).await,
        403
    );
    assert_eq!(report(&producer, "done", &own, json!({})).await, 403);
    assert_eq!(report(&door, "done", &own, json!({})).await, 204);
}

#[tokio::test]
async fn a_restore_brings_back_every_job_with_its_bytes_and_state() {
    let (dir, _node, admin) = start().await;
    put(&admin, "ttl=1ms", "expires while nobody takes").await;
    eventually("its death", async || {
        (get(&admin, "queue/q/dead").await["jobs"][0]["cause"] == "expired").then_some(())
    })
    .await;
    put(&admin, "delay=1d", "later").await;
    let bodies = [
        (&b"\xff"[..], "value_b64", json!("/w==")),
        (b"\0", "text", json!("\0")),
        (b"", "text", json!("")),
        (b"1e999", "text", json!("1e999")),
        (b"null", "value", Value::Null),
    ];
    for (body, ..) in &bodies {
        put(&admin, "group=a", *body).await;
    }
    let new = Node::start(&dir.path().join("new")).await;
    let owner = new.owner();
    let restored = call(
        &owner,
        "POST",
        "/v1/restore",
        &[],
        call(&admin, "GET", "/v1/backup", &[], "").await.body,
    )
    .await;
    assert_eq!((restored.status, counts(&owner).await), (200, [5, 0, 1, 1]));
    for (_, field, value) in &bodies {
        let job = take(&owner, "wait=50s").await;
        assert_eq!(job.get(field), Some(value));
        report(&owner, "done", &job, json!({})).await;
    }
}

#[tokio::test]
async fn the_command_reports_how_each_job_ended() {
    let (_dir, node, admin) = start().await;
    for (options, script) in [
        ("", "echo no such door >&2; exit 65"),
        ("&tries=1", "sleep 600"),
        ("", "true"),
    ] {
        put(&admin, &format!("group=a{options}"), script).await;
    }
    assert_eq!(
        run(&node, &["queue", "work", "q", "--", "no-such-program"]).code,
        66
    );
    assert_eq!(
        run(
            &node,
            &[
                "queue",
                "work",
                "q",
                "--until-empty",
                "--timeout",
                "3s",
                "--",
                "sh"
            ]
        )
        .code,
        0
    );
    let dead = run(&node, &["queue", "dead", "q"]).out;
    assert!(
        ["1 of 5", "no such door", "--timeout"]
            .iter()
            .all(|it| dead.contains(it)),
        "{dead}"
    );
    assert_eq!(counts(&admin).await, [0, 0, 0, 2]);
}

#[tokio::test]
async fn the_command_extends_its_lease_kills_a_lost_job_and_finishes_one_at_sigterm() {
    let (dir, node, admin) = start().await;
    let lost = put(&admin, "group=a", "sleep 60").await;
    put(
        &admin,
        "group=a",
        "touch begun; while [ -e begun ]; do sleep 0.1; done",
    )
    .await;
    let mut worker = command(
        dir.path(),
        &[
            "queue",
            "work",
            "q",
            "--lease",
            "6s",
            "--until-empty",
            "--",
            "sh",
        ],
    );
    let mut worker = worker.env("RINGFORT_DATA", &node.data).spawn().unwrap();
    let lease = async || {
        get(&admin, "queue/q/jobs?group=a").await["jobs"][0]["until"]
            .as_str()
            .map(str::to_owned)
    };
    let first = eventually("the take", lease).await;
    eventually("a later end of the lease", async || {
        lease().await.filter(|until| *until > first)
    })
    .await;
    ask(&admin, "POST", "queue/q/cancel", json!({ "id": lost })).await;
    let begun = dir.path().join("begun");
    eventually("the next job", async || begun.exists().then_some(())).await;
    kill_process(Pid::from_child(&worker), Signal::TERM).unwrap();
    put(&admin, "", "exit 65").await;
    fs::remove_file(begun).unwrap();
    assert!(worker.wait().unwrap().success());
    assert_eq!(counts(&admin).await, [1, 0, 0, 0]);
}

/// Starts a worker whose requests take this long to return.
async fn distant_worker(
    node: &Node,
    round_trip: Duration,
    lease: &str,
) -> (Line, std::process::Child) {
    let line = Line::to(&[node.url().await]).await;
    line.set_round_trip(round_trip);
    let argv = [
        "--url",
        &line.urls[0],
        "queue",
        "work",
        "q",
        "--group",
        "a",
        "--lease",
        lease,
        "--",
        "sh",
    ];
    let mut worker = command(node.data.parent().unwrap(), &argv);
    let worker = worker
        .env("RINGFORT_TOKEN", node.token("worker", &["data"]).await)
        .spawn()
        .unwrap();
    (line, worker)
}

#[tokio::test]
async fn the_command_ends_with_its_lease_after_a_slow_take() {
    let (dir, node, admin) = start().await;
    put(
        &admin,
        "group=a",
        "echo $$ > pid; touch begun; sleep 6.5; touch overran",
    )
    .await;
    let (line, mut worker) = distant_worker(&node, Duration::from_secs(6), "9s").await;
    eventually("the start", async || {
        dir.path().join("begun").exists().then_some(())
    })
    .await;

    // The response took 3 s of the lease.
    line.set(State::Cut);
    let pid = fs::read_to_string(dir.path().join("pid")).unwrap();
    let program = format!("/proc/{}/exe", pid.trim());
    eventually("the end of the command", async || {
        fs::read_link(&program).err()
    })
    .await;
    worker.kill().and_then(|()| worker.wait()).unwrap();
    assert!(!dir.path().join("overran").exists());
}

#[tokio::test]
async fn a_worker_that_is_stopped_during_a_take_gives_the_job_back() {
    let (_dir, node, admin) = start().await;
    let (_line, mut worker) = distant_worker(&node, Duration::from_millis(400), "1h").await;
    eventually("the wait", async || {
        (metric(&admin, "ringfort_long_polls").await == 1).then_some(())
    })
    .await;

    put(&admin, "group=a&tries=1", "true").await;
    // Poll without a pause, so that the signal arrives before the take's response.
    let taken = async {
        while metric(&admin, "ringfort_long_polls").await == 1 && counts(&admin).await[0] == 1 {}
    };
    tokio::time::timeout(Duration::from_secs(60), taken)
        .await
        .expect("the worker takes the job");
    kill_process(Pid::from_child(&worker), Signal::TERM).unwrap();
    eventually("the worker's end", async || worker.try_wait().unwrap()).await;
    assert_eq!(counts(&admin).await[1], 0, "the job is still leased");
}

#[tokio::test]
async fn a_retry_restores_the_order_of_the_puts() {
    let (_dir, _node, admin) = start().await;
    let open = put(&admin, "group=a&tries=1", "open").await;
    put(&admin, "group=a&ttl=2s", "close").await;
    eventually("its death", async || {
        (counts(&admin).await[3] == 1).then_some(())
    })
    .await;
    report(&admin, "fail", &take(&admin, "").await, json!({})).await;
    ask(
        &admin,
        "POST",
        "queue/q/dead/retry",
        json!({ "group": "a" }),
    )
    .await;
    assert_eq!(take(&admin, "").await["id"], open);
}

#[tokio::test]
async fn a_cancel_frees_the_idempotency_key() {
    let (_dir, node, admin) = start().await;
    let id = run(
        &node,
        &["queue", "put", "q", "1", "--once", "k", "--delay", "1d"],
    )
    .out;
    assert_eq!(
        run(&node, &["queue", "cancel", "q", "--id", id.trim()]).code,
        0
    );
    run(&node, &["queue", "put", "q", "1", "--once", "k"]);
    assert_eq!(counts(&admin).await, [1, 0, 0, 0]);
    assert!(
        run(&node, &["queue", "put", "none", "1"])
            .err
            .contains("queue create none")
    );
}

#[tokio::test]
async fn the_command_gets_the_exact_bytes_and_may_print_any() {
    let (_dir, node, admin) = start().await;
    put(&admin, "", " 7\n").await;
    let ran = run(
        &node,
        &[
            "queue",
            "work",
            "q",
            "--until-empty",
            "--",
            "sh",
            "-c",
            r"cat; printf 'a\0b' >&2; exit 65",
        ],
    );
    assert_eq!(
        (ran.out.as_str(), counts(&admin).await),
        (" 7\n", [0, 0, 0, 1])
    );
}

#[tokio::test]
async fn a_frozen_worker_does_not_start_a_job_that_has_expired_meanwhile() {
    let (dir, node, admin) = start().await;
    let mut worker = command(
        dir.path(),
        &["queue", "work", "q", "--group", "a", "--", "cat"],
    );
    let worker = worker.env("RINGFORT_DATA", &node.data).spawn().unwrap();
    let signal = |signal| kill_process(Pid::from_child(&worker), signal).unwrap();
    eventually("the wait", async || {
        (metric(&admin, "ringfort_long_polls").await == 1).then_some(())
    })
    .await;
    signal(Signal::STOP);
    put(&admin, "group=a&ttl=1s", "open").await;
    put(&admin, "group=a", "close").await;
    tokio::time::sleep(Duration::from_millis(1500)).await;
    signal(Signal::CONT);
    eventually("both jobs", async || {
        (counts(&admin).await[..3] == [0; 3]).then_some(())
    })
    .await;
    signal(Signal::TERM);
    assert_eq!(worker.wait_with_output().unwrap().stdout, b"close");
}

#[tokio::test]
async fn a_large_group_counts_towards_the_volume_of_its_device_but_done_goes_on() {
    let (_dir, node, admin) = start().await;
    let door = door(&node).await;
    for _ in 0..4 {
        put(&admin, "group=7", "x".repeat(64 << 10)).await;
    }
    let job = take(&door, "group=7").await;
    for _ in 0..10 {
        report(&door, "extend", &job, json!({})).await;
    }
    assert_eq!(
        (
            report(&door, "extend", &job, json!({})).await,
            report(&door, "done", &job, json!({})).await
        ),
        (429, 204)
    );
}

/// Reports a job with `next`. Returns the status and the job that was taken, or null.
async fn report_and_take(client: &Client, verb: &str, job: &Value, next: Value) -> (u16, Value) {
    let body = json!({ "receipt": job["receipt"], "next": next });
    let reply = ask(client, "POST", &format!("queue/q/{verb}"), body).await;
    (
        reply.status,
        if reply.status == 200 {
            reply.json()["jobs"][0].clone()
        } else {
            Value::Null
        },
    )
}

#[tokio::test]
async fn a_report_takes_the_next_job_of_its_group_in_the_same_proposal() {
    let (_dir, _node, admin) = start().await;
    let mut ids = Vec::new();
    for job in ["1", "2", "3"] {
        ids.push(put(&admin, "group=a", job).await);
    }

    let mut job = take(&admin, "").await;
    for (id, next) in ids[1..].iter().zip([json!({ "group": "a" }), json!({})]) {
        let proposals = metric(&admin, "ringfort_strong_proposals_total").await;
        job = report_and_take(&admin, "done", &job, next).await.1;
        assert_eq!(job["id"], *id);
        assert_eq!(
            metric(&admin, "ringfort_strong_proposals_total").await,
            proposals + 1
        );
    }

    assert_eq!(
        report_and_take(&admin, "done", &job, json!({})).await.0,
        204
    );
    assert_eq!(counts(&admin).await, [0; 4]);
}

#[tokio::test]
async fn a_report_gives_other_groups_their_turn_and_takes_nothing_if_it_is_refused() {
    let (_dir, node, admin) = start().await;
    let device = door(&node).await;
    put(&admin, "group=7", "1").await;
    let second = put(&admin, "group=7", "2").await;
    let other = put(&admin, "group=8&backoff=1h", "3").await;
    let first = take(&device, "group=7").await;

    for (next, status) in [
        (json!({}), 403),
        (json!({ "group": "8" }), 403),
        (json!({ "group": "7", "lease": "1ms" }), 422),
    ] {
        assert_eq!(
            report_and_take(&device, "done", &first, next).await.0,
            status
        );
    }
    assert_eq!(counts(&admin).await, [2, 1, 0, 0]);

    let (_, of_other_group) = report_and_take(&admin, "done", &first, json!({})).await;
    assert_eq!(of_other_group["id"], other);
    assert_eq!(
        report(&admin, "fail", &of_other_group, json!({})).await,
        204
    );
    assert_eq!(
        report_and_take(&admin, "done", &of_other_group, json!({ "group": "7" }))
            .await
            .0,
        409
    );

    let (_, last) = report_and_take(&admin, "fail", &of_other_group, json!({ "group": "7" })).await;
    assert_eq!((&last["id"], &last["try"]), (&second, &json!(1)));
}
