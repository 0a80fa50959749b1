//! Update scenarios that run both from this build and from an earlier release.

use futures_util::future::join_all;
use ringfort::proto::control::format::Level;
use serde_json::json;

use crate::support::update::site::{Fault, Site};
use crate::support::{call, eventually, fleets};

/// Each feature that needs the format level is tried here: 409 before `finish`, and it works afterwards.
pub async fn level_waits_for_finish(site: &Site) {
    let refused = site.order("raise").await;
    assert_eq!(refused.problem(), (409, "update_not_finished".to_owned()));
    assert!(refused.text().contains("`ringfort update finish`"), "{refused:?}");
    let source =
        json!({ "from": site.nodes[0].url().await + "/healthz", "bucket": "feed", "every": "400d" }).to_string();
    let fleet = fleets::definition(&fleets::factory()).to_string();
    let features = [
        ("PUT", "/v1/fleets/meters", fleet.as_str()),
        ("POST", "/v1/site/invite", r#"{"buckets":["watched"]}"#),
        ("PUT", "/v1/buckets/devices", r#"{"kind":"register"}"#),
        ("PUT", "/v1/buckets/firmware", r#"{"kind":"file"}"#),
        ("PUT", "/v1/buckets/commands", r#"{"kind":"queue"}"#),
        ("PUT", "/v1/documents/tariff", "{}"),
        ("PUT", "/v1/buckets/accounts", r#"{"kind":"strong"}"#),
        ("PUT", "/v1/buckets/visitors", r#"{"kind":"map"}"#),
        ("PUT", "/v1/buckets/wallets", r#"{"kind":"map","fields":{"balance":"strong"}}"#),
        ("PUT", "/v1/buckets/watched/indexes/name", r#"{"field":"/name"}"#),
        ("PUT", "/v1/sources/feed", source.as_str()),
        ("PUT", "/v1/sinks/erp", r#"{"buckets":["watched"],"to":"pull"}"#),
        ("PUT", "/v1/tasks/inside", r#"{"every":"400d","call":"app:nightly"}"#),
        ("POST", "/v1/tokens", r#"{"name":"dispatch","scopes":["routes"]}"#),
        ("PUT", "/v1/users/clerk", r#"{"scopes":["app"]}"#),
        ("PUT", "/v1/users/analyst", r#"{"scopes":["data"],"groups":["depot"]}"#),
    ];
    let owner = site.nodes[0].owner();
    assert_eq!(call(&owner, "PUT", "/v1/buckets/watched", &[], "{}").await.status, 201);
    for (method, path, body) in features.into_iter().chain([("PUT", "/v1/app", ""), ("POST", "/v1/ca/prepare", "")]) {
        assert_eq!(
            call(&owner, method, path, &[], body.to_owned()).await.problem(),
            (409, "update_not_finished".to_owned()),
            "{path}"
        );
    }
    for path in ["/v1/changes/watched", "/v1/kv/watched/key?wait=1s"] {
        assert_eq!(
            call(&owner, "GET", path, &[], "").await.problem(),
            (409, "update_not_finished".to_owned()),
            "{path}"
        );
    }
    call(&owner, "PUT", "/v1/buckets/online", &[], "{}").await;
    let of_devices = [("PUT", "/v1/presence/online/a", 200), ("GET", "/v1/cache/online/a", 404)];
    let set = async || call(&owner, "PUT", "/v1/settings/backup_keep", &[], r#"{"value":3}"#).await;
    assert_eq!(set().await.problem(), (409, "update_not_finished".to_owned()));
    for (method, path, _) in of_devices {
        assert_eq!(
            call(&owner, method, path, &[], "").await.problem(),
            (409, "update_not_finished".to_owned()),
            "{path}"
        );
    }
    assert_eq!(site.order("finish").await.json()["level"], 0);
    // A machine that has just restarted may not count as up yet.
    eventually("the level", async || (site.order("raise").await.json()["level"] == Level::NEWEST.0).then_some(()))
        .await;
    assert_eq!(set().await.status, 200);
    let unpinned = async || call(&owner, "GET", "/v1/ca/status", &[], "").await.json()["unpinned"].take();
    eventually("the pins", async || (unpinned().await == json!([])).then_some(())).await;
    for (method, path, status) in of_devices {
        assert_eq!(call(&owner, method, path, &[], "").await.status, status, "{path}");
    }
    for (method, path, body) in features {
        assert_eq!(call(&owner, method, path, &[], body.to_owned()).await.status, 201, "{path}");
    }
}

/// Breaks the new release on these machines. All go back by themselves, and an alarm names the cause.
pub async fn crash_loop(site: &Site, (new, previous): (&str, &str), machines: &[usize], fault: Fault) {
    let writers = site.write();
    writers.have_written(100).await;
    let began = std::time::Instant::now();
    join_all(machines.iter().map(|at| site.break_on(*at, new, fault))).await;
    site.until_they_run(&[0, 1, 2], previous).await;
    eprintln!("{fault:?} on {machines:?}: all serve {previous} after {:?}", began.elapsed());
    let cause = match fault {
        Fault::Worker => "SIGABRT",
        Fault::WholeProgram => "out of luck",
    };
    eventually("the alarm names the cause", async || {
        let alarms = site.ask(0, "/v1/alarms").await?;
        let mut texts = alarms["alarms"].as_array()?.iter().map(|told| told["alarm"]["cause"].to_string());
        texts.any(|text| text.contains("crashed at every start") && text.contains(cause)).then_some(())
    })
    .await;
    site.none_is_lost(writers).await;
}
