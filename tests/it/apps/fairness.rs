//! One device can neither hold up the others nor write beyond its volume, and each faulty one is
//! reported.

use futures_util::future::join_all;
use ringfort::base::codec;
use ringfort::base::time::WallTime;
use serde_json::json;

use crate::support::apps::{SETUP, Vendor, apply, set, start_app};
use crate::support::mail::Site;
use crate::support::manual::shell;
use crate::support::timing::until;
use crate::support::{Node, call, client};

/// Ways to compute for 0.6 s.
const COMPUTING: &str = r#"
let computed = 0;
const compute = (ms) => { for (const end = Date.now() + ms; Date.now() < end; ); computed += ms; };
const many = (count, run) => Promise.all(Array.from({ length: count }, run));

export default { async fetch(request, ctx) {
  const read = () => ctx.get("readings", "k");
  await {
    small: read,
    afterRead: () => read().then(() => compute(600)),
    beforeReads: () => (compute(600), many(100, read)),
    inPieces: () => many(150, () => read().then(() => compute(4))),
  }[await request.text()]();
  return Response.json(Math.floor(computed / 600));
} };"#;

#[tokio::test]
async fn a_call_waits_behind_at_most_two_of_sixteen_long_ones() {
    for long in ["afterRead", "beforeReads", "inPieces"] {
        call_beside(long).await;
    }
}

async fn call_beside(long: &'static str) {
    let vendor = Vendor::new();
    // Up to three cores give one process.
    let node = Node::start_with(&vendor.path("data"), &["taskset", "-c", "0,1"], &[]).await;
    vendor.be_trusted_by(&node.owner()).await;
    apply(&node.owner(), vendor.pack("1", COMPUTING)).await;
    let url = node.url().await;
    let [busy, other] = ["busy", "other"].map(|id| vendor.device(&url, id));

    let measure = async {
        let mut before = 0;
        while before < 4 {
            let done = call(&other, "POST", "/app/", &[], "small")
                .await
                .json()
                .as_u64()
                .unwrap();
            assert!(
                done - before <= 2,
                "{long}: it waited for the calls {before} to {done}"
            );
            before = done;
        }
    };
    tokio::select! {
        () = measure => {}
        _ = join_all((0..16).map(|_| call(&busy, "POST", "/app/", &[], long))) => panic!("all long calls ran first"),
    }
}

const WRITING: &str = r#"
export const Meter = {
  report(me) { me.state = { note: "x".repeat(60_000), count: (me.state.count ?? 0) + 1 }; },
  order(me) { me.enqueue("commands", 1, { group: "large" }); },
  fail(me) { me.alarm("leak", true); },
  repair(me) { me.alarm("leak", false); },
};
export default { async fetch(request, ctx) {
  const what = await request.text();
  return Response.json(await (what === "enqueue" ? ctx.enqueue("commands", 1, { group: "large" }) : ctx.call("Meter", ctx.device.id, what)));
} };"#;

fn setup() -> String {
    format!("{SETUP}objects.Meter.bucket = 'meters'\nqueues.commands = {{}}")
}

#[tokio::test]
async fn rewritten_rows_count_for_the_volume_and_are_closed_to_device_tokens() {
    let (vendor, node, owner) = start_app(&setup(), WRITING).await;
    let url = node.url().await;
    for _ in 0..4 {
        assert_eq!(
            call(
                &owner,
                "POST",
                "/v1/queue/commands?group=large",
                &[],
                "x".repeat(15_000)
            )
            .await
            .status,
            200
        );
    }

    for what in ["report", "order", "enqueue"] {
        let device = vendor.device(&url, what);
        let mut statuses = Vec::new();
        for _ in 0..30 {
            statuses.push(call(&device, "POST", "/app/", &[], what).await.status);
        }
        assert_eq!([statuses[10], statuses[29]], [200, 429], "{what}");
    }

    shell(&node, "ringfort index rm meters alarms", 0);
    let shared = node
        .client("devices", &["device:read", "device:write"])
        .await;
    for (method, path, status) in [
        ("PUT", "/v1/kv/meters/report", 403),
        ("DELETE", "/v1/kv/meters/report", 403),
        ("GET", "/v1/kv/meters/report", 403),
        ("GET", "/v1/kv/meters?values=true", 403),
        ("GET", "/v1/kv/commands/large", 403),
        ("GET", "/v1/kv/commands?values=true", 403),
        ("PUT", "/v1/kv/readings/k", 200),
    ] {
        assert_eq!(
            call(&shared, method, path, &[], "").await.status,
            status,
            "{method} {path}"
        );
    }
    let batch =
        json!({ "ops": [{ "op": "delete", "bucket": "meters", "key": "report" }] }).to_string();
    assert!(
        call(&shared, "POST", "/v1/batch", &[], batch)
            .await
            .text()
            .contains("holds the app's objects")
    );

    let rights =
        json!({ "name": "display", "scopes": ["device:read"], "only": ["meters"] }).to_string();
    let token = call(&owner, "POST", "/v1/tokens", &[], rights).await.json();
    let display = crate::support::client(&url, token["token"].as_str());
    assert_eq!(
        call(&display, "GET", "/v1/kv/meters/report", &[], "")
            .await
            .status,
        200
    );

    // The rows keep their results after the app is gone.
    call(
        &owner,
        "PUT",
        "/v1/buckets/meters/indexes/alarms",
        &[],
        r#"{"field":"/alarms"}"#,
    )
    .await;
    assert_eq!(call(&owner, "DELETE", "/v1/app", &[], "").await.status, 204);
    assert_eq!(
        call(&shared, "GET", "/v1/kv/meters/report", &[], "")
            .await
            .status,
        403
    );
}

#[tokio::test]
async fn the_writes_of_a_job_count_for_its_device_and_the_job_still_runs() {
    let code = r#"export const Meter = {
        fill(me) { me.state = { note: "x".repeat(60_000), at: me.now }; },
        order(me) { me.enqueue("work", me.id); },
      };
      export async function work(job, ctx) {
        for (let n = 0; n < 40; n++) {
          await (job.value === "direct" ? ctx.call("Meter", "large", "fill") : ctx.put("readings", "k", "x".repeat(60_000)));
        }
        await ctx.put("readings", job.value, "done");
      }
      export default { async fetch(request, ctx) {
        const what = await request.text();
        if (what === "direct") await ctx.enqueue("work", what);
        else if (what === "indirect") await ctx.call("Meter", what, "order");
        else await ctx.put("readings", "small", "");
        return new Response();
      } };"#;
    let (vendor, node, owner) =
        start_app(&format!("{}\nqueues.work.to = 'app:work'", setup()), code).await;
    let url = node.url().await;

    for what in ["direct", "indirect"] {
        let device = vendor.device(&url, what);
        assert_eq!(call(&device, "POST", "/app/", &[], what).await.status, 200);
        until("the job", async || {
            call(&owner, "GET", &format!("/v1/kv/readings/{what}"), &[], "")
                .await
                .status
                == 200
        })
        .await;
        until("the charge", async || {
            call(&device, "POST", "/app/", &[], "").await.status == 429
        })
        .await;
    }
    assert_eq!(
        call(&vendor.device(&url, "other"), "POST", "/app/", &[], "")
            .await
            .status,
        200
    );
}

#[tokio::test]
async fn jobs_that_a_device_has_stocked_up_wait_once_it_is_deep_in_debt() {
    let code = r#"export async function work(job, ctx) {
        if (job.value === "reads") {
          const ops = Array.from({ length: 100 }, () => ({ op: "get", bucket: "readings", key: "k".repeat(500) }));
          for (let n = 0; n < 30; n++) await ctx.request("POST", "/v1/batch", { ops });
        }
        await ctx.put("readings", job.value, job.value === "large" ? "x".repeat(200_000) : "done");
      }
      export default { async fetch(request, ctx) {
        const what = await request.text();
        for (let n = 0; n < (what === "large" ? 40 : 1); n++) await ctx.enqueue("work", what, { delay: "3s" });
        return new Response();
      } };"#;
    let (vendor, node, owner) =
        start_app(&format!("{SETUP}queues.work.to = 'app:work'"), code).await;
    let url = node.url().await;
    let exists = async |key| {
        call(&owner, "GET", &format!("/v1/kv/readings/{key}"), &[], "")
            .await
            .status
            == 200
    };

    // Reads cost no volume, although a batch is a POST.
    let reader = vendor.device(&url, "reader");
    assert_eq!(
        call(&reader, "POST", "/app/", &[], "reads").await.status,
        200
    );
    until("the job that reads", async || exists("reads").await).await;

    assert_eq!(
        call(
            &vendor.device(&url, "greedy"),
            "POST",
            "/app/",
            &[],
            "large"
        )
        .await
        .status,
        200
    );
    assert_eq!(
        call(&reader, "POST", "/app/", &[], "later").await.status,
        200
    );
    until("the later job of another device", async || {
        exists("later").await
    })
    .await;

    // The later job has run, so the first delay of all others is over.
    until("the held jobs", async || {
        let queue = call(&owner, "GET", "/v1/queue/work", &[], "").await.json();
        queue["ready"] == 0 && queue["running"] == 0 && queue["delayed"].as_u64() >= Some(10)
    })
    .await;
    assert_eq!(
        call(&reader, "POST", "/app/", &[], "last").await.status,
        200
    );
}

#[tokio::test]
async fn remembered_once_keys_do_not_count_for_the_volume() {
    let code = r#"export const Meter = { count(me) { me.state = { at: me.now }; } };
      export default { async fetch(request, ctx) {
        for (let n = 0; n < 5; n++) await ctx.call("Meter", "a", "count", null, { once: crypto.randomUUID().repeat(14) });
        return new Response();
      } };"#;
    let (vendor, node, _) = start_app(&setup(), code).await;

    let device = vendor.device(&node.url().await, "a");
    for round in 0..25 {
        assert_eq!(
            call(&device, "POST", "/app/", &[], "").await.status,
            200,
            "{round}"
        );
    }
}

#[tokio::test]
async fn only_a_fleet_token_works_as_a_basic_password() {
    let (vendor, node, _) = start_app(
        SETUP,
        "export default { fetch: (it, ctx) => new Response(ctx.device.id + new URL(it.url).pathname) };",
    )
    .await;
    let anybody = client(&node.url().await, None);
    let sign_in = async |token: String| {
        let login = format!("Basic {}", codec::base64(format!("any:{token}").as_bytes()));
        call(&anybody, "GET", "/app", &[("authorization", &login)], "").await
    };

    assert_eq!(
        sign_in(vendor.factory.issue_token("meters", "m-1", None).unwrap())
            .await
            .text(),
        "m-1/app"
    );
    assert_eq!(
        sign_in(node.token("all", &["admin"]).await).await.status,
        401
    );
}

#[tokio::test]
async fn each_faulty_object_brings_a_mail_and_only_its_recipients_get_the_id() {
    let site = Site::start(&["relay", "tls", "10000000"]).await;
    let node = site.mailing_node("smtps", "admin@site.example", &[]).await;
    let vendor = Vendor::new();
    vendor.be_trusted_by(&node.owner()).await;
    vendor.write("app.js", WRITING);
    apply(&node.owner(), vendor.pack_setup("1", &setup())).await;
    set(
        &node.owner(),
        "mail_alarms",
        "leak=plumber@site.example, frost=heating@site.example",
    )
    .await;

    let mails = |to: &str, text: &str| {
        site.mails("")
            .iter()
            .filter(|mail| {
                mail["to"] == format!("{to}@site.example") && mail.to_string().contains(text)
            })
            .count()
    };
    for (count, id) in [(1, "cellar-1"), (2, "cellar-2")] {
        shell(&node, &format!("ringfort app call Meter {id} fail"), 0);
        until(id, async || {
            mails("plumber", id) == 1 && mails("admin", "A pipe leaks") >= count
        })
        .await;
    }
    assert_eq!(
        [
            mails("plumber", "cellar-1"),
            mails("admin", "cellar"),
            mails("heating", "")
        ],
        [1, 0, 0]
    );

    set(&node.owner(), "mail_alarms", "laek=plumber@site.example").await;
    let tested = call(&node.owner(), "POST", "/v1/settings/mail/test", &[], "").await;
    assert!(
        tested.text().contains("`laek`, which is no alarm"),
        "{tested:?}"
    );
}

#[tokio::test]
async fn an_id_that_waits_for_its_digest_survives_a_crash() {
    let site = Site::start(&["relay", "tls", "10000000"]).await;
    let start = async || {
        site.mailing_node(
            "smtps",
            "admin@site.example",
            &[("RINGFORT_MAIL_ALARMS", "*=desk@site.example")],
        )
        .await
    };
    let mut node = start().await;
    let vendor = Vendor::new();
    vendor.be_trusted_by(&node.owner()).await;
    vendor.write("app.js", WRITING);
    apply(&node.owner(), vendor.pack_setup("1", &setup())).await;
    let path = node.data.join("bundles/mail/ledger.json");
    let ledger = || std::fs::read_to_string(&path).unwrap_or_default();
    let postpone_digests = |until_ms: u64| {
        let mut stored: serde_json::Value = ledger().parse().unwrap();
        stored["digests"]
            .as_object_mut()
            .unwrap()
            .values_mut()
            .for_each(|time| *time = until_ms.into());
        std::fs::write(&path, stored.to_string()).unwrap();
    };

    shell(&node, "ringfort app call Meter cellar-1 fail", 0);
    until("the first digest", async || ledger().contains("app ")).await;
    shell(&node, "ringfort app call Meter cellar-2 fail", 0);
    node.kill();
    postpone_digests(WallTime::now().as_millis() + 29 * 60_000);

    node = start().await;
    until("the stored id", async || ledger().contains("cellar-2")).await;
    shell(&node, "ringfort app call Meter cellar-2 repair", 0);
    node.kill();
    postpone_digests(0);

    let _node = start().await;
    until("the mail", async || {
        site.mails("")
            .iter()
            .any(|mail| mail.to_string().contains("cellar-2"))
    })
    .await;
}

#[tokio::test]
async fn unread_responses_of_a_get_that_writes_stay_within_the_share() {
    let code = r#"export default { async fetch(request, ctx) {
      await ctx.put("readings", "last", "");
      return new Response(new Uint8Array(2e6));
    } };"#;
    let (vendor, node, _owner) = start_app(SETUP, code).await;
    let device = vendor.device(&node.url().await, "slow");

    let mut unread = Vec::new();
    for _ in 0..40 {
        let response = device.send(
            hyper::Method::GET,
            "/app/",
            &[],
            ringfort::net::client::full_body(""),
        );
        unread.push(response.await.unwrap());
    }

    assert_eq!(unread[0].head.status, 200);
    assert_eq!(unread[39].head.status, 429);
}
