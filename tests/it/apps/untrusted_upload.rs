//! A package that an admin uploads in the console, and that no trusted key has signed.

use ringfort::base::{checksum, codec};

use crate::support::api::get;
use crate::support::apps::{PROBE, Vendor, probe};
use crate::support::call;
use crate::support::console::Browser;

/// The text of the element that holds the reason.
fn refusal(page: &str) -> &str {
    let (_, rest) = page
        .split_once("<div id=\"refusal\"")
        .unwrap_or_else(|| panic!("no refusal in {page}"));
    rest.split("</div>").next().unwrap()
}

#[tokio::test]
async fn the_app_page_gives_the_reason_and_the_running_version_stays() {
    let (_vendor, node, device) = probe().await;
    let admin = Browser::signed_in(&node, "ann", &["admin"]).await;
    let revision = get(&node.owner(), "app").await["revision"]
        .as_u64()
        .unwrap();
    let package = Vendor::new().pack("2", PROBE);

    let refused = admin.upload("/application/plan", &package).await;
    let page = refused.text();
    assert_eq!(refused.status, 422, "{page}");
    assert!(refusal(page).contains("does not trust"), "{page}");
    assert!(refusal(page).contains("update_keys"), "{page}");
    assert!(page.contains("action=\"/application/plan\""), "{page}");
    assert!(!page.contains("id=\"apply\""), "{page}");

    // The machine has not kept it for the form that confirms a plan.
    let sha256 = codec::hex(&checksum::sha256(&[&package]));
    let fields = [
        ("do", "apply"),
        ("sha256", &sha256),
        ("revision", &revision.to_string()),
    ];
    let applied = admin.post("/application", &fields).await;
    assert!(
        refusal(applied.text()).contains("still has that package"),
        "{}",
        applied.text()
    );

    assert_eq!(get(&node.owner(), "app").await["revision"], revision);
    assert_eq!(
        call(&device, "GET", "/app/version", &[], "").await.json(),
        "1"
    );
}
