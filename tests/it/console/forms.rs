//! Times, rules, lists of buckets and the report, as a browser without script meets them.

use serde_json::json;

use crate::support::api::get;
use crate::support::console::Browser;
use crate::support::console::marked_field;
use crate::support::{self, Node, call};
use ringfort::base::time::WallTime;

#[track_caller]
fn assert_says(html: &str, texts: &[&str]) {
    for text in texts {
        assert!(html.contains(text), "no {text} in {html}");
    }
}

#[tokio::test]
async fn a_time_without_a_zone_is_in_utc_as_its_field_says() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let ann = Browser::signed_in(&node, "ann", &["admin"]).await;
    for path in [
        "/documents",
        "/routes",
        "/logs",
        "/timeline",
        "/crashes",
        "/settings/tokens",
    ] {
        assert_says(
            &ann.page(path).await,
            &["data-time=", "In <span data-zone>UTC"],
        );
    }
    let stage = async |name, from| {
        ann.post(
            "/documents",
            &[("name", name), ("text", "x"), ("from", from)],
        )
        .await
    };
    for (name, from) in [
        ("plain", "2099-01-02 08:00"),
        ("zoned", "2099-01-02T09:00+01:00"),
    ] {
        let staged = stage(name, from).await;
        assert_says(
            &ann.page(staged.header("location").unwrap()).await,
            &["2099-01-02 08:00:00 UTC"],
        );
    }
    assert_says(
        stage("wrong", "<b>").await.text(),
        &["<code>&#60;b&#62;</code> is no time"],
    );

    let soon = ringfort::base::time::rfc3339(WallTime::now().as_millis() + 3 * 86_400_000);
    let noon = format!("{} 12:00", &soon[..10]);
    for (until, status) in [("2020-01-01 08:00", 422), ("2999-01-01", 422), (&noon, 200)] {
        let fields = [
            ("name", "visitor"),
            ("scope", "data"),
            ("lifetime", "365d"),
            ("until", until),
        ];
        assert_eq!(
            ann.post("/settings/tokens", &fields).await.status,
            status,
            "{until}"
        );
    }
    assert_says(&ann.page("/settings/tokens").await, &[&noon]);
    assert_says(
        &ann.page("/timeline?until=2020-01-01+08:00").await,
        &["No change matches"],
    );
    assert_says(
        &ann.page("/timeline?since=2020-01-01+08:00").await,
        &["who m1", "since%3D2020%2D01%2D01%2B08"],
    );
    assert_eq!(ann.get("/timeline?until=soon").await.status, 400);
}

#[tokio::test]
async fn rules_are_added_changed_and_removed_one_at_a_time() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let ann = Browser::signed_in(&node, "ann", &["admin"]).await;
    for (action, was, path, to, status) in [
        ("save", "", "/a/*", "bucket:a", 303),
        ("save", "", "/<b>", "bucket:b", 303),
        ("save", "", "/c", "bucket:c", 303),
        ("save", "", "/c", "bucket:twice", 422),
        ("save", "/a/*", "/a/*", "https://a.example", 303),
        ("remove", "/c", "", "", 303),
        ("save", "/c", "/c", "bucket:c", 409),
    ] {
        let reply = ann
            .post(
                "/routes",
                &[("rule", action), ("was", was), ("path", path), ("to", to)],
            )
            .await;
        assert_eq!(reply.status, status, "{action} {path}: {}", reply.text());
    }
    let rules = json!([{ "path": "/a/*", "to": "https://a.example" }, { "path": "/<b>", "to": "bucket:b" }]);
    assert_eq!(get(&node.owner(), "routes").await["rules"], rules);
    let rows = [
        "A redirect to <code>https://a.example",
        "<code>/&#60;b&#62;",
        "href=\"/data/b\"",
    ];
    assert_says(&ann.page("/routes").await, &rows);
    assert!(!ann.page("/routes?find=bucket").await.contains("A redirect"));
    assert!(!ann.page("/routes?v=1").await.contains("name=\"rule\""));
    let proxied = call(
        &node.owner(),
        "GET",
        "/routes?rule=/a/*",
        &[("x-forwarded-prefix", "/store")],
        "",
    )
    .await;
    assert_says(proxied.text(), &["name=\"path\" value=\"/a/*\""]);
    assert_eq!(ann.post("/routes", &[("remove", "yes")]).await.status, 303);
    assert_eq!(
        ann.post(
            "/routes",
            &[("rule", "save"), ("path", "/a"), ("to", "bucket:a")]
        )
        .await
        .status,
        303
    );
}

#[tokio::test]
async fn pages_lead_to_buckets_settings_and_the_report() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let owner = node.owner();
    let ann = Browser::signed_in(&node, "ann", &["admin"]).await;
    for (name, kind) in [("a", "lww"), ("b", "map"), ("c", "lww"), ("work", "queue")] {
        call(
            &owner,
            "PUT",
            &format!("/v1/buckets/{name}"),
            &[],
            json!({ "kind": kind }).to_string(),
        )
        .await;
    }
    ann.post(
        "/sinks",
        &[
            ("name", "erp"),
            ("buckets", "a"),
            ("buckets", "b, c"),
            ("to", "pull"),
        ],
    )
    .await;
    let sink = ann.page("/sinks/erp").await;
    assert_says(
        &sink,
        &[
            "value=\"a\" checked",
            "value=\"c\" checked",
            "href=\"/data/b\"",
            "class=\"crumbs\"",
        ],
    );
    assert!(!sink.contains("value=\"work\""));
    assert_says(
        &ann.page("/data/new?writers=queue&name=q").await,
        &["value=\"queue\" checked"],
    );
    assert_says(&ann.page("/tasks").await, &["href=\"/queues\""]);
    assert!(!ann.page("/tasks").await.contains("ringfort task create"));
    assert_says(&ann.page("/queues").await, &["href=\"/data/work\""]);
    assert_says(&ann.page("/members").await, &["who m1", &node.url().await]);
    support::eventually("the change", async || {
        ann.page("/logs").await.contains("<bdi>ann: ").then_some(())
    })
    .await;
    ann.post(
        "/settings/shared/cors",
        &[("cors_origins", "https://shop.example")],
    )
    .await;
    assert_says(
        &ann.page("/settings").await,
        &["Not set up", "https://shop.example"],
    );

    ann.post("/support", &[]).await;
    let support = ann.page("/support").await;
    let path = support
        .split('"')
        .find(|part| part.ends_with("?file=report.html"))
        .unwrap();
    let report = ann.get(path).await;
    assert_eq!(
        report.header("content-type"),
        Some("text/html; charset=utf-8")
    );
    assert_says(
        report.header("content-security-policy").unwrap(),
        &["sandbox allow-scripts;", "default-src 'none'"],
    );
    let other = ann.get(&path.replace("report.html", "manifest.json")).await;
    assert_eq!(
        other.header("content-type"),
        Some("text/plain; charset=utf-8")
    );
}

#[tokio::test]
async fn a_bucket_of_objects_leads_to_their_methods() {
    let (_vendor, node, owner) = support::objects::start("").await;
    support::objects::run(&owner, "a", "add", ()).await;
    let ann = Browser::signed_in(&node, "ann", &["admin"]).await;

    let keys = ann.page("/data/counters").await;
    assert_says(
        &keys,
        &["holds the app’s objects", "href=\"/application/objects\""],
    );
    assert!(!keys.contains("href=\"/data/counters/new\""));
    assert!(!keys.contains("delete-keys"));

    let key = ann.page("/data/counters/key?k=a").await;
    assert_says(&key, &["holds the app’s objects", "id=\"repair\""]);
    assert!(!key.contains(">Edit<"));
    assert_says(&ann.page("/data/out").await, &["href=\"/data/out/new\""]);
}

#[tokio::test]
async fn a_refusal_marks_the_field_that_has_caused_it() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("data")).await;
    let ann = Browser::signed_in(&node, "ann", &["admin"]).await;
    call(&node.owner(), "PUT", "/v1/buckets/a", &[], "{}").await;
    ann.post(
        "/sinks",
        &[("name", "erp"), ("buckets", "a"), ("to", "pull")],
    )
    .await;
    ann.post("/documents", &[("name", "tariff"), ("text", "1")])
        .await;
    ann.post("/documents/tariff", &[("based_on", "1"), ("text", "2")])
        .await;

    let forms: [(_, &[_], _); 6] = [
        (
            "/documents",
            &[("name", "d"), ("text", "x"), ("from", "2020-01-01 08:00")],
            "from",
        ),
        (
            "/documents/tariff",
            &[("based_on", "1"), ("shown", "1"), ("text", "3")],
            "text",
        ),
        (
            "/sinks/erp/resend",
            &[("from", "gestern"), ("to", "")],
            "from",
        ),
        (
            "/routes",
            &[
                ("rule", "save"),
                ("was", ""),
                ("path", "nope"),
                ("to", "bucket:a"),
            ],
            "path",
        ),
        (
            "/routes",
            &[
                ("rule", "save"),
                ("was", ""),
                ("path", "/a"),
                ("to", "nope"),
            ],
            "to",
        ),
        (
            "/settings/users/ann/scopes",
            &[("scope", "data"), ("groups", "")],
            "scope",
        ),
    ];
    for (path, fields, field) in forms {
        let reply = ann.post(path, fields).await;
        assert_eq!(
            marked_field(reply.text()),
            Some(field),
            "{path}: {}",
            reply.text()
        );
    }

    let refused = ann
        .post(
            "/sinks",
            &[
                ("name", "crm"),
                ("buckets", "a"),
                ("to", "https://u:hunter2#@crm.example/in"),
            ],
        )
        .await;
    assert_says(refused.text(), &["Enter it again"]);
    assert!(!refused.text().contains("hunter2"), "{}", refused.text());
}

#[tokio::test]
async fn objects_and_groups_of_jobs_are_found_in_any_letter_case() {
    let (_vendor, node, owner) = support::objects::start("buckets.q.kind = 'queue'").await;
    support::objects::run(&owner, "Depot-Süd", "add", ()).await;
    support::queues::put(&owner, "group=Door-8", "1").await;
    let ann = Browser::signed_in(&node, "ann", &["admin"]).await;

    assert_says(
        &ann.page("/application/objects?prefix=sud").await,
        &["Depot-Süd"],
    );
    assert_says(
        &ann.page("/data/q?group=door-8&find=1").await,
        &[">Door-8<"],
    );
    assert!(
        !ann.page("/data/q?group=door-9&find=1")
            .await
            .contains("Door-8")
    );

    // An idle group's own page stays live, and a search by the start of ids offers the wider one.
    assert_says(&ann.page("/data/q?group=door-8").await, &["data-stream"]);
    assert_says(
        &ann.page("/application/objects?prefix=Dep").await,
        &["Search in all of each id"],
    );
}
