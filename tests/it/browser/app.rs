//! An admin deploys two versions of an app, reads its failure, rolls it back and removes it.

use crate::apps::{PROBE, Vendor, apply};
use crate::browser::house::House;
use crate::browser::inspect::Inspector;
use crate::support::call;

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
    call(&owner, "POST", "/app/throw", &[], "<b>bold</b>").await;
    house.go("/application/log").await;
    browser.shows("Error: <b>bold</b>").await;
    inspector.state(browser, "app-log").await;
    house.go("/application").await;
    browser.shows("it threw Error: [withheld]").await;
    inspector.state(browser, "app-running").await;
    browser.size(1440, 900).await;
    browser.click("#rollback").await;
    browser.shows("The app is rolled back.").await;
    assert_eq!(call(&owner, "GET", "/app/version", &[], "").await.json(), "1.0.0");
    browser.click("#removal summary").await;
    browser.fill("#confirm", "metering").await;
    browser.click("#remove").await;
    browser.shows("No app yet").await;
    inspector.done("app");
}
