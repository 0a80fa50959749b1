//! An app declares queues, enqueues from objects and handlers, and works on the jobs.

use ringfort::cli::client::Client;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::api::ask;
use crate::support::apps::{Vendor, apply, start_app};
use crate::support::cluster::{Cluster, free_ports};
use crate::support::http::get;
use crate::support::manual::code_blocks;
use crate::support::objects::until;
use crate::support::queues::{MANUAL, put, report, take};
use crate::support::{Reply, call, eventually};

async fn send(owner: &Client, argument: Value) -> Reply {
    let document =
        json!({ "class": "Invoice", "id": "12", "method": "send", "argument": argument });
    call(owner, "POST", "/v1/app/call", &[], document.to_string()).await
}

#[tokio::test]
async fn the_example_of_the_manual_runs_and_the_state_reaches_a_sink() {
    let block = |language| code_blocks(MANUAL, language)[0];
    let setup =
        "sinks.office = { buckets = ['invoices'], to = 'pull' }\n".to_owned() + block("toml");
    let (_vendor, _node, owner) = start_app(
        &setup,
        &format!("{}export default {{ fetch() {{}} }};", block("js")),
    )
    .await;
    assert_eq!(send(&owner, json!(77)).await.status, 200);
    until(&owner, "/v1/kv/reminded/12", r#"{"try":1}"#, true).await;
    let batch = call(&owner, "POST", "/v1/sinks/office/next?wait=30s", &[], "")
        .await
        .json();
    assert_eq!(batch["events"][0]["data"]["state"], json!({ "amount": 77 }));
}

#[tokio::test]
async fn jobs_commit_with_the_state_in_order_and_failures_keep_their_errors() {
    let code = "export const Invoice = { send(me, all) { me.state = { all }; all.forEach((it, at) => me.enqueue('q', at, it)); } };
        export async function work({ value }) {
          if (value === 'refuse') return new Response('', { status: 503 });
          if (value === 'hang') await new Promise((resolve) => setTimeout(resolve, 600000));
          throw new Error(`got ${value}`);
        }
        export default { async fetch(request, ctx) {
          for (const job of ['refuse', new Uint8Array([255, 1]), new Uint8Array([65]), 'hang']) await ctx.enqueue('own', job, { tries: 1, group: 'a b' });
          return new Response();
        } };";
    let setup = "objects.Invoice.bucket = 'invoices'\nqueues.q = {}\nqueues.own = { to = 'app:work', timeout = '3s' }";
    let (_vendor, _node, owner) = start_app(setup, code).await;
    for wrong in [
        json!({ "tries": 0 }),
        json!({ "group": null }),
        json!({ "dely": "1s" }),
        json!({ "ttl": 5 }),
    ] {
        assert_eq!(send(&owner, json!([{}, wrong])).await.status, 500);
    }
    assert_eq!(get(&owner, "/v1/kv/invoices/12").await.status, 404);
    assert_eq!(take(&owner, "").await, Value::Null);
    assert_eq!(
        send(&owner, json!(vec![json!({ "group": "a" }); 20]))
            .await
            .status,
        200
    );
    for place in 0..20 {
        let job = take(&owner, "").await;
        assert_eq!(job["value"], place);
        report(&owner, "done", &job, json!({})).await;
    }
    assert_eq!(call(&owner, "POST", "/app/", &[], "").await.status, 200);
    for error in ["status 503", "got 255,1", "got 65", "longer than 3s"] {
        until(&owner, "/v1/queue/own/dead", error, true).await;
    }
    until(&owner, "/v1/app/logs", "work: the try took longer", true).await;
}

#[tokio::test]
async fn a_full_group_holds_back_only_its_own_job() {
    let code =
        "export const Invoice = { send(me, groups) { for (const group of groups) me.enqueue('q', 1, { group }); } };
        export default { fetch() {} };";
    let (_vendor, _node, owner) =
        start_app("objects.Invoice.bucket = 'invoices'\nqueues.q = {}", code).await;
    for _ in 0..4 {
        put(&owner, "group=full", "x".repeat(64 << 10)).await;
    }
    assert_eq!(send(&owner, json!(["full", "free"])).await.status, 200);
    let refused = send(&owner, json!(["full"])).await;
    assert_eq!(
        get(&owner, "/v1/kv/invoices/12").await.json()["out"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
    assert!(refused.text().contains("queue `q`"), "{refused:?}");
    ask(&owner, "POST", "queue/q/cancel", json!({ "group": "full" })).await;
    assert_eq!(send(&owner, json!([])).await.status, 200);
    assert_eq!(take(&owner, "group=full").await["value"], 1);
}

#[tokio::test]
async fn a_job_that_waits_for_a_busy_process_does_not_start_after_its_ttl() {
    let code = "export async function work({ value, expires_at }, ctx) {
          if (value !== 'busy') throw new Error(Date.now() > Date.parse(expires_at) ? 'began late' : 'began in time');
          await ctx.enqueue('q', 'urgent', { delay: '500ms', ttl: '1500ms' });
          for (const end = Date.now() + 2500; Date.now() < end; );
        }
        export default { fetch() {} };";
    let (_vendor, _node, owner) = start_app("queues.q = { to = 'app:work' }", code).await;
    put(&owner, "", "busy").await;
    // Once the busy job is done, the process has also dealt with the other.
    until(&owner, "/v1/queue/q/dead", "urgent", true).await;
    until(&owner, "/v1/queue/q", r#""running":0"#, true).await;
    put(&owner, "tries=1", "last").await;
    until(&owner, "/v1/queue/q/dead", r#""last""#, true).await;
    let log = get(&owner, "/v1/app/logs").await;
    assert!(log.text().contains("began in time"), "{}", log.text());
    assert!(!log.text().contains("began late"), "{}", log.text());
}

#[tokio::test]
async fn dead_jobs_reach_their_export_and_stay_only_if_it_fails() {
    let code = "export async function giveUp({ group, cause }, ctx) {
          await ctx.put('told', group, cause);
          if (group === 'bad') throw new Error('not now');
        }
        export default { fetch() {} };";
    let (vendor, _node, owner) = start_app(
        "buckets.told = {}\nqueues.q = { dead = 'app:giveUp' }",
        code,
    )
    .await;
    put(&owner, "group=failing&tries=1", "1").await;
    report(
        &owner,
        "fail",
        &take(&owner, "").await,
        json!({ "error": "jammed" }),
    )
    .await;
    until(&owner, "/v1/kv/told/failing", "failed", true).await;
    for group in ["late", "bad"] {
        put(&owner, &format!("group={group}&ttl=1s"), "1").await;
        until(&owner, &format!("/v1/kv/told/{group}"), "expired", true).await;
    }
    for (group, stays) in [("failing", false), ("late", false), ("bad", true)] {
        until(
            &owner,
            "/v1/queue/q/dead",
            &format!(r#""group":"{group}""#),
            stays,
        )
        .await;
    }
    until(&owner, "/metrics", "ringfort_jobs_dead 1", true).await;
    assert!(!get(&owner, "/v1/alarms").await.text().contains("jobs_dead"));
    apply(&owner, vendor.pack_setup("2", "queues.q = {}")).await;
    until(&owner, "/v1/alarms", "jobs_dead", true).await;
}

#[tokio::test]
async fn a_slow_dead_job_holds_up_no_other_group_and_a_dropped_one_reaches_nobody() {
    let code = "export async function giveUp({ value }, ctx) {
          await ctx.put('told', value, 1);
          while (value === 'slow' && !(await ctx.get('told', 'go'))) await new Promise((resolve) => setTimeout(resolve, 100));
          await ctx.put('told', `${value}-ended`, 1);
        }
        export default { fetch() {} };";
    let (vendor, _node, owner) = start_app("queues.q = {}", code).await;
    let bury = async |group: &str, value: &'static str| {
        put(&owner, &format!("group={group}&tries=1"), value).await;
        report(&owner, "fail", &take(&owner, "").await, json!({})).await;
    };
    bury("a", "slow").await;
    bury("a", "dropped").await;
    until(&owner, "/v1/queue/q/dead", "dropped", true).await;
    apply(
        &owner,
        vendor.pack_setup("2", "buckets.told = {}\nqueues.q = { dead = 'app:giveUp' }"),
    )
    .await;
    until(&owner, "/v1/kv/told/slow", "1", true).await;
    ask(&owner, "POST", "queue/q/dead/drop", json!({ "group": "a" })).await;
    bury("b", "other").await;
    until(&owner, "/v1/kv/told/other", "1", true).await;
    ask(&owner, "PUT", "kv/told/go", json!(1)).await;
    bury("a", "last").await;
    until(&owner, "/v1/kv/told/last", "1", true).await;
    assert_eq!(get(&owner, "/v1/kv/told/slow-ended").await.status, 200);
    assert_eq!(get(&owner, "/v1/kv/told/dropped").await.status, 404);
}

/// Waits for the alarm that the export `work` fails its jobs.
async fn until_work_alarm(client: &Client) {
    let export = json!({ "kind": "export", "object": "work" });
    eventually("the alarm about `work`", async || {
        let all = get(client, "/v1/alarms").await.json();
        let is_listed = all["alarms"]
            .as_array()?
            .iter()
            .filter(|it| it["alarm"]["code"] == "app_failing")
            .filter_map(|it| it["alarm"]["facts"]["resources"].as_array())
            .any(|resources| resources.contains(&export));
        is_listed.then_some(())
    })
    .await;
}

#[tokio::test]
async fn an_export_that_fails_every_job_raises_an_alarm_until_one_succeeds() {
    let code = "export const work = ({ value }) => new Response('', { status: Number(value) }); export default { fetch() {} };";
    let (_vendor, _node, owner) = start_app("queues.q.to = 'app:work'", code).await;
    for _ in 0..10 {
        put(&owner, "backoff=1h", "503").await;
    }
    until_work_alarm(&owner).await;
    until(&owner, "/v1/crashes", "a Response with status 503", true).await;
    put(&owner, "", "200").await;
    until(&owner, "/v1/alarms", "app_failing", false).await;
}

#[tokio::test]
async fn the_status_names_jobs_that_fail_for_a_server_and_no_report_blames_the_app() {
    let code =
        "export const work = (_job, ctx) => ctx.fetch('erp', '/'); export default { fetch() {} };";
    let (_vendor, _node, owner) = start_app(
        "queues.q.to = 'app:work'\nservers.erp.about = 'Is down'",
        code,
    )
    .await;
    ask(
        &owner,
        "PUT",
        "app/servers/erp",
        json!({ "url": format!("http://127.0.0.1:{}", free_ports(1)) }),
    )
    .await;
    for _ in 0..10 {
        put(&owner, "tries=1", "1").await;
    }
    until_work_alarm(&owner).await;
    let reason = "work could not reach its data or a server (503); see `ringfort app logs`";
    let status = get(&owner, "/v1/app").await.json();
    let causes = &status["machines"][0]["causes"];
    assert!(causes[0]["reason"] == reason, "{causes}");
    assert!(causes[0]["count"].as_u64() >= Some(10), "{causes}");
    assert!(causes[1].is_null(), "{causes}");
    assert!(
        get(&owner, "/v1/app/logs")
            .await
            .text()
            .contains("server_unavailable")
    );
    assert!(!get(&owner, "/v1/crashes").await.text().contains("work"));
}

#[tokio::test]
async fn the_status_names_jobs_that_take_too_long() {
    let code = "export async function work(_job, ctx) { for (;;) await ctx.get('b', 'k'); } export default { fetch() {} };";
    let (_vendor, _node, owner) = start_app(
        "buckets.b = {}\nqueues.q = { to = 'app:work', timeout = '1s' }",
        code,
    )
    .await;
    put(&owner, "tries=1", "1").await;
    until(&owner, "/v1/queue/q/dead", "took longer", true).await;
    let machine = async || get(&owner, "/v1/app").await.json()["machines"][0].clone();
    let ended = eventually("the end of the call", async || {
        Some(machine().await).filter(|it| it["failures"] == 1)
    })
    .await;
    assert_eq!(
        ended["causes"],
        json!([{ "count": 1, "reason": "work: the try took longer than 1s" }])
    );
}

#[tokio::test]
async fn a_job_with_half_an_emoji_reaches_its_export_as_json() {
    let code = "export const Invoice = { send: (me) => me.enqueue('q', { name: '😀'.slice(0, 1) }) };
        export const work = ({ value }, ctx) => ctx.put('seen', typeof value, [value.name?.length ?? value]);
        export default { fetch() {} };";
    let setup = "buckets.seen = {}\nobjects.Invoice.bucket = 'invoices'\nqueues.q.to = 'app:work'";
    let (_vendor, _node, owner) = start_app(setup, code).await;
    assert_eq!(send(&owner, Value::Null).await.status, 200);
    until(&owner, "/v1/kv/seen/object", "[1]", true).await;
    call(
        &owner,
        "POST",
        "/v1/queue/q",
        &[("content-type", "application/json")],
        "{broken",
    )
    .await;
    until(&owner, "/v1/kv/seen/string", "{broken", true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_machine_handles_dead_jobs_while_the_first_cannot_start_the_app() {
    let vendor = Vendor::new();
    vendor.write(
        "app.js",
        "export const giveUp = ({ value }, ctx) => ctx.put('told', value, 1); export default { fetch() {} };",
    );
    vendor.write(
        "app.toml",
        "name = 'a'\nversion = '1'\nbuckets.told = {}\nqueues.q.dead = 'app:giveUp'",
    );
    let mut cluster = Cluster::start(3).await;
    let second = cluster.client(1);
    vendor.apply_unsigned(&cluster).await;
    cluster.signal(0, Signal::KILL);
    let settings = cluster.data(0).join("ringfort.toml");
    std::fs::write(
        &settings,
        std::fs::read_to_string(&settings).unwrap() + "app_unsigned = false\n",
    )
    .unwrap();
    cluster.start_again(0);
    cluster.ready(0).await;
    until(&second, "/v1/alarms", "cannot start the app", true).await;
    put(&second, "ttl=1s", "late").await;
    until(&second, "/v1/kv/told/late", "1", true).await;
}

#[tokio::test]
async fn the_id_of_any_job_is_a_once_key() {
    let code = "export const Invoice = { send: (me) => void (me.state = 'sent') };
        export const work = ({ id }, ctx) => ctx.call('Invoice', '12', 'send', null, { once: id });
        export default { fetch() {} };";
    let (_vendor, _node, owner) = start_app(
        "objects.Invoice.bucket = 'invoices'\nqueues.q.to = 'app:work'",
        code,
    )
    .await;
    put(&owner, &format!("group={}", "g".repeat(256)), "1").await;
    until(&owner, "/v1/kv/invoices/12", "sent", true).await;
}
