//! Update scenarios that run both from this build and from an earlier release.

use futures_util::future::join_all;
use ringfort::proto::level::FormatLevel;

use crate::support::update::site::{Fault, Site};
use crate::support::{call, eventually};

/// Each feature that needs the newest format level is tried here: 409 before `finish`, and it works
/// afterwards.
pub async fn level_waits_for_finish(site: &Site) {
    let unfinished = (409, "update_not_finished".to_owned());
    let refused = site.order("raise").await;
    assert_eq!(refused.problem(), unfinished);
    assert!(
        refused.text().contains("`ringfort update finish`"),
        "{refused:?}"
    );

    let owner = site.nodes[0].owner();
    let backup = call(&owner, "GET", "/v1/backup", &[], "").await.body;
    let features = [
        (
            "PUT",
            "/v1/settings/backup_s3_encryption",
            r#"{"value":"AES256"}"#.into(),
        ),
        (
            "POST",
            "/v1/restore?bucket=orders&as=copy&replace=true",
            backup,
        ),
    ];
    assert_eq!(
        call(&owner, "PUT", "/v1/buckets/copy", &[], "{}")
            .await
            .status,
        201
    );
    assert_eq!(
        call(&owner, "PUT", "/v1/kv/copy/k", &[], "replaced")
            .await
            .status,
        200
    );
    for (method, path, body) in features.clone() {
        assert_eq!(
            call(&owner, method, path, &[], body).await.problem(),
            unfinished,
            "{path}"
        );
    }
    let invite = async || call(&owner, "POST", "/v1/standby/invite", &[], "{}").await;
    assert_eq!(invite().await.problem(), unfinished);

    assert_eq!(
        site.order("finish").await.json()["level"],
        FormatLevel::OLDEST.0
    );
    assert!(
        call(&owner, "GET", "/settings/updates", &[], "")
            .await
            .text()
            .contains(r#"value="raise""#)
    );
    // A machine that has just restarted may not count as up yet.
    let form = [("content-type", "application/x-www-form-urlencoded")];
    let press = async || {
        call(
            &owner,
            "POST",
            "/settings/updates/order",
            &form,
            "order=raise",
        )
        .await
    };
    eventually("the button", async || {
        press()
            .await
            .header("location")?
            .ends_with("done=raised")
            .then_some(())
    })
    .await;

    for (method, path, body) in features {
        assert_eq!(
            call(&owner, method, path, &[], body).await.status,
            200,
            "{path}"
        );
    }
    assert_eq!(invite().await.status, 201);
    assert_eq!(
        site.order("raise").await.json()["level"],
        FormatLevel::NEWEST.0
    );
}

/// Breaks the new release on these machines. All go back by themselves, and an alarm names the
/// cause.
pub async fn crash_loop(
    site: &Site,
    (new, previous): (&str, &str),
    machines: &[usize],
    fault: Fault,
) {
    let writers = site.write();
    writers.have_written(100).await;
    let began = std::time::Instant::now();
    join_all(machines.iter().map(|at| site.break_on(*at, new, fault))).await;
    site.until_they_run(&[0, 1, 2], previous).await;
    eprintln!(
        "{fault:?} on {machines:?}: all serve {previous} after {:?}",
        began.elapsed()
    );
    let cause = match fault {
        Fault::Worker => "SIGABRT",
        Fault::WholeProgram => "out of luck",
    };
    eventually("the alarm names the cause", async || {
        let alarms = site.ask(0, "/v1/alarms").await?;
        let mut texts = alarms["alarms"]
            .as_array()?
            .iter()
            .map(|told| told["alarm"]["cause"].to_string());
        texts
            .any(|text| text.contains("crashed at every start") && text.contains(cause))
            .then_some(())
    })
    .await;
    site.none_is_lost(writers).await;
}
