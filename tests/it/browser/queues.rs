//! A person creates a queue, puts a job, and retries and cancels it after its death.

use serde_json::json;

use crate::support::browser::house::House;
use crate::support::browser::house::until_done;
use crate::support::browser::inspect::Inspector;
use crate::support::queues::{report, take};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_is_put_dies_with_its_error_and_is_retried() {
    let house = House::empty().await;
    let mut inspector = Inspector::new();
    let browser = &house.browser;
    let owner = house.node.owner();
    house.sign_in().await;
    house.go("/data/new").await;
    browser.fill("#name", "q").await;
    browser.click("input[value=queue]").await;
    browser.click("main button.primary").await;
    browser.shows("No job waits").await;
    browser.open_form("put").await;
    browser.fill("#value", "<b>open</b>").await;
    browser.fill("#group", "tür 7").await;
    browser.fill("#ttl", "60").await;
    browser.click("#send").await;
    browser.shows("has no unit").await;
    browser.fill("#ttl", "1h").await;
    browser.click("#send").await;
    until_done(browser, "put").await;
    assert!(
        browser
            .complaints()
            .await
            .iter()
            .all(|it| it.contains("422"))
    );
    browser.shows("Became ready").await;
    let failure = json!({ "error": format!("<i>jammed</i> {}", "x".repeat(200)), "retry": false });
    assert_eq!(
        report(&owner, "fail", &take(&owner, "").await, failure).await,
        204
    );
    house.go("/data/q").await;
    browser.shows("<i>jammed</i>").await;
    inspector.state(browser, "queue").await;

    browser.size(1440, 900).await;
    browser.click("tbody button:text(Retry)").await;
    browser
        .until(
            "a ready job",
            "return document.getElementById('ready').textContent === '1'",
        )
        .await;
    house.go("/data/q?group=t%C3%BCr+7").await;
    browser.shows("<b>open</b>").await;
    browser.click("tbody summary").await;
    browser.click("tbody button").await;
    browser.shows("This group has no job").await;
    inspector.done("queues");
}
