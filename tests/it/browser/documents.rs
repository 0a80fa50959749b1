//! The forms of documents and routes.

use serde_json::json;

use crate::support::browser::house::House;
use crate::support::call;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_person_makes_stages_and_cancels_a_version_and_keeps_a_refused_table() {
    let house = House::empty().await;
    let browser = &house.browser;
    let owner = house.node.owner();
    house.sign_in().await;
    house.go("/").await;
    let is_first = "const top = (css) => document.querySelector(css).offsetTop; return top('.verdict') < top('#steps')";
    assert_eq!(
        browser.run(is_first, &[]).await,
        true,
        "the verdict stands above the first steps"
    );
    house.go("/documents").await;
    browser.open_form("editor").await;
    browser.fill("#name", "tariff").await;
    browser.fill("#text", "day 31\nnight 20").await;
    browser.click("main button.primary").await;
    browser.shows("It is the first version").await;
    browser.open_form("editor").await;
    browser.fill("#text", "day 34\nnight 20").await;
    browser
        .cdp(
            "Emulation.setTimezoneOverride",
            json!({ "timezoneId": "Europe/Stockholm" }),
        )
        .await;
    let pick = "const picker = document.querySelector('[type=datetime-local]'); picker.value = '2099-07-04T02:00'; \
                picker.dispatchEvent(new Event('input')); return document.querySelector('#from').value";
    assert_eq!(browser.run(pick, &[]).await, "2099-07-04 02:00 +02:00");
    browser.fill("#from", "2099-01-04 02:00").await;
    browser.click("main button.primary").await;
    browser.shows("+day 34").await;
    assert!(
        browser
            .has(".staged time[datetime^='2099-01-04T01:00']")
            .await,
        "a typed time is in the browser's zone"
    );
    let later = async || {
        call(
            &owner,
            "GET",
            "/v1/documents/tariff?at=2100-01-01T00:00:00Z",
            &[],
            "",
        )
        .await
        .text()
        .to_owned()
    };
    assert_eq!(later().await, "day 34\nnight 20");

    // Cancelling the edit must not bring back the version that it replaced.
    browser.open_form("editor").await;
    browser.fill("#text", "day 35\nnight 20").await;
    browser.click("main button.primary").await;
    browser.shows("+day 35").await;
    assert!(
        browser
            .has(".staged time[datetime^='2099-01-04T01:00']")
            .await,
        "an edit keeps the time"
    );
    browser.open_form("cancellation").await;
    browser.click("button[name=cancel]").await;
    browser.shows("cancelled").await;
    assert_eq!(later().await, "day 31\nnight 20");

    let table = r#"{"rules":[{"path":"/a/*","to":"bucket:a"},{"path":"/b/*","to":"ftp://b"}]}"#;
    house.go("/routes").await;
    browser.click("#editor summary").await;
    browser.fill("#text", table).await;
    browser.click("#editor button.primary").await;
    browser.shows("ule 2").await;
    assert_eq!(
        browser
            .run("return document.querySelector('#text').value", &[])
            .await,
        table
    );
}
