//! Support on the hub's pages, and a site's admin in the console.

use serde_json::json;

use crate::support::api::get;
use crate::support::apps::{apply, set};
use crate::support::browser::house::House;
use crate::support::browser::inspect::Inspector;
use crate::support::hub::{Hub, WORKING};
use crate::support::{call, client, eventually};

const MARKUP: &str = "<img src=x onerror=alert(1)>";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_admin_sends_a_requested_bundle_and_installs_an_offer() {
    let (hub, house) = (Hub::start().await, House::empty().await);
    let (owner, browser) = (house.node.owner(), &house.browser);
    hub.vendor.be_trusted_by(&owner).await;
    apply(&owner, hub.package("1.0.0", "", WORKING)).await;
    set(&owner, "support_key", &hub.support_key()).await;
    hub.enrol(&owner, "north").await;
    hub.offer_app("1.1.0", hub.package("1.1.0", "", WORKING)).await;
    hub.request_bundle("north", MARKUP).await;

    house.sign_in().await;
    browser.shows("Send or decline it").await;
    let mut inspector = Inspector::new();
    inspector.state(browser, "overview-with-banner").await;
    browser.click("#from-vendor a[href='/support']").await;
    browser.shows(MARKUP).await;
    browser.click("form[action='/support'] button").await;
    browser.shows("Read the report").await;
    inspector.state(browser, "support-with-request").await;

    browser.click("button.send").await;
    browser.shows("on its way").await;
    hub.until_request_is("north", "sent").await;
    assert_eq!(hub.open_newest_bundle("north").await["site"], "north");

    inspector.page(browser, "check-ins-with-offer", &house.at("/support/check-ins")).await;
    browser.shows("<b>Faster</b>").await;
    browser.click("#check-app").await;
    browser.shows("Replaces version 1.0.0 by 1.1.0").await;
    browser.click("#apply").await;
    browser.shows("This version is in force").await;
    assert_eq!(get(&owner, "app").await["versions"][0]["version"], "1.1.0");
    inspector.done("hub-console");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_texts_of_a_site_stay_text_on_every_page_of_the_hub() {
    let hub = Hub::start().await;
    hub.offer_app("1.1.0", hub.package("1.1.0", "", WORKING)).await;
    let crash = json!({ "fingerprint": "00112233aabbccdd", "kind": MARKUP, "version": MARKUP, "frames": [MARKUP] });
    let summary = json!({
        "format": 1, "at": "2027-01-04T00:00:00Z", "cluster": MARKUP, "health": MARKUP, "target": MARKUP, "releases": [MARKUP],
        "app": { "name": "metering", "version": MARKUP }, "alarms": [{ "code": MARKUP }], "crashes": [crash],
        "rolled_back": [{ "kind": "app", "version": "1.1.0" }, { "kind": MARKUP, "version": MARKUP }],
    });
    let site = client(&format!("http://127.0.0.1:{}", hub.port), Some(&hub.token("north")));
    assert_eq!(call(&site, "POST", "/app/check-in?site=north", &[], summary.to_string()).await.status, 200);
    eventually("the crash", async || hub.get("/app/sites/north").await["crashes"][0].as_object().map(drop)).await;

    let (browser, pages) = hub.browser().await;
    let mut inspector = Inspector::new();
    for (name, path, text) in [
        ("sites", "/", MARKUP),
        ("site", "/sites/north", MARKUP),
        ("crashes", "/crashes", MARKUP),
        ("offers", "/offers", "Held"),
    ] {
        browser.go(&format!("{pages}{path}")).await;
        browser.shows(text).await;
        assert!(!browser.has("main img, main b").await, "{name}");
        inspector.state(&browser, &format!("hub-{name}")).await;
    }
    inspector.done("hub-pages");

    browser.click("button:text(Release to all)").await;
    browser.shows("Released to all sites").await;

    hub.vendor.write("summary.json", format!("\u{feff}{summary:#}"));
    browser.go(&pages).await;
    browser.shows("Import a summary").await;
    browser.upload("input[name=file]", &hub.vendor.path("summary.json")).await;
    browser.fill("input[name=site]", "island").await;
    browser.click("form:has(input[name=file]) button").await;
    browser.shows("unverified").await;
}
