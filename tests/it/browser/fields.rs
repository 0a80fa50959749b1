//! A person finds an airport by a column, creates an index, and edits a record field by field.

use serde_json::json;

use crate::support::api::get;
use crate::support::browser::house::House;
use crate::support::browser::inspect::Inspector;
use crate::support::indexes::import_airports;
use crate::support::maps::{furnish, patch};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_column_is_searched_and_indexed_and_a_record_is_edited_by_field() {
    let house = House::empty().await;
    let mut inspector = Inspector::new();
    let browser = &house.browser;
    let owner = house.node.owner();
    import_airports(&owner, |line| line.starts_with("\"ED")).await;
    furnish(&owner).await;
    house.sign_in().await;

    house.go("/data/airports").await;
    browser.fill("#prefix", "Frankfurt").await;
    browser.shows("EDDF").await;
    browser.shows("to the end of the bucket").await;
    browser.click(".searched button[value=text]").await;
    browser.shows("Ready").await;
    inspector.state(browser, "indexes-ready").await;
    browser.size(1440, 900).await;
    browser.click("main tbody a").await;
    browser.fill("#prefix", "Frankfurt").await;
    browser
        .until(
            "the hits of the index",
            "return document.querySelectorAll('main tbody tr').length < 9",
        )
        .await;
    let text = browser.text().await;
    assert!(text.contains("Found by the index"), "{text}");
    assert!(text.contains("EDDF"), "{text}");

    house.go("/data/visitors/key?k=ann").await;
    browser.click("main a:text(Edit)").await;
    patch(&owner, "visitors/ann", json!({ "visits": { "add": 10 } })).await;
    let changes = [
        ("/visits", "add", "-1"),
        ("/tags", "take", "vip"),
        ("/address/city", "text", "Köln"),
        ("/balance", "add", "5"),
    ];
    for (field, what, value) in changes {
        let form = format!("form:has([name=field][value='{field}'])");
        browser.fill(&format!("{form} [name=value]"), value).await;
        browser.click(&format!("{form} button[value={what}]")).await;
        browser.until("the new page", &format!("return document.querySelector(\"{form} [name=value]\")?.value === document.querySelector(\"{form} [name=value]\")?.defaultValue")).await;
    }
    let expected = json!({ "address": { "city": "Köln" }, "balance": 17, "name": "<b>Ann</b>", "tags": ["new"], "visits": 12 });
    assert_eq!(get(&owner, "kv/visitors/ann").await, expected);
    browser
        .click("form:has([value='/tags']) button[value=ask]")
        .await;
    browser.shows("Remove the field tags?").await;
    assert_eq!(get(&owner, "kv/visitors/ann").await, expected);
    browser.click("#confirm").await;
    browser.shows("Saved.").await;
    assert_eq!(get(&owner, "kv/visitors/ann").await.get("tags"), None);
    browser.open_form("adding").await;
    browser.fill("#field", "/name/first").await;
    browser.click("#another button").await;
    browser.shows("holds no map").await;
    inspector.done("fields");
}
