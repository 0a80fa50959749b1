//! A live page is updated as a whole without disturbing its user, or says that it is out of date.

use serde_json::json;

use crate::support::browser::house::House;
use crate::support::call;
use crate::support::queues::{put, report, take};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_update_keeps_focus_selection_and_input_and_its_absence_is_shown() {
    let mut house = House::empty().await;
    let owner = house.node.owner();
    house.bucket("q", "queue").await;
    house.sign_in().await;

    let browser = &house.browser;
    house.go("/data/q?show=waiting").await;
    browser.open_form("put").await;
    browser.fill("#value", "half a thought").await;
    browser
        .run(
            "document.querySelector('#value').setSelectionRange(5, 6)",
            &[],
        )
        .await;
    put(&owner, "tries=50&backoff=1h", "1").await;
    assert_eq!(
        report(
            &owner,
            "fail",
            &take(&owner, "").await,
            json!({ "error": "jammed" })
        )
        .await,
        204
    );
    browser.shows("jammed").await;
    let input = "const it = document.activeElement; return [it.id, it.value, it.selectionStart, it.selectionEnd]";
    assert_eq!(
        browser.run(input, &[]).await,
        json!(["value", "half a thought", 5, 6])
    );

    browser
        .run("document.querySelector('[name=retry_now]').focus()", &[])
        .await;
    put(&owner, "group=door", "2").await;
    browser.shows("door").await;
    assert_eq!(
        browser.run("return document.activeElement.name", &[]).await,
        "retry_now"
    );
    browser.click("[name=retry_now]").await;
    browser
        .until(
            "two ready jobs",
            "return document.getElementById('ready').textContent === '2'",
        )
        .await;

    browser
        .until(
            "a live page",
            "return document.documentElement.dataset.live === 'live'",
        )
        .await;
    house.stop();
    house
        .browser
        .until(
            "the warning",
            "return document.querySelector(`#outdated`)?.checkVisibility()",
        )
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_laptop_has_room_for_the_header_with_an_alarm_and_for_lines_of_the_log() {
    let house = House::empty().await;
    let browser = &house.browser;
    let owner = house.node.owner();
    house.bucket("q", "queue").await;
    put(&owner, "tries=1", "1").await;
    assert_eq!(
        report(
            &owner,
            "fail",
            &take(&owner, "").await,
            json!({ "error": "jammed" })
        )
        .await,
        204
    );
    house.sign_in().await;

    browser.size(1280, 800).await;
    house.go("/logs?since=1h").await;
    browser.shows("1 alarm").await;
    let top = async |css: &str| {
        let script = "return document.querySelector(arguments[0]).getBoundingClientRect().top";
        browser.run(script, &[css.into()]).await.as_f64().unwrap()
    };
    assert!(top("#frame .alarm").await < 30.0, "the header has wrapped");
    assert!(
        top("td[data-label=When]").await < 720.0,
        "no line is on the first screen"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_form_does_not_remove_a_task_that_was_created_again() {
    let house = House::empty().await;
    house.sign_in().await;
    let (browser, owner) = (&house.browser, house.node.owner());
    let send = async |method, body| call(&owner, method, "/v1/tasks/t", &[], body).await.status;
    assert_eq!(send("PUT", r#"{"every":"9h"}"#).await, 201);
    house.go("/tasks/t").await;
    browser.open_form("removal").await;

    assert_eq!(send("DELETE", "").await, 204);
    assert_eq!(send("PUT", r#"{"cron":"7 3 29 2 *"}"#).await, 201);
    browser.shows("7 3 29 2 *").await;
    browser.click("#remove").await;

    browser
        .until("the refusal", "return !!document.querySelector('#refusal')")
        .await;
    assert_eq!(send("GET", "").await, 200);
}
