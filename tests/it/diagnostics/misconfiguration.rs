//! Everyday problems are named on the overview and in the first section of the report, and outages
//! are measured.

use std::time::{Duration, Instant};

use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::api::ask;
use crate::support::browser::driver;
use crate::support::bundle::{says, unpacked};
use crate::support::mail::Site;
use crate::support::members::{cluster, get, settled};
use crate::support::settings::set;
use crate::support::{Node, call, client, eventually};
use ringfort::base::time::WallTime;

const NAMED_WITHIN: Duration = Duration::from_secs(180);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Problem {
    RemovedToken,
    MisspeltBucket,
    FailingTask,
    RelayPassword,
}

impl Problem {
    /// What names it, without the marks that a page turns into tags.
    fn words(self) -> &'static str {
        match self {
            Self::RemovedToken => "The token meters-north was removed, and is still in use",
            Self::MisspeltBucket => "name bucket raedings, which does not exist",
            Self::FailingTask => "The task nightly failed",
            Self::RelayPassword => "the relay refused the user or the password",
        }
    }
}

fn plain(html: &str) -> String {
    html.replace("<code>", "")
        .replace("</code>", "")
        .replace('`', "")
}

/// A program that answers 500, with words of its own.
async fn failing_program() -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/nightly", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let answer = hyper::service::service_fn(async |_| {
                hyper::Response::builder()
                    .status(500)
                    .body("patient s3cret".to_owned())
            });
            tokio::spawn(
                hyper::server::conn::http1::Builder::new()
                    .serve_connection(hyper_util::rt::TokioIo::new(stream), answer),
            );
        }
    });
    url
}

/// Devices of which a twentieth has each problem. The others write, read missing keys and fail
/// conditions.
async fn devices(url: String, tokens: [String; 2], problems: Vec<Problem>) {
    let [good, north] = tokens.map(|token| client(&url, Some(&token)));
    loop {
        for (method, path, headers, statuses) in [
            ("PUT", "/v1/kv/readings/k", &[][..], 200),
            ("GET", "/v1/kv/readings/none", &[], 404),
            ("PUT", "/v1/kv/readings/k", &[("if-none-match", "*")], 412),
        ]
        .repeat(6)
        {
            assert_eq!(
                call(
                    &good,
                    method,
                    path,
                    headers,
                    if method == "PUT" { "1" } else { "" }
                )
                .await
                .status,
                statuses
            );
        }
        call(&north, "GET", "/v1/kv/readings/k", &[], "").await;
        let bucket = if problems.contains(&Problem::MisspeltBucket) {
            "raedings"
        } else {
            "readings"
        };
        call(&good, "GET", &format!("/v1/kv/{bucket}/k"), &[], "").await;
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

/// Causes the problems at the last machine, and looks at the first. Without problems it looks for
/// the whole time.
async fn are_named(machines: usize, problems: &[Problem]) {
    let dir = tempfile::tempdir().unwrap();
    let site = Site::start(&["relay", "starttls", "10000000"]).await;
    let nodes = cluster(dir.path(), machines).await;
    if machines > 1 {
        settled(&nodes).await;
    }
    let first = &nodes[0];
    let last = &nodes[machines - 1];
    let owner = nodes[0].owner();
    assert_eq!(
        ask(
            &owner,
            "PUT",
            "buckets/readings",
            json!({ "kind": "strong" })
        )
        .await
        .status,
        201
    );
    for (key, value) in site.mail_settings() {
        set(first, key, value).await;
    }
    assert_eq!(
        ask(&owner, "POST", "settings/mail/test", Value::Null)
            .await
            .json()["ok"],
        true
    );
    eventually("the first login without a mail", async || {
        (site.events("login").len() > machines).then_some(())
    })
    .await;
    let tokens = [
        last.token("meters", &["device:read", "device:write"]).await,
        last.token("meters-north", &["device:read"]).await,
    ];
    let traffic = tokio::spawn(devices(last.url().await, tokens, problems.to_vec()));
    let began = Instant::now();
    cause_problems(&owner, &site, problems).await;

    loop {
        let overview = plain(call(&owner, "GET", "/", &[], "").await.text());
        assert!(!traffic.is_finished());
        if problems.is_empty() {
            assert!(
                overview.contains("All is well"),
                "{}",
                first.status().await["alarms"]
            );
            if began.elapsed() > NAMED_WITHIN {
                break;
            }
        } else if problems
            .iter()
            .all(|problem| overview.contains(problem.words()))
        {
            break;
        } else {
            assert!(
                began.elapsed() < NAMED_WITHIN,
                "{}",
                first.status().await["alarms"]
            );
        }
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    check_bundle(first, problems).await;
    eprintln!(
        "{problems:?}: on the overview and in the report after {:?}",
        began.elapsed()
    );
    let groups = problems
        .iter()
        .filter(|it| matches!(it, Problem::RemovedToken | Problem::MisspeltBucket))
        .count();
    let refused = get(first, "/v1/refused").await;
    assert_eq!(
        refused["refused"].as_array().unwrap().len(),
        groups,
        "{refused}"
    );
    let metrics = call(&last.owner(), "GET", "/metrics", &[], "").await;
    assert_eq!(
        metrics
            .text()
            .contains(r#"token="meters-north",token_state="removed",bucket="readings""#),
        problems.contains(&Problem::RemovedToken)
    );
}

async fn cause_problems(owner: &Client, site: &Site, problems: &[Problem]) {
    for problem in problems {
        match problem {
            Problem::RemovedToken => {
                assert_eq!(
                    ask(owner, "DELETE", "tokens/meters-north", Value::Null)
                        .await
                        .status,
                    204
                )
            }
            Problem::MisspeltBucket => {}
            Problem::FailingTask => {
                let task = json!({ "cron": "0 2 * * *", "call": failing_program().await });
                assert_eq!(ask(owner, "PUT", "tasks/nightly", task).await.status, 201);
                assert_eq!(
                    ask(owner, "POST", "tasks/nightly/run", Value::Null)
                        .await
                        .status,
                    200
                );
            }
            Problem::RelayPassword => {
                std::fs::write(site.path("password"), "changed-at-the-relay").unwrap()
            }
        }
    }
}

async fn check_bundle(node: &Node, problems: &[Problem]) {
    let files = unpacked(node, json!({})).await.1;
    let report = String::from_utf8_lossy(
        &files
            .iter()
            .find(|(name, _)| name == "report.html")
            .unwrap()
            .1,
    );
    let first_section = plain(report.split("<section").nth(1).unwrap());
    for problem in problems {
        assert!(
            first_section.contains(problem.words()),
            "{problem:?} in {first_section}"
        );
    }
    assert_eq!(
        first_section.contains("removes token"),
        problems.contains(&Problem::RemovedToken),
        "{first_section}"
    );
    assert!(
        !problems.contains(&Problem::FailingTask) || first_section.contains("answered 500"),
        "{first_section}"
    );
    if problems.is_empty() {
        assert!(
            !report.contains(r#"<div class="problem">"#),
            "{first_section}"
        );
    }
    std::fs::write(
        driver::artefacts().join(format!("report-{}.html", problems.len())),
        report.as_bytes(),
    )
    .unwrap();

    let hidden = unpacked(node, json!({ "hide_names": true })).await.1;
    for (files, words) in [
        (&files, &["s3cret", "[not declared]"][..]),
        (
            &hidden,
            &["meters-north", "raedings", "nightly", "site.example"],
        ),
    ] {
        for (path, bytes) in files {
            let text = String::from_utf8_lossy(bytes);
            assert_eq!(
                text.lines()
                    .find(|line| words.iter().any(|word| line.contains(word))),
                None,
                "in {path}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn four_everyday_problems_at_once_are_named() {
    are_named(
        1,
        &[
            Problem::RemovedToken,
            Problem::MisspeltBucket,
            Problem::FailingTask,
            Problem::RelayPassword,
        ],
    )
    .await;
}

#[tokio::test]
async fn an_outage_is_measured_with_its_cause_and_unseen_time_counts_as_down() {
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = cluster(dir.path(), 3).await;
    settled(&nodes).await;
    assert_eq!(
        ask(&nodes[0].owner(), "PUT", "buckets/b", json!({}))
            .await
            .status,
        201
    );
    let down_s = async |node: &Node| {
        get(node, "/v1/availability").await["down_s"]
            .as_u64()
            .unwrap()
    };

    let killed = WallTime::now().rfc3339();
    nodes[2].kill();
    eventually("n3 is down", async || {
        (get(&nodes[0], "/v1/members").await["members"][2]["state"] == "down").then_some(())
    })
    .await;
    // There may be an earlier outage, from the time when the cluster formed.
    let view = get(&nodes[0], "/v1/availability").await;
    assert!(
        view["outages"][0]["at"]
            .as_str()
            .is_none_or(|at| *at < *killed),
        "two of three serve all data: {view}"
    );
    let before = down_s(&nodes[0]).await;
    nodes[1].kill();
    eventually("an outage", async || {
        (down_s(&nodes[0]).await >= before + 3).then_some(())
    })
    .await;
    assert_eq!(
        get(&nodes[0], "/v1/availability").await["outages"][0]["cause"],
        "n2, n3 did not serve"
    );
    says(&nodes[0], "outages", &["n2, n3 did not serve"]).await;
    assert!(
        call(&nodes[0].owner(), "GET", "/metrics", &[], "")
            .await
            .text()
            .contains("ringfort_available 0")
    );

    let data = dir.path().join("lone");
    let mut lone = Node::start(&data).await;
    eventually("a first look", async || {
        get(&lone, "/v1/availability")
            .await
            .as_object()
            .filter(|it| it["since"] != it["until"])
            .map(drop)
    })
    .await;
    lone.stop();
    let stopped = Instant::now();
    tokio::time::sleep(Duration::from_secs(3)).await;
    lone = Node::start(&data).await;
    let view = eventually("the gap", async || {
        Some(get(&lone, "/v1/availability").await).filter(|it| it["outage_count"] == 1)
    })
    .await;
    assert!(
        (3..=stopped.elapsed().as_secs() + 3).contains(&view["down_s"].as_u64().unwrap()),
        "{view}"
    );
    assert!(view["percent"].as_f64().unwrap() < 100.0, "{view}");
    assert!(
        view["outages"][0]["cause"]
            .to_string()
            .contains("no machine was running"),
        "{view}"
    );
}

mod long {
    use super::*;

    /// `tests/run --long misconfiguration`.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn each_problem_alone_is_named_in_a_cluster_and_a_healthy_one_has_no_finding() {
        let alone = [
            &[Problem::RemovedToken][..],
            &[Problem::MisspeltBucket],
            &[Problem::FailingTask],
            &[Problem::RelayPassword],
            &[],
        ];
        let runs = alone.into_iter().zip(0..).map(async |(problems, turn)| {
            // Fifteen machines that start at once would raise alarms about the processor.
            tokio::time::sleep(Duration::from_secs(8 * turn)).await;
            Box::pin(are_named(3, problems)).await;
        });
        futures_util::future::join_all(runs).await;
    }
}
