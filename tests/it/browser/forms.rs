//! A form submits what it shows, also after a refusal and after other buttons.

use serde_json::json;

use crate::support::api::{ask, get};
use crate::support::browser::house::House;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_import_keeps_its_key_column_and_unfolds_the_field_at_fault() {
    let house = House::empty().await;
    let browser = &house.browser;
    let file = tempfile::Builder::new().suffix(".csv").tempfile().unwrap();
    std::fs::write(&file, b"Number;Name\n1;Lef\xe8vre\n2;M\xfcller\n").unwrap();
    house.sign_in().await;

    house.go("/data/new/import").await;
    browser.fill("#import-name", "people").await;
    browser.fill("#key-field", "Name").await;
    browser.upload("#file", file.path()).await;
    browser.click("main button.primary").await;
    browser
        .until(
            "the refusal",
            "return document.querySelector('#refusal')?.checkVisibility()",
        )
        .await;
    assert!(!browser.text().await.contains("--encoding"));

    assert!(browser.has("#encoding[aria-invalid]").await);
    browser
        .run(
            "document.querySelector('#encoding').value = 'windows-1252'",
            &[],
        )
        .await;
    browser.upload("#file", file.path()).await;
    browser.click("main button.primary").await;
    browser
        .until("the import", "return !document.querySelector('#refusal') && !document.querySelector('[data-sending]')")
        .await;

    house.go("/data/people?prefix=lefevre").await;
    browser.shows("Lefèvre").await;
    assert!(house.value("people/M%C3%BCller").await.contains('2'));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_bucket_is_the_one_in_the_form_and_not_the_one_that_was_explained() {
    let house = House::empty().await;
    let browser = &house.browser;
    house.sign_in().await;

    house.go("/data/new").await;
    browser.fill("#name", "first").await;
    browser.fill("#ttl", "10m").await;
    browser.click("#questions button:not([formaction])").await;
    browser.shows("ringfort bucket create first").await;

    browser.fill("#name", "second").await;
    browser.click("input[value=others]").await;
    browser.fill("#ttl", "").await;
    assert!(
        !browser.text().await.contains("bucket create first"),
        "the explanation is outdated"
    );
    browser.click("main button.primary").await;
    browser
        .until("the bucket", "return location.pathname === '/data/second'")
        .await;

    let owner = house.node.owner();
    let bucket = get(&owner, "buckets/second").await;
    assert_eq!(
        (&bucket["kind"], &bucket["ttl"]),
        (&json!("siblings"), &json!(null)),
        "{bucket}"
    );
    assert_eq!(
        ask(&owner, "GET", "buckets/first", json!(null))
            .await
            .status,
        404
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn input_outlasts_the_end_of_its_session_and_a_password_does_not() {
    let house = House::empty().await;
    let browser = &house.browser;
    house.sign_in().await;

    house.go("/settings/users").await;
    browser.click("details.action > summary").await;
    for (field, text) in [
        ("name", "night shift"),
        ("password", "tall ships at dusk"),
        ("again", "tall ships at dusk"),
    ] {
        browser.fill(&format!("[name={field}]"), text).await;
    }
    browser.cdp("Network.clearBrowserCookies", json!({})).await;
    browser.click("details.action button.primary").await;

    browser.shows("Your session has ended").await;
    browser.shows("night shift").await;
    assert!(!browser.text().await.contains("tall ships"));
}
