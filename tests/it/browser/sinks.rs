//! A person makes a sink, sees its backlog, handles its parked events, and removes it.

use serde_json::{Value, json};

use crate::support::api::get;
use crate::support::browser::house::House;
use crate::support::browser::house::until_done;
use crate::support::browser::inspect::Inspector;
use crate::support::eventually;
use crate::support::receiver::Receiver;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sink_is_made_mended_changed_and_removed() {
    let house = House::empty().await;
    let receiver = Receiver::start().await;
    let mut inspector = Inspector::new();
    let browser = &house.browser;
    let owner = house.node.owner();
    house.sign_in().await;
    house.bucket("orders", "lww").await;
    for key in ["4711", "4712", "%3Cscript%3E"] {
        house
            .put(
                &format!("orders/{key}"),
                "application/json",
                r#"{"item":7}"#,
            )
            .await;
    }
    receiver.answer_by(|events| {
        let refused = events
            .iter()
            .filter(|it| it["subject"] != "4711")
            .map(|it| json!({ "id": it["id"], "why": "<b>no such item</b>" }));
        (200, json!({ "refused": refused.collect::<Vec<_>>() }))
    });
    browser.size(1440, 900).await;
    house.go("/sinks").await;
    browser.open_form("definition").await;
    for (field, text) in [("#name", "erp"), ("#to", &receiver.url)] {
        browser.fill(field, text).await;
    }
    browser.click("[name=buckets][value=orders]").await;
    browser.click("#save").await;
    let secret = browser
        .until(
            "the secret",
            "return document.getElementById('new-secret')?.textContent",
        )
        .await;
    assert!(secret.as_str().unwrap().starts_with("whsec_"));
    // The page of a secret is not live, because an update would remove it.
    browser.run("location.reload()", &[]).await;
    browser.shows("2 events").await;
    browser.click("main a:text(2 events)").await;
    browser.shows("<b>no such item</b>").await;
    assert!(
        !browser.text().await.contains(secret.as_str().unwrap()),
        "shown once"
    );
    inspector.state(browser, "sink-parked").await;
    browser.size(1440, 900).await;
    receiver.answer_with(200);
    browser.open_form("drop-1").await;
    browser.click("tbody button.danger").await;
    browser.shows("Parked events dropped: 1.").await;
    browser.click("#retry-all").await;
    browser.shows("Parked events to send again: 1.").await;
    browser.shows("Up to date").await;
    browser.open_form("resending").await;
    browser.fill("#resend-from", "2020-01-01").await;
    browser.click("#resend").await;
    browser.shows("Delivered events to send again: 2.").await;
    browser.open_form("copying").await;
    browser.click("#copy").await;
    browser.shows("sends all values of its buckets again").await;
    receiver.has(5).await;
    browser.open_form("definition").await;
    browser.click("#more summary").await;
    browser.fill("#keep", "2d").await;
    browser.click("#save").await;
    until_done(browser, "change").await;
    assert_eq!(get(&owner, "sinks/erp").await["definition"]["keep"], "2d");
    receiver.answer_with(503);
    house.put("orders/4713", "application/json", "1").await;
    browser.shows("503").await;

    browser.click("#removal summary").await;
    browser.click("label:has([name=accept_loss])").await;
    browser.click("#remove").await;
    eventually("no sink", async || {
        (get(&owner, "sinks").await["sinks"] == Value::Array(Vec::new())).then_some(())
    })
    .await;
    inspector.done("sink-parked");
}
