//! An admin deploys two versions of an app, reads its failure, rolls it back and removes it.

use crate::support::apps::{PROBE, Vendor, apply};
use crate::support::browser::house::House;
use crate::support::browser::inspect::Inspector;
use crate::support::{call, objects};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_app_is_deployed_rolled_back_and_removed() {
    let house = House::empty().await;
    let mut inspector = Inspector::new();
    let browser = &house.browser;
    let owner = house.node.owner();
    let vendor = Vendor::new();
    vendor.pack("1.0.0", PROBE);
    house.sign_in().await;
    house.go("/application").await;
    browser.click("#deploy summary").await;
    browser.upload("#file", &vendor.path("package")).await;
    browser.click("#send").await;
    browser.shows("does not trust").await;
    inspector.shown_refusal(browser, "app-refused").await;

    vendor.be_trusted_by(&owner).await;
    browser.size(1440, 900).await;
    browser.upload("#file", &vendor.path("package")).await;
    browser.click("#send").await;
    browser.shows("Starts version 1.0.0").await;
    inspector.state(browser, "app-plan").await;
    browser.size(1440, 900).await;
    browser.click("#apply").await;
    browser.shows("This version is in force.").await;

    apply(&owner, vendor.pack("1.1.0", PROBE)).await;
    for _ in 0..2 {
        call(&owner, "POST", "/app/throw", &[], "<b>bold</b>").await;
    }
    house.go("/application/log?text=BOLD").await;
    browser.shows("Error: <b>bold</b>").await;
    browser.shows("2 times since").await;
    inspector.state(browser, "app-log").await;
    house.go("/application").await;
    browser.shows("it threw Error: [withheld]").await;
    inspector.state(browser, "app-running").await;
    browser.size(1440, 900).await;
    browser.click("#rolling-back summary").await;
    browser.click("#rollback").await;
    browser.shows("The app is rolled back.").await;
    assert_eq!(
        call(&owner, "GET", "/app/version", &[], "").await.json(),
        "1.0.0"
    );
    apply(&owner, objects::pack(&vendor, "")).await;
    use_objects_and_servers(&house, &mut inspector).await;
    browser.click("#removal summary").await;
    browser.fill("#confirm", "metering").await;
    browser.click("#remove").await;
    browser
        .until(
            "no app",
            "return document.querySelector(`.empty a[href$='/guides/apps']`)?.checkVisibility()",
        )
        .await;
    inspector.done("app");
}

async fn use_objects_and_servers(house: &House, inspector: &mut Inspector) {
    let browser = &house.browser;
    let alarm = r#"{"class":"Counter","id":"<a> &b","method":"alarm","argument":true}"#;
    assert_eq!(
        call(&house.node.owner(), "POST", "/v1/app/call", &[], alarm)
            .await
            .status,
        200
    );
    house.go("/application/objects").await;
    browser.shows("<a> &b").await;
    browser.click("a.keyname").await;
    browser.shows("\"count\": 0").await;
    browser.click("#calling summary").await;
    browser.click("#wake").await;
    browser.shows("\"count\": 1").await;
    browser.click("#calling summary").await;
    browser.fill("#method", "add").await;
    browser.click("#call").await;
    browser.shows("\"count\": 2").await;
    inspector.state(browser, "app-object").await;
    browser.size(1440, 900).await;
    house.go("/application").await;
    browser.click("#server-erp-edit summary").await;
    browser
        .fill("#server-erp-url", "http://127.0.0.1:9/api")
        .await;
    browser.fill("#server-erp-secret", "hush").await;
    browser.click("#server-erp-save").await;
    browser.shows("http://127.0.0.1:9/…, with a secret").await;
    browser.shows("Counter.add").await;
    inspector.state(browser, "app-work").await;
    browser.size(1440, 900).await;
}
