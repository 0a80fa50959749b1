//! The safe defaults of an app: `once` keys, outages of its servers, compressed bodies, the site's
//! own values and bound tokens.

use std::io::Read;

use flate2::Compression;
use flate2::read::{GzDecoder, GzEncoder};
use ringfort::cli::client::Client;
use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::apps::{Vendor, apply, ctx, set, start_app};
use crate::support::http::assert_refused;
use crate::support::node::start_nodes;
use crate::support::objects::{self, until};
use crate::support::queues::{put, until_drained};
use crate::support::receiver::Receiver;
use crate::support::sources::server_that_says;
use crate::support::tasks::RARELY;
use crate::support::timing::TIMEOUT;
use crate::support::{call, cli, client, eventually, sinks};

fn gzip(plain: &[u8]) -> Vec<u8> {
    let mut packed = Vec::new();
    GzEncoder::new(plain, Compression::fast())
        .read_to_end(&mut packed)
        .unwrap();
    packed
}

#[tokio::test]
async fn a_once_key_belongs_to_its_caller_and_its_argument() {
    let (vendor, node, _owner) = objects::start("").await;
    let url = node.url().await;
    let add = async |device: &str, argument: Value| {
        ctx(
            &vendor.device(&url, device),
            json!(["call", "Counter", "shared", "add", argument, { "once": "1" }]),
        )
        .await
    };

    assert_eq!(add("m-1", json!({ "kwh": 10 })).await, 1);
    assert_eq!(add("m-2", json!({ "kwh": 10 })).await, 2);
    assert_eq!(add("m-1", json!({ "kwh": 10 })).await, 1);
    assert_eq!(
        add("m-1", json!({ "kwh": 1000 })).await["code"],
        "idempotency_key_reused"
    );

    for (name, count) in [("erp", 3), ("crm", 4)] {
        let program = node.client(name, &["data"]).await;
        assert_eq!(
            ctx(
                &program,
                json!(["call", "Counter", "shared", "add", 0, { "once": "1" }])
            )
            .await,
            count
        );
    }
}

#[tokio::test]
async fn each_token_has_its_own_idempotency_keys_inside_the_app() {
    let (_vendor, node, owner) = objects::start("").await;
    for name in ["erp", "crm"] {
        let program = node.client(name, &["data"]).await;
        ctx(
            &program,
            json!(["put", "out", "k", { "by": name }, { "idempotencyKey": "1" }]),
        )
        .await;
        assert_eq!(get(&owner, "kv/out/k").await["by"], name);
    }
}

async fn count_once(client: &Client, once: u64) -> Value {
    let document =
        json!({ "class": "Counter", "id": "busy", "method": "add", "once": once.to_string() });
    ask(client, "POST", "app/call", document).await.json()["result"].take()
}

#[tokio::test]
async fn a_busy_object_keeps_its_keys_outside_its_row_and_a_backup_has_them() {
    let (_vendor, _node, owner) = objects::start("").await;
    for once in 1..=200 {
        assert_eq!(count_once(&owner, once).await, once);
    }
    assert!(get(&owner, "kv/counters/busy").await.to_string().len() < 2000);
    assert_eq!(
        get(&owner, "kv/counters").await["keys"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
    assert_eq!(count_once(&owner, 1).await, 1);

    let file = call(&owner, "GET", "/v1/backup", &[], "").await.body;
    for once in 201..=250 {
        assert_eq!(count_once(&owner, once).await, once);
    }
    let restored = call(
        &owner,
        "POST",
        "/v1/restore?bucket=counters&replace=true&hold_app=true",
        &[],
        file,
    )
    .await;
    assert_eq!(restored.json()["stored"], 1, "{restored:?}");
    ask(&owner, "POST", "app/start", Value::Null).await;
    assert_eq!(
        [count_once(&owner, 1).await, count_once(&owner, 220).await],
        [1, 201]
    );

    ask(&owner, "DELETE", "kv/counters/busy", Value::Null).await;
    let file = call(&owner, "GET", "/v1/backup", &[], "").await.body;
    let text = std::io::read_to_string(GzDecoder::new(&file[..])).unwrap();
    let (_, after_archives) = text.split_once("{\"archives\":{}}\n").unwrap();
    assert!(
        !after_archives.starts_with("{\"key"),
        "the deleted object has left its archive"
    );
}

#[tokio::test]
async fn objects_are_not_set_back_under_a_running_app_that_they_can_put_into() {
    let (_vendor, _node, owner) = objects::start("").await;
    assert_eq!(count_once(&owner, 1).await, 1);
    let file = call(&owner, "GET", "/v1/backup", &[], "").await.body;
    assert_eq!(count_once(&owner, 2).await, 2);
    let restore = async |more| {
        call(
            &owner,
            "POST",
            &format!("/v1/restore?bucket=counters&replace=true{more}"),
            &[],
            file.clone(),
        )
        .await
    };

    assert_refused(&restore("").await, 422, "--hold-app");
    assert_eq!(count_once(&owner, 3).await, 3);

    assert_eq!(restore("&hold_app=true").await.status, 200);
    assert_eq!(
        call(&owner, "POST", "/app/ctx", &[], r#"["get", "out", "a"]"#)
            .await
            .status,
        503
    );
    ask(&owner, "POST", "app/start", Value::Null).await;
    assert_eq!(count_once(&owner, 4).await, 2);
}

#[tokio::test]
async fn a_backup_has_no_secret_of_a_tasks_address() {
    let dir = tempfile::tempdir().unwrap();
    let [site, spare] = start_nodes(&dir, ["site", "spare"]).await;
    let task = json!({ "every": RARELY, "call": "http://127.0.0.1:1/run?token=hunter2&day=1" });
    assert_eq!(
        ask(&site.owner(), "PUT", "tasks/nightly", task)
            .await
            .status,
        201
    );

    let file = call(&site.owner(), "GET", "/v1/backup", &[], "").await.body;
    let text = std::io::read_to_string(GzDecoder::new(&file[..])).unwrap();
    assert!(text.contains("day=1"));
    assert!(!text.contains("hunter2"));

    let report = call(
        &spare.owner(),
        "POST",
        "/v1/restore?promote=true",
        &[],
        file,
    )
    .await;
    assert!(
        report
            .text()
            .contains("task nightly lacks the secret `token`"),
        "{report:?}"
    );
    assert_eq!(
        get(&spare.owner(), "tasks/nightly").await["state"],
        "paused"
    );
}

#[tokio::test]
async fn a_path_that_a_version_opens_to_devices_is_a_new_right() {
    let setup = |paths: &str| format!("fleets.meters = {{}}\n[web]\ndevices = [{paths}]\n");
    let (vendor, _node, owner) =
        start_app(&setup("'/app/in/'"), "export default { fetch() {} };").await;

    let plan = apply(
        &owner,
        vendor.pack_setup("2", &setup("'/app/in/a', '/app/door'")),
    )
    .await;
    assert_eq!(plan["new_rights"], json!(["let devices call `/app/door`"]));

    let status = ask(&owner, "POST", "app/rollback", Value::Null)
        .await
        .json();
    assert_eq!(
        status["rolled_back"],
        "from 2 to 1 by hand, which lets devices call `/app/in/` again"
    );
}

#[tokio::test]
async fn a_version_that_closes_a_path_is_promised_no_automatic_rollback() {
    let setup = |paths: &str| format!("fleets.meters = {{}}\n[web]\ndevices = [{paths}]\n");
    let (vendor, _node, owner) =
        start_app(&setup("'/app/in/'"), "export default { fetch() {} };").await;

    apply(&owner, vendor.pack_setup("2", &setup("'/app/in/'"))).await;
    assert!(get(&owner, "app").await["on_trial_until"].is_string());

    let plan = apply(&owner, vendor.pack_setup("3", &setup("'/app/in/a'"))).await;
    assert!(
        plan["notes"]
            .to_string()
            .contains("is not rolled back by itself"),
        "{plan}"
    );
    assert_eq!(get(&owner, "app").await["on_trial_until"], Value::Null);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_late_put_replaces_the_first_but_no_value_of_another_writer() {
    let code = "export const Door = {
          move(me) { me.state.moved = true; me.put('latest', 'k', 2); },
          look() {},
        };";
    let (_vendor, _node, owner) = start_app(
        "objects.Door.bucket = 'doors'\nbuckets.latest.kind = 'strong'",
        code,
    )
    .await;
    let run = async |method| {
        let reply = ask(
            &owner,
            "POST",
            "app/call",
            json!({ "class": "Door", "id": "a", "method": method }),
        )
        .await;
        assert_eq!(reply.status, 200, "{reply:?}");
    };

    // A sink sees the row as a machine would leave it that dies before the delivery.
    let receiver = Receiver::start().await;
    sinks::create(
        &owner,
        "rows",
        &receiver.url,
        json!({ "buckets": ["doors"] }),
    )
    .await;
    run("move").await;
    let rows = receiver.has(2).await;
    let mut undelivered = rows
        .iter()
        .map(|event| &event["data"])
        .find(|row| row["out"].is_array())
        .unwrap()
        .clone();

    // The put of an earlier turn waits in front of it.
    let mut earlier = undelivered["out"][0].clone();
    earlier["value"]["json"] = json!(1);
    undelivered["out"]
        .as_array_mut()
        .unwrap()
        .insert(0, earlier);

    for (stored, expected) in [(1, 2), (7, 7)] {
        ask(&owner, "PUT", "kv/latest/k", json!(stored)).await;
        ask(&owner, "PUT", "kv/doors/a", undelivered.clone()).await;
        run("look").await;
        assert_eq!(get(&owner, "kv/latest/k").await, expected, "after {stored}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_outlast_the_outage_of_a_server_in_their_order() {
    let code = "export async function work({ value }, ctx) {
          const response = await ctx.fetch('erp', '', { method: 'POST', body: [{ id: value }] });
          if (!response.ok) throw new Error('refused');
        }";
    let (_vendor, _node, owner) =
        start_app("queues.q.to = 'app:work'\nservers.erp = {}", code).await;
    let erp = Receiver::start().await;
    erp.answer_with(502);
    ask(&owner, "PUT", "app/servers/erp", json!({ "url": erp.url })).await;
    for job in ["first", "second"] {
        put(&owner, "group=g&tries=1", job).await;
    }

    eventually("three runs", async || {
        (erp.requests().len() >= 3).then_some(())
    })
    .await;
    erp.answer_with(200);
    until_drained(&owner).await;
    let mut sent: Vec<_> = erp.requests().into_iter().map(|(_, body)| body).collect();
    sent.dedup();
    assert_eq!(sent, [r#"[{"id":"first"}]"#, r#"[{"id":"second"}]"#]);

    erp.answer_with(500);
    put(&owner, "tries=1", "wrong").await;
    until(&owner, "/v1/queue/q/dead", "refused", true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compressed_requests_and_responses_reach_the_app_plain() {
    let code = "export default {
          fetch: async (request, ctx) => new Response(await request.text() + await (await ctx.fetch('erp', '')).text()),
        };";
    let (_vendor, _node, owner) = start_app("servers.erp = {}", code).await;
    let body = gzip(b" and a price");
    let head = format!(
        "HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    let url = server_that_says([head.as_bytes(), &body].concat()).await;
    ask(&owner, "PUT", "app/servers/erp", json!({ "url": url })).await;
    let send = async |coding, body: Vec<u8>| {
        call(
            &owner,
            "POST",
            "/app/",
            &[("content-encoding", coding)],
            body,
        )
        .await
    };

    assert_eq!(
        send("gzip", gzip(b"a reading")).await.text(),
        "a reading and a price"
    );
    assert_eq!(
        send("gzip", b"a reading".to_vec()).await.problem(),
        (400, "bad_encoding".to_owned())
    );
    assert_eq!(
        send("br", b"a reading".to_vec()).await.problem(),
        (415, "bad_encoding".to_owned())
    );
    assert_eq!(send("gzip", gzip(&vec![0; 1 << 20])).await.status, 413);
}

#[tokio::test]
async fn an_update_keeps_the_address_and_the_schedule_that_the_site_has_changed() {
    let setup = |port: u16, every: &str| {
        format!(
            "buckets.rows = {{}}\nsources.s = {{ from = 'http://127.0.0.1:{port}/a.csv', bucket = 'rows', every = '{every}' }}"
        )
    };
    let (vendor, _node, owner) = start_app(&setup(1, "1h"), "export default { fetch() {} };").await;
    let own = json!({ "from": "http://127.0.0.1:2/own.csv", "bucket": "rows", "every": "2h" });
    assert_eq!(ask(&owner, "PUT", "sources/s", own).await.status, 200);

    for (version, declared, in_force) in [("2", "1h", "2h"), ("3", "3h", "3h")] {
        let plan = apply(&owner, vendor.pack_setup(version, &setup(3, declared))).await;
        assert!(
            plan["notes"]
                .to_string()
                .contains("keeps this site's address"),
            "{plan}"
        );
        let source = get(&owner, "sources/s").await.to_string();
        assert!(source.contains("/own.csv"), "{source}");
        assert!(
            source.contains(&format!(r#""every":"{in_force}""#)),
            "{source}"
        );
    }
}

#[tokio::test]
async fn one_run_of_a_job_cannot_use_its_id_for_two_arguments() {
    let code = "export const Stock = { initial: { n: 0 }, add: (me, n) => me.state.n += n };
        export async function work(job, ctx) {
          for (const n of [1, 1, 5]) await ctx.call('Stock', 'a', 'add', n, { once: job.id });
        }";
    let (_vendor, _node, owner) = start_app(
        "queues.q.to = 'app:work'\nobjects.Stock.bucket = 'stock'",
        code,
    )
    .await;

    put(&owner, "tries=1", "order").await;
    until(&owner, "/v1/queue/q/dead", "idempotency_key_reused", true).await;
    assert_eq!(get(&owner, "kv/stock/a").await["state"]["n"], 1);
}

#[tokio::test]
async fn the_address_of_a_version_that_was_rolled_back_is_not_the_sites_own() {
    let setup = |file: &str| {
        format!(
            "buckets.rows = {{}}\nsources.s = {{ from = 'http://127.0.0.1:1/{file}', bucket = 'rows', every = '1h' }}"
        )
    };
    let (vendor, _node, owner) = start_app(&setup("first"), "export default { fetch() {} };").await;
    apply(&owner, vendor.pack_setup("2", &setup("wrong"))).await;
    assert_eq!(
        call(&owner, "POST", "/v1/app/rollback", &[], "")
            .await
            .status,
        200
    );

    apply(&owner, vendor.pack_setup("3", &setup("right"))).await;
    assert!(
        get(&owner, "sources/s")
            .await
            .to_string()
            .contains("/right")
    );
}

#[tokio::test]
async fn a_bound_token_works_only_at_its_site() {
    let (mut vendor, node, owner) = objects::start("").await;
    vendor.factory.site_name = Some("north".to_owned());
    let device = client(
        &node.url().await,
        Some(&vendor.factory.issue_token("meters", "m-1", None).unwrap()),
    );
    let status = async || {
        call(&device, "POST", "/app/ctx", &[], r#"["get", "out", "a"]"#)
            .await
            .status
    };

    assert_eq!(status().await, 401);
    for (name, expected) in [("north", 200), ("south", 401)] {
        set(&owner, "site_name", name).await;
        assert_eq!(status().await, expected, "{name}");
    }
}

#[test]
fn an_app_with_pages_and_fleets_is_packed_only_with_the_paths_of_its_devices() {
    let vendor = Vendor::new();
    vendor.write("app.js", "export default { fetch: () => new Response() };");
    vendor.write(
        "app.toml",
        "name = 'a'\nversion = '1'\nfleets.meters = {}\n[web]\n",
    );

    let refused = vendor.run(&["app", "pack", "--unsigned"]);
    assert!(refused.code == 65, "{refused:?}");
    assert!(refused.err.contains("devices = ["), "{refused:?}");
}

#[tokio::test]
async fn a_token_keeps_its_once_keys_after_a_restore() {
    let (vendor, node, owner) = objects::start("").await;
    node.token("gone", &["data"]).await;
    let tokens = [
        node.token("erp", &["data"]).await,
        node.token("crm", &["data"]).await,
    ];
    assert_eq!(cli::run(&node, &["token", "rm", "gone"]).code, 0);
    let add = async |url: String, token: &str| {
        ctx(
            &client(&url, Some(token)),
            json!(["call", "Counter", "shared", "add", 0, { "once": "1" }]),
        )
        .await
    };
    assert_eq!(add(node.url().await, &tokens[0]).await, 1);

    let file = call(&owner, "GET", "/v1/backup", &[], "").await.body;
    let spare = vendor.site("spare").await;
    let restored = call(
        &spare.owner(),
        "POST",
        "/v1/restore?promote=true",
        &[],
        file,
    )
    .await;
    assert_eq!(restored.status, 200, "{restored:?}");

    assert_eq!(add(spare.url().await, &tokens[1]).await, 2);
    assert_eq!(add(spare.url().await, &tokens[0]).await, 1);
}

#[tokio::test]
async fn a_jobs_own_timeout_for_a_silent_server_costs_no_try() {
    let code = "export async function work(job, ctx) {
          await ctx.fetch('erp', '', { method: 'POST', body: [{ id: 1 }], signal: AbortSignal.timeout(300) });
        }";
    let (_vendor, _node, owner) =
        start_app("queues.q.to = 'app:work'\nservers.erp = {}", code).await;
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    ask(
        &owner,
        "PUT",
        "app/servers/erp",
        json!({ "url": format!("http://{}/", silent.local_addr().unwrap()) }),
    )
    .await;

    put(&owner, "tries=1", "order").await;
    let _first_run = silent.accept().await.unwrap();
    tokio::time::timeout(TIMEOUT, silent.accept())
        .await
        .expect("a second run")
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_that_wait_for_a_cached_result_leave_room_for_its_computation() {
    let code = "export default { async fetch(request, ctx) {
          const path = '/v1/cache/quotes/a';
          const ticket = (await ctx.request('GET', path)).headers.get('ringfort-ticket');
          const waiting = Array.from({ length: 150 }, () => ctx.request('GET', path));
          await ctx.request('PUT', path, 'result', { 'ringfort-ticket': ticket });
          return Response.json([...new Set((await Promise.all(waiting)).map((it) => it.status))]);
        } }";
    let (_vendor, _node, owner) = start_app("buckets.quotes = {}", code).await;

    assert_eq!(call(&owner, "GET", "/app/", &[], "").await.text(), "[200]");
}
