//! A person finds a refused state, compares it with the present one, restores it, and frees an id.

use crate::support::browser::house::House;
use crate::support::browser::house::until_done;
use crate::support::browser::inspect::Inspector;
use crate::support::call;
use crate::support::register::{Gate, furnish};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_state_is_compared_restored_and_discarded() {
    let house = House::empty().await;
    let mut inspector = Inspector::new();
    let browser = &house.browser;
    let owner = house.node.owner();
    house.sign_in().await;
    let (mut held, _) = furnish(&owner, "site-7%2Fmeter-1").await;
    let gate = Gate::begin(&owner, "gate-3", 3600).await;
    for id in ["dev-4711", "%3Cscript%3E", "%FF%FE", &"k".repeat(1000)] {
        gate.hold(id).await;
    }
    house.go("/data/devices/new").await;
    assert_eq!(browser.here().await, "/data/devices");
    inspector.state(browser, "register").await;
    browser.size(1440, 900).await;
    browser.click("main a:text(site-7/meter-1)").await;
    browser.shows("<b>late-state</b>").await;
    assert!(browser.text().await.contains("present-state"));
    assert!(!browser.has("main textarea").await);
    inspector.state(browser, "register-id").await;

    browser.size(1440, 900).await;
    held.save(&owner, r#"{"note":"newer-state"}"#).await;
    let page = "/data/devices/key?k=site-7%2Fmeter-1";
    let restore = "button[form=restore]";
    browser.click(restore).await;
    browser.shows("nothing was restored").await;
    house.go(page).await;
    browser.click(restore).await;
    until_done(browser, "restore").await;
    assert!(
        call(
            &owner,
            "GET",
            "/v1/register/devices/site-7%2Fmeter-1/state",
            &[],
            ""
        )
        .await
        .text()
        .contains("late-state")
    );
    browser.click(".value summary").await;
    browser.click("button[form=discard]").await;
    until_done(browser, "discard").await;
    assert!(!browser.text().await.contains("newer-state"));

    house.go("/data/devices").await;
    browser.fill("#prefix", "dev-").await;
    browser.click("form.find button").await;
    browser
        .until(
            "one id",
            "return document.querySelectorAll('main tbody tr').length === 1",
        )
        .await;
    browser.click("main a:text(dev-4711)").await;
    browser.open_form("freeing").await;
    browser.click("#free").await;
    until_done(browser, "free").await;
    assert!(
        call(&owner, "GET", "/v1/register/devices/dev-4711", &[], "")
            .await
            .json()["holder"]
            .is_null()
    );

    inspector.done("register");
}
