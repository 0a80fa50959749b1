//! A person creates a file bucket, and uploads, downloads and deletes a file.

use crate::support::browser::house::House;
use crate::support::browser::house::until_done;
use crate::support::browser::inspect::Inspector;
use crate::support::call;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_is_uploaded_listed_downloaded_and_deleted() {
    let house = House::empty().await;
    let mut inspector = Inspector::new();
    let browser = &house.browser;
    let owner = house.node.owner();
    house.sign_in().await;
    house.go("/data/new").await;
    browser.fill("#name", "firmware").await;
    browser.click("input[value=file]").await;
    browser.click("main button.primary").await;
    browser
        .until(
            "the empty bucket",
            "return document.querySelector(`.empty a[href$='/guides/files']`)?.checkVisibility()",
        )
        .await;

    let dir = tempfile::tempdir().unwrap();
    let image = dir.path().join("zähler 1.img");
    std::fs::write(&image, "x".repeat(3_000_000)).unwrap();
    browser.open_form("upload").await;
    browser.fill("#key", "1/").await;
    for digest in ["0".repeat(64), String::new()] {
        browser.fill("#sha256", &digest).await;
        browser.upload("#file", &image).await;
        browser.click("#send").await;
        if digest.is_empty() {
            until_done(browser, "stored").await;
        } else {
            browser.shows("not the digest that it named").await;
            inspector.shown_refusal(browser, "files-refused").await;
            browser.size(1440, 900).await;
        }
    }
    for key in ["%3Cscript%3E", "%FF%FE", &"k".repeat(1000)] {
        assert_eq!(
            call(
                &owner,
                "PUT",
                &format!("/v1/files/firmware/{key}"),
                &[],
                "x"
            )
            .await
            .status,
            200
        );
    }
    house.go("/data/firmware").await;
    browser.shows("1/zähler 1.img").await;
    let download = "return fetch(document.querySelector('a[download]').href).then((it) => it.text()).then((it) => it.length)";
    assert_eq!(browser.run(download, &[]).await, 3_000_000);
    inspector.state(browser, "files").await;

    browser.size(1440, 900).await;
    browser.click("tbody summary").await;
    browser.click("tbody button").await;
    until_done(browser, "deleted").await;
    assert!(!browser.text().await.contains("zähler"));
    assert_eq!(
        call(&owner, "GET", "/v1/audit", &[], "")
            .await
            .text()
            .matches("by hand")
            .count(),
        5
    );
    inspector.done("files");
}
