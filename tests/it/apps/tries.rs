//! Only a job's own failure costs a try, so every job here has a single one.

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use serde_json::json;

use crate::support::api::{ask, get};
use crate::support::apps::{apply, lose_bucket, set_disk_full, start_app};
use crate::support::objects::until;
use crate::support::queues::{put, report, take, until_drained};
use crate::support::{Node, call, eventually};

const SETUP: &str = "buckets.marks = {}\nqueues.q.to = 'app:work'";
const CODE: &str = "let lock;
    export async function work({ value }, ctx) {
      if (value === 'hog') for (const all = []; ; ) all.push(new Uint8Array(1 << 24));
      if (value === 'hang') lock = new Promise(() => {});
      await lock;
      console.log('began');
      while (!(await ctx.get('marks', 'go'))) await new Promise((resolve) => setTimeout(resolve, 50));
      await ctx.put('marks', value, 1).catch(() => { throw new Error('wrapped'); });
    }
    export default { fetch: (_, ctx) => ctx.put('marks', 'k', 1).then(() => new Response(), () => new Response(null, { status: 500 })) };";

#[tokio::test]
async fn a_full_disk_costs_no_try_and_rolls_no_version_back() {
    let (vendor, _node, owner) = start_app("buckets.marks = {}\nqueues.q = {}", CODE).await;
    ask(&owner, "PUT", "kv/marks/go", json!(1)).await;
    put(&owner, "group=g&delay=1d", "gate").await;
    let gate = get(&owner, "queue/q/jobs?group=g").await["jobs"][0]["id"].clone();
    put(&owner, "group=g&tries=1", "job").await;
    apply(&owner, vendor.pack_setup("2", SETUP)).await;

    set_disk_full(&owner, &vendor.path("data"), true).await;
    for _ in 0..20 {
        assert_eq!(call(&owner, "POST", "/app/", &[], "").await.status, 500);
    }
    ask(&owner, "POST", "queue/q/cancel", json!({ "id": gate })).await;
    until(&owner, "/v1/queue/q/jobs?group=g", "MiB are free", true).await;

    set_disk_full(&owner, &vendor.path("data"), false).await;
    until_drained(&owner).await;
    assert_eq!(get(&owner, "app").await["versions"][0]["version"], "2");
    assert_eq!(get(&owner, "crashes").await["crashes"], json!([]));
}

#[tokio::test]
async fn a_stop_of_the_node_and_the_end_of_a_shared_process_cost_no_try() {
    let (vendor, mut node, owner) = start_app(SETUP, CODE).await;
    put(&owner, "tries=1", "job").await;
    until(&owner, "/v1/app/logs", "began", true).await;
    node.stop();

    let node = Node::start(&vendor.path("data")).await;
    let owner = node.owner();
    until(&owner, "/v1/app/logs", "began", true).await;
    for pid in get(&owner, "app").await["machines"][0]["pids"]
        .as_array()
        .unwrap()
    {
        kill_process(
            Pid::from_raw(pid.as_i64().unwrap().try_into().unwrap()).unwrap(),
            Signal::ABORT,
        )
        .unwrap();
    }

    ask(&owner, "PUT", "kv/marks/go", json!(1)).await;
    until_drained(&owner).await;
    assert_eq!(get(&owner, "kv/marks/job").await, 1);
}

#[tokio::test]
async fn a_job_that_exhausts_the_memory_dies_alone() {
    let (_vendor, _node, owner) = start_app(SETUP, CODE).await;
    put(&owner, "tries=1", "neighbour").await;
    until(&owner, "/v1/app/logs", "began", true).await;
    put(&owner, "tries=1", "hog").await;
    until(&owner, "/v1/queue/q/dead", "MiB of memory", true).await;

    ask(&owner, "PUT", "kv/marks/go", json!(1)).await;
    until(&owner, "/v1/kv/marks/neighbour", "1", true).await;
    assert_eq!(get(&owner, "queue/q").await["dead"], 1);
}

#[tokio::test]
async fn the_lock_of_a_cancelled_job_blocks_no_later_one() {
    let (_vendor, _node, owner) =
        start_app(&format!("{SETUP}\nqueues.q.timeout = '2s'"), CODE).await;
    ask(&owner, "PUT", "kv/marks/go", json!(1)).await;
    put(&owner, "group=g&tries=1", "hang").await;
    put(&owner, "group=g&tries=1", "later").await;
    until(&owner, "/v1/kv/marks/later", "1", true).await;
}

#[tokio::test]
async fn the_export_for_dead_jobs_puts_one_again_under_its_own_key() {
    let code = "const put = (ctx) => ctx.putJob('q', 7, { group: 'g', once: 'order-1', tries: 1 });
        export const again = (_job, ctx) => put(ctx);
        export default { fetch: async (_, ctx) => Response.json(await put(ctx)) };";
    let (_vendor, _node, owner) = start_app("queues.q.dead = 'app:again'", code).await;
    for is_duplicate in [false, true] {
        assert_eq!(
            call(&owner, "POST", "/app/", &[], "").await.json()["duplicate"],
            is_duplicate
        );
    }

    for _ in 0..3 {
        let job = take(&owner, "wait=30s").await;
        assert_eq!(report(&owner, "fail", &job, json!({})).await, 204);
    }
}

#[tokio::test]
async fn kills_from_outside_cost_no_try_and_roll_no_version_back() {
    let (vendor, _node, owner) = start_app(SETUP, CODE).await;
    apply(&owner, vendor.pack_setup("2", SETUP)).await;
    put(&owner, "tries=1", "job").await;

    for runs in 1..=6 {
        let pids = eventually("the next run", async || {
            let has_begun = get(&owner, "app/logs")
                .await
                .to_string()
                .matches("began")
                .count()
                >= runs;
            has_begun.then_some(get(&owner, "app").await["machines"][0]["pids"].clone())
        });
        for pid in pids.await.as_array().unwrap() {
            kill_process(
                Pid::from_raw(pid.as_i64().unwrap().try_into().unwrap()).unwrap(),
                Signal::KILL,
            )
            .unwrap();
        }
    }

    ask(&owner, "PUT", "kv/marks/go", json!(1)).await;
    until_drained(&owner).await;
    assert_eq!(get(&owner, "app").await["versions"][0]["version"], "2");
}

#[tokio::test]
async fn a_timeout_behind_the_lock_of_another_job_costs_no_try() {
    let setup = format!("{SETUP}\nqueues.q.timeout = '3s'\nqueues.long.to = 'app:work'");
    let (_vendor, _node, owner) = start_app(
        &setup,
        &CODE.replace("await lock", "console.log(value); await lock"),
    )
    .await;
    ask(&owner, "PUT", "kv/marks/go", json!(1)).await;
    call(&owner, "POST", "/v1/queue/long", &[], "hang").await;
    until(&owner, "/v1/app/logs", "hang", true).await;

    put(&owner, "tries=1", "job").await;
    until_drained(&owner).await;
}

#[tokio::test]
async fn a_refusal_in_a_shared_promise_costs_no_job_a_try() {
    let code = "let token, proceed;
        export async function work(_job, ctx) {
          if (await ctx.get('marks', 'go')) return;
          if (token) proceed();
          const signIn = () => ctx.fetch('erp').catch(() => { throw new Error('no sign-in'); });
          await (token ??= new Promise((resolve) => (proceed = resolve)).then(() => ctx.put('marks', 'go', 1)).then(signIn));
        }";
    let (_vendor, _node, owner) = start_app(&format!("{SETUP}\nservers.erp = {{}}"), code).await;
    put(&owner, "tries=1", "first").await;
    put(&owner, "tries=1", "second").await;
    until_drained(&owner).await;
}

#[tokio::test]
async fn a_job_ends_whether_its_method_hangs_or_gets_hundreds_of_calls() {
    let code = "export const A = { hang: () => new Promise(() => {}), look() {} };
        export const work = ({ value }, ctx) => Promise.all(Array.from({ length: value === 'look' ? 500 : 1 }, () => ctx.call('A', value, value)));";
    let (_vendor, _node, owner) =
        start_app(&format!("{SETUP}\nobjects.A.bucket = 'a'"), code).await;
    put(&owner, "tries=1", "look").await;
    until_drained(&owner).await;

    put(&owner, "tries=1", "hang").await;
    until(&owner, "/v1/queue/q/dead", "hang", true).await;
}

#[tokio::test]
async fn a_rollback_of_a_method_that_a_running_job_needs_costs_no_try() {
    let setup = format!("{SETUP}\nobjects.A.bucket = 'a'");
    let (vendor, _node, owner) = start_app(&setup, &format!("{CODE} export const A = {{}};")).await;
    let calling = CODE.replace("ctx.put('marks', value, 1)", "ctx.call('A', 'a', 'added')");
    vendor.write(
        "app.js",
        format!("{calling} export const A = {{ added() {{}} }};"),
    );
    apply(&owner, vendor.pack_setup("2", &setup)).await;
    put(&owner, "tries=1", "job").await;
    until(&owner, "/v1/app/logs", "began", true).await;

    assert_eq!(
        ask(&owner, "POST", "app/rollback", json!(null))
            .await
            .status,
        200
    );
    ask(&owner, "PUT", "kv/marks/go", json!(1)).await;
    until_drained(&owner).await;
}

#[tokio::test]
async fn a_job_that_waits_for_a_removed_bucket_repeats_no_call_that_its_object_has_forgotten() {
    let code = "export const A = { initial: 0, add: (me) => ++me.state, chatter: () => 'x'.repeat(8000) };
        export async function work(job, ctx) {
          const count = await ctx.call('A', 'a', 'add', null, { once: job.id });
          const { duplicate } = await ctx.putJob('out', 1, { group: 'g', once: job.id });
          for (let i = 0; i < 20; i++) await ctx.call('A', 'a', 'chatter', null, { once: String(Math.random()) });
          await ctx.put('marks', 'seen', [count, duplicate]);
        }";
    let (vendor, _node, owner) = start_app(
        &format!("{SETUP}\nobjects.A.bucket = 'a'\nqueues.out = {{}}"),
        code,
    )
    .await;
    lose_bucket(&vendor, &owner, "marks").await;
    put(&owner, "group=g&tries=1", "job").await;
    until(&owner, "/v1/queue/q/jobs?group=g", "no_such_bucket", true).await;

    // This makes the group forget the key too.
    ask(&owner, "POST", "queue/out/cancel", json!({ "group": "g" })).await;
    ask(&owner, "PUT", "buckets/marks", json!({})).await;
    until_drained(&owner).await;
    assert_eq!(get(&owner, "kv/marks/seen").await, json!([1, true]));
    assert_eq!(
        get(&owner, "queue/out/jobs?group=g").await["jobs"],
        json!([])
    );
}

#[tokio::test]
async fn a_frozen_node_costs_no_try() {
    let (_vendor, node, owner) =
        start_app(&format!("{SETUP}\nqueues.q.timeout = '4s'"), CODE).await;
    put(&owner, "tries=1", "job").await;
    until(&owner, "/v1/app/logs", "began", true).await;

    let pid = Pid::from_raw(node.pid()).unwrap();
    kill_process_group(pid, Signal::STOP).unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(5)).await;
    kill_process_group(pid, Signal::CONT).unwrap();

    ask(&owner, "PUT", "kv/marks/go", json!(1)).await;
    until_drained(&owner).await;
}

#[tokio::test]
async fn timeouts_in_one_queue_restart_no_job_of_another() {
    let setup = format!(
        "{SETUP}\nqueues.q.at_once = 5\nqueues.short = {{ to = 'app:hang', timeout = '1s' }}"
    );
    let (_vendor, _node, owner) = start_app(
        &setup,
        &format!("{CODE} export const hang = () => new Promise(() => {{}});"),
    )
    .await;
    for round in 1..=5 {
        put(&owner, "tries=1", "long").await;
        call(
            &owner,
            "POST",
            "/v1/queue/short?tries=1",
            &[],
            format!("round {round}"),
        )
        .await;
        until(
            &owner,
            "/v1/queue/short/dead",
            &format!("round {round}"),
            true,
        )
        .await;
    }

    ask(&owner, "PUT", "kv/marks/go", json!(1)).await;
    until_drained(&owner).await;
    assert_eq!(
        get(&owner, "app/logs")
            .await
            .to_string()
            .matches("began")
            .count(),
        5
    );
}
