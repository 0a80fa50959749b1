//! An admin undoes a wrong import from the timeline.

use crate::support::apps::{set, start_app};
use crate::support::backup::{ask, saved_moment, values};
use crate::support::browser::driver::Browser;
use crate::support::browser::house::sign_in;
use crate::support::browser::inspect::Inspector;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_import_into_the_bucket_of_a_running_app_is_undone() {
    let setup = "buckets.prices = { kind = 'lww' }\nbuckets.orders = { kind = 'lww' }";
    let (_vendor, node, owner) =
        start_app(setup, "export default { fetch: () => new Response() };").await;
    let import = async |rows: &str| {
        let reply = ask(&owner, "POST", "/v1/buckets/prices/import?format=csv", rows).await;
        assert_eq!(reply.status, 200, "{reply:?}");
    };
    import("id,eur\na,1\nb,2\n").await;
    let right = values(&owner, "prices").await;
    set(&owner, "backup_increments", "1s").await;
    set(&owner, "backup_dir", "backups").await;

    // The link leads to two seconds before the import, which must be after the base.
    for _ in 0..4 {
        saved_moment(&owner).await;
    }
    import("id,eur\nb,200\nc,300\n").await;
    ask(&owner, "PUT", "/v1/kv/orders/later", "kept").await;
    saved_moment(&owner).await;

    let browser = Browser::start().await;
    let mut inspector = Inspector::new();
    sign_in(&browser, &node).await;
    browser.go(&format!("{}/timeline", node.url().await)).await;
    browser.click("main a:text(Restore to before this)").await;
    browser.shows("This replaces the content of prices").await;
    inspector.state(&browser, "restore-plan").await;
    browser.click("main button.danger").await;
    browser.shows("Undo the restore of prices").await;

    assert_eq!(values(&owner, "prices").await, right);
    assert_eq!(
        ask(&owner, "GET", "/v1/kv/orders/later", "").await.text(),
        "kept"
    );

    browser
        .click("main a:text(Undo the restore of prices)")
        .await;
    browser.shows("This replaces the content of prices").await;
    inspector.done("restore-to-time");
}
