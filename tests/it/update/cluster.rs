//! Updates of three machines, and their ways back.

use crate::support::cli::run;
use crate::support::eventually;
use crate::support::update::scenarios::{crash_loop, level_waits_for_finish};
use crate::support::update::site::{Fault, Site};
use crate::support::update::{ends, required_release};

const OWN: &str = env!("CARGO_PKG_VERSION");
/// This program as a release below the format level.
const AS_OLDER: [&str; 2] = ["env", "RINGFORT_TEST_RELEASE=0.2.9"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_update_fails_no_write_and_new_formats_wait_for_its_finish() {
    let site = Site::start(&AS_OLDER).await;
    let writers = site.write();
    site.update(OWN).await;
    assert_eq!(site.none_is_lost(writers).await, Vec::<String>::new());
    level_waits_for_finish(&site).await;
    let mut older = site.spawn(3, &["--join".to_owned(), site.invite().await]);
    assert_eq!(older.wait().code(), Some(77));
    assert!(older.log().contains(&format!("this cluster needs release {}", required_release())), "{}", older.log());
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
    assert!(ended.code == 0 && ended.err.contains("waiting for machine n2"), "{ended:?}");
    site.until_they_run(&[0, 2], OWN).await;
    site.nodes[1] = site.spawn(1, &[]);
    assert_eq!(ends(&site.nodes[1], &["finished"]).await["release"], OWN);
}
