//! Updates of three machines, and their ways back.

use std::fs;

use hyper::Method;

use crate::support::apps::{Vendor, apply, set};
use crate::support::cli::run;
use crate::support::update::scenarios::{crash_loop, level_waits_for_finish};
use crate::support::update::site::{Fault, Site};
use crate::support::update::{ends, release, required_release};
use crate::support::{Ask, call, eventually};

const OWN: &str = env!("CARGO_PKG_VERSION");
/// This program as a release below the format level.
const AS_OLDER: [&str; 2] = ["env", "RINGFORT_TEST_RELEASE=0.5.9"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_update_fails_no_write_and_new_formats_wait_for_its_finish() {
    let site = Site::start(&AS_OLDER).await;
    let writers = site.write();
    site.update(OWN).await;
    assert_eq!(site.none_is_lost(writers).await, Vec::<String>::new());
    level_waits_for_finish(&site).await;
    let mut older = site.spawn(3, &["--join".to_owned(), site.invite().await]);
    assert_eq!(older.wait().code(), Some(77));
    assert!(
        older.log().contains(&format!(
            "this cluster needs release {}",
            required_release()
        )),
        "{}",
        older.log()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_go_back_when_the_worker_keeps_crashing_on_one_machine() {
    let site = Site::start(&[]).await;
    site.update("9.0.0").await;
    crash_loop(&site, ("9.0.0", OWN), &[1], Fault::Worker).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_go_back_when_the_whole_program_keeps_crashing_everywhere() {
    let site = Site::start(&[]).await;
    site.update("9.0.0").await;
    crash_loop(&site, ("9.0.0", OWN), &[0, 1, 2], Fault::WholeProgram).await;
    let crashes = site.ask(0, "/v1/crashes?text=out+of+luck").await.unwrap();
    assert!(crashes.to_string().contains("SIGSEGV"), "{crashes}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_does_not_wait_for_a_machine_that_is_down() {
    let mut site = Site::start(&[]).await;
    site.update("9.0.0").await;
    site.nodes[1].kill();
    eventually("it is missed, and there is a leader", async || {
        let is_missed = site.ask(0, "/v1/update").await?["update"]["waits_for"].is_string();
        (is_missed && site.order("cancel").await.status == 409).then_some(())
    })
    .await;
    let ended = run(&site.nodes[0], &["update", "rollback"]);
    assert!(ended.code == 0, "{ended:?}");
    assert!(ended.err.contains("waiting for machine n2"), "{ended:?}");
    site.until_they_run(&[0, 2], OWN).await;
    site.nodes[1] = site.spawn(1, &[]);
    assert_eq!(ends(&site.nodes[1], &["finished"]).await["release"], OWN);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_release_that_cannot_reach_the_control_group_fails_its_probation() {
    let site = Site::start(&[]).await;
    // `/readyz` would notice the cut lane by itself, but reports only the drain of a drained node.
    let drain = call(
        &site.nodes[0].owner(),
        "POST",
        "/v1/members/1/drain",
        &[],
        r#"{"for":"1h"}"#,
    )
    .await;
    assert!(drain.status < 300, "{drain:?}");

    let cuts = site.dir.path().join("cuts");
    fs::write(&cuts, "control").unwrap();
    let cut_control_lane = format!("export RINGFORT_TEST_CUT_FILE={}", cuts.display());
    let file = release(site.dir.path(), "9.0.0", &cut_control_lane);

    let upload = call(&site.nodes[0].owner(), "POST", "/v1/update", &[], file).await;
    assert_eq!(upload.status, 202, "{upload:?}");

    let view = ends(&site.nodes[1], &["stopped"]).await;
    assert!(view.to_string().contains("control group"), "{view}");
    assert_eq!(ends(&site.nodes[0], &["stopped"]).await["release"], OWN);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deployment_warns_during_an_upgrade_by_hand() {
    let mut site = Site::start(&AS_OLDER).await;
    set(&site.nodes[0].owner(), "app_unsigned", "true").await;
    site.nodes[0].kill();
    site.in_front.clear();
    site.nodes[0] = site.spawn(0, &[]);
    site.nodes[0].get_ready().await;
    eventually("a leader", async || {
        (site.order("cancel").await.status == 409).then_some(())
    })
    .await;

    let vendor = Vendor::new();
    vendor.pack("1", "export default { fetch: () => new Response() }");
    let plan = apply(&site.nodes[0].owner(), vendor.pack_with(&["--unsigned"])).await;
    assert!(
        plan["notes"]
            .to_string()
            .contains("machine n2 still runs release 0.5.9"),
        "{plan}"
    );
}

/// Has a machine check a build of release 9.0.0 whose program has this comment.
async fn check_build(site: &Site, at: usize, comment: &str) -> Vec<u8> {
    let file = release(site.dir.path(), "9.0.0", &format!("# {comment}"));
    assert!(
        call(
            &site.nodes[at].owner(),
            "POST",
            "/v1/update?wait=true",
            &[],
            file.clone()
        )
        .await
        .status
            < 300
    );
    file
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_machine_does_not_run_another_build_of_the_release_that_it_has_checked() {
    let site = Site::start(&[]).await;
    check_build(&site, 0, "withdrawn").await;
    check_build(&site, 1, "fixed").await;

    assert_eq!(site.order("resume").await.status, 200);
    site.until_they_run(&[0], "9.0.0").await;
    let program = fs::read_to_string(site.nodes[0].data.join("slots/9.0.0/ringfort")).unwrap();
    assert!(program.contains("# fixed"), "{program}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_update_stops_if_no_machine_has_its_file_and_goes_on_after_an_upload() {
    let site = Site::start(&[]).await;
    let file = check_build(&site, 2, "lost").await;
    fs::remove_dir_all(site.nodes[2].data.join("slots/9.0.0")).unwrap();

    assert_eq!(site.order("resume").await.status, 200);
    let view = ends(&site.nodes[0], &["stopped"]).await;
    assert!(
        view.to_string().contains("no machine has its file"),
        "{view}"
    );

    assert_eq!(
        call(&site.nodes[0].owner(), "POST", "/v1/update", &[], file)
            .await
            .status,
        202
    );
    // Another machine may have failed before the upload, and report that after the first order.
    eventually("the update goes on", async || {
        let _refused_or_restarting = site.nodes[0]
            .owner()
            .ask(Method::POST, "/v1/update/resume")
            .await;
        (site.ask(0, "/v1/update").await?["release"] == "9.0.0").then_some(())
    })
    .await;
}
