//! At a site with an app, the verdict says what callers get, and the report leads with the cause.

use std::time::Duration;

use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::apps::start_app;
use crate::support::bundle::unpacked;
use crate::support::console::{FORM, follow_result};
use crate::support::manual::run_manual;
use crate::support::receiver::Receiver;
use crate::support::timing::eventually_within;
use crate::support::{Node, call, eventually};

const SETUP: &str = r#"
buckets.firmware = { kind = "file" }
documents.tariff = { first = "tariff.json" }
servers.erp = {}
queues.invoices = { to = "app:invoice" }
fleets.meters = { keys = ["factory.pem"], read = ["firmware"] }
"#;

const CODE: &str = r#"
export const invoice = (job, ctx) => ctx.fetch("erp", "/pl4nted", { method: "POST", body: "[]" });
export default { async fetch(request, ctx) {
  await ctx.enqueue("invoices", {}, { tries: 1 });
  return Response.json((await ctx.document("tariff")).value.cents.toFixed());
} };"#;

/// Lets the device call the app until the response to `GET /v1/PATH` has all these texts.
async fn call_until(device: &Client, owner: &Client, path: &str, texts: &[&str]) -> Value {
    eventually_within(Duration::from_secs(120), path, async || {
        call(device, "POST", "/app/", &[], "").await;
        tokio::time::sleep(Duration::from_millis(200)).await;
        Some(get(owner, path).await)
            .filter(|found| texts.iter().all(|text| found.to_string().contains(text)))
    })
    .await
}

/// Waits for the timeline's entry about a change of the data in the bucket `firmware`.
async fn until_firmware_change(owner: &Client, action: &str) -> Value {
    let resources = json!([{ "kind": "bucket", "object": "firmware" }]);
    eventually(action, async || {
        let timeline = get(owner, "timeline").await;
        timeline["entries"]
            .as_array()?
            .iter()
            .filter(|it| it["kind"] == "data_changed")
            .filter(|it| it["facts"]["action"] == action)
            .find(|it| it["facts"]["resources"] == resources)
            .cloned()
    })
    .await
}

/// The report's first section, and the current problems in it.
async fn report(node: &Node) -> (String, Vec<String>) {
    let files = unpacked(node, json!({})).await.1;
    for (name, bytes) in &files {
        let text = String::from_utf8_lossy(bytes);
        assert!(!text.contains("s3cret"), "in {name}");
        assert!(!text.contains("pl4nted"), "in {name}");
        assert!(!text.contains("[not declared]"), "in {name}");
    }

    let page = String::from_utf8_lossy(
        &files
            .iter()
            .find(|(name, _)| name == "report.html")
            .unwrap()
            .1,
    );
    let section = page.split("<section").nth(1).unwrap();
    let problems = section
        .split(r#"<div class="problem">"#)
        .skip(1)
        .map(|it| it.split("</div>").next().unwrap().into());
    (section.to_owned(), problems.collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refusing_server_and_a_broken_document_are_two_findings_with_their_effects() {
    let (vendor, node, owner) = start_app(SETUP, CODE).await;
    let device = vendor.device(&node.url().await, "m-1");
    let server = Receiver::start().await;
    let address = json!({ "url": server.url, "secret": "s3cret" });
    assert_eq!(
        ask(&owner, "PUT", "app/servers/erp", address.clone())
            .await
            .status,
        204
    );

    server.answer_with(401);
    call_until(
        &device,
        &owner,
        "verdict",
        &["Background work fails.", "Job runs", "Tries of jobs"],
    )
    .await;
    call_until(&device, &owner, "alarms", &["app_failing", "jobs_dead"]).await;
    call_until(&device, &owner, "outcomes", &["invoice threw"]).await;
    let (section, problems) = report(&node).await;
    assert!(
        problems[0].contains("<h3>Outgoing calls to server `erp` get the status 401"),
        "{section}"
    );
    for text in ["secret", "invoice threw", "dead job", "has failed its last"] {
        assert!(problems[0].contains(text), "{text}: {section}");
    }
    assert!(!section.contains("What went wrong before"), "{section}");

    // The handler does not use the server, so this change is innocent however near it is.
    assert_eq!(
        ask(&owner, "PUT", "app/servers/erp", address).await.status,
        204
    );
    let json = [("content-type", "application/json")];
    assert!(
        call(&owner, "PUT", "/v1/documents/tariff", &json, "{}")
            .await
            .status
            < 300
    );
    let verdict = call_until(
        &device,
        &owner,
        "verdict",
        &["Handler calls", "Calls of the app"],
    )
    .await;
    assert_eq!(verdict["state"], "failing");
    assert!(
        call(&owner, "GET", "/", &[], "")
            .await
            .text()
            .contains(r#"id="verdict">Requests fail: "#)
    );
    assert!(
        run_manual("```sh\nringfort status\n```\n", &node)
            .await
            .contains("Requests fail: ")
    );

    let (section, problems) = report(&node).await;
    assert!(problems[0].contains("document `tariff`.</h3>"), "{section}");
    assert!(!problems[0].contains("`erp`"), "{section}");
    assert!(problems[1].contains("<h3>Outgoing calls"), "{section}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_misconfigured_client_among_working_devices_is_only_a_notice() {
    let (vendor, node, owner) = start_app(
        SETUP,
        "export const invoice = () => {}; export default { fetch: () => new Response() };",
    )
    .await;
    let device = vendor.device(&node.url().await, "m-1");
    let program = node.client("program", &["data"]).await;

    let verdict = eventually_within(Duration::from_secs(120), "the cause", async || {
        for _ in 0..20 {
            call(&device, "GET", "/app/", &[], "").await;
        }
        call(&program, "GET", "/v1/misspelt", &[], "").await;
        tokio::time::sleep(Duration::from_millis(400)).await;
        Some(get(&owner, "verdict").await).filter(|it| it["causes"][0]["change"] == "fails")
    })
    .await;
    assert_eq!(
        verdict["causes"][0]["impact"], "client_refused",
        "{verdict}"
    );
    assert_ne!(verdict["state"], "failing", "{verdict}");

    let status = run_manual("```sh\nringfort status --json\n```\n", &node).await;
    assert!(status.contains("client_refused"), "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sink_whose_receiver_has_moved_is_a_problem_with_its_error() {
    let (_vendor, node, owner) = start_app(&format!("buckets.sales = {{}}\n{SETUP}"), CODE).await;
    let receiver = Receiver::start().await;
    receiver.answer_with(301);
    let sink = json!({ "buckets": ["sales"], "to": receiver.url });
    assert!(ask(&owner, "PUT", "sinks/warehouse", sink).await.status < 300);
    assert_eq!(
        call(&owner, "PUT", "/v1/kv/sales/1", &[], "1").await.status,
        200
    );

    let is_degraded = async || {
        (get(&owner, "verdict").await["causes"][0]["impact"] == "work_fails").then_some(())
    };
    eventually_within(Duration::from_secs(120), "the cause", is_degraded).await;
    let (section, problems) = report(&node).await;
    assert!(problems[0].contains("sink `warehouse`"), "{section}");
    assert!(problems[0].contains("301"), "{section}");
}

#[tokio::test]
async fn a_program_that_replaces_the_file_of_a_fleet_is_among_the_latest_changes() {
    let (_vendor, node, owner) = start_app(SETUP, CODE).await;
    let pipeline = node.client("pipeline", &["data"]).await;
    for (size, key) in [
        (100, "retried"),
        (2048, "first"),
        (100, "retried"),
        (2048, "same"),
        (50, "last"),
    ] {
        let headers = [("idempotency-key", key)];
        assert_eq!(
            call(
                &pipeline,
                "PUT",
                "/v1/files/firmware/pl4nted",
                &headers,
                vec![0; size]
            )
            .await
            .status,
            200
        );
    }

    let entry = "pipeline: replaces a file of 2.0 KiB in bucket `firmware` with one of 50 B";
    eventually(entry, async || {
        get(&owner, "timeline")
            .await
            .to_string()
            .contains(entry)
            .then_some(())
    })
    .await;
    let (section, _) = report(&node).await;
    assert!(section.contains(entry), "{section}");
    assert!(
        section.matches("replaces a file of 2.0 KiB").count() == 1,
        "{section}"
    );
}

/// The report never blames a change whose action is `create`.
#[tokio::test]
async fn an_operators_upload_alters_a_bucket_only_if_it_replaces_a_file() {
    let (_vendor, _node, owner) = start_app(SETUP, CODE).await;
    for content in ["first", "second"] {
        assert_eq!(
            call(&owner, "PUT", "/v1/files/firmware/image", &[], content)
                .await
                .status,
            200
        );
    }

    // The action is what is tested, and no other fact identifies this entry.
    let upload = eventually("the upload", async || {
        let timeline = get(&owner, "timeline").await;
        timeline["entries"]
            .as_array()?
            .iter()
            .find(|it| it["text"].to_string().contains("uploads a file"))
            .cloned()
    });
    assert_eq!(upload.await["facts"]["action"], "create");
    until_firmware_change(&owner, "write_data").await;
}

#[tokio::test]
async fn a_file_that_is_deleted_in_the_console_is_in_the_timeline() {
    let (_vendor, _node, owner) = start_app(SETUP, CODE).await;
    let file = call(&owner, "PUT", "/v1/files/firmware/image", &[], "first")
        .await
        .json();

    let form = format!("sha256={}", file["sha256"].as_str().unwrap());
    let reply = call(
        &owner,
        "POST",
        "/data/firmware/delete-file?k=image",
        &[FORM],
        form,
    )
    .await;
    assert_eq!(reply.status, 303, "{reply:?}");

    let entry = until_firmware_change(&owner, "delete_data").await;
    assert!(entry["text"].to_string().contains(" 5 B"), "{entry}");
}

#[tokio::test]
async fn the_share_of_refused_requests_counts_the_calls_of_the_app() {
    let (vendor, node, owner) = start_app(
        SETUP,
        "export const invoice = () => {}; export default { fetch: () => new Response() };",
    )
    .await;
    let device = vendor.device(&node.url().await, "m-1");
    let program = node.client("program", &["data"]).await;

    let percent: u64 = eventually("the alarm", async || {
        for _ in 0..3 {
            call(&program, "GET", "/v1/kv/misspelt/key", &[], "").await;
        }
        call(&device, "GET", "/app/", &[], "").await;
        let all = get(&owner, "alarms").await;
        let refused = all["alarms"]
            .as_array()?
            .iter()
            .find(|it| it["alarm"]["code"] == "requests_refused")?;
        let (before_unit, _) = refused["alarm"]["cause"].as_str()?.split_once(" %)")?;
        before_unit.rsplit_once('(')?.1.parse().ok()
    })
    .await;
    assert!((70..=80).contains(&percent), "{percent}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_form_of_a_server_keeps_what_is_left_empty() {
    let (_vendor, node, owner) = start_app(SETUP, CODE).await;
    let server = Receiver::start().await;
    let address = json!({ "url": server.url, "header": "X-Api-Key", "secret": "first" });
    assert_eq!(
        ask(&owner, "PUT", "app/servers/erp", address).await.status,
        204
    );
    let submit = async |fields: &str| {
        let reply = call(
            &owner,
            "POST",
            "/application/server",
            &[FORM],
            format!("name=erp&{fields}"),
        )
        .await;
        follow_result(&owner, &[], reply).await
    };

    assert_eq!(
        submit("url=&header=x-api-key&secret=second").await.status,
        303
    );
    assert_eq!(submit("url=&header=x-api-key&secret=").await.status, 303);
    assert_eq!(
        submit("url=http://127.0.0.1:9&header=x-api-key&secret=")
            .await
            .status,
        422
    );

    assert!(submit("do=test").await.text().contains("responded to HEAD"));
    assert_eq!(server.requests().pop().unwrap().0["x-api-key"], "second");
    // In the last `app server`, a verb is the name of a server.
    let commands = [
        "ringfort app server test erp",
        "ringfort app server ls",
        "ringfort app servers show erp",
        "ringfort app server test http://localhost:9",
        "ringfort app servers",
    ];
    let out = run_manual(&format!("```sh\n{}\n```\n", commands.join("\n")), &node).await;
    let texts = [
        "with the status 20",
        "SECRET",
        "with a secret",
        "localhost:9",
    ];
    for text in texts {
        assert!(out.contains(text), "{text}: {out}");
    }

    // Without a secret, the header that the form still shows must not block a new URL.
    assert_eq!(
        submit("url=&header=x-api-key&secret=&no_secret=on")
            .await
            .status,
        303
    );
    assert_eq!(
        submit("url=http://127.0.0.1:9&header=x-api-key&secret=")
            .await
            .status,
        303
    );
}
