//! An admin without a shell sets up three new machines, and a fourth gets the settings when it
//! joins.

use serde_json::Value;

use crate::support::browser::driver::Browser;
use crate::support::browser::house::sign_in;
use crate::support::browser::house::until_done;
use crate::support::browser::inspect::Inspector;
use crate::support::eventually;
use crate::support::mail::Site;
use crate::support::members::{cluster, get, settled, start};

async fn passes_on(browser: &Browser, group: &str, machines: usize) {
    browser.click(&format!("#test-{group}, #try-{group}")).await;
    browser
        .until(
            "a good result of each machine",
            &format!("return document.querySelectorAll('#trials .state.ok').length === {machines}"),
        )
        .await;
}

async fn look(inspector: &mut Inspector, browser: &Browser, name: &str) {
    inspector.state(browser, name).await;
    browser.size(1440, 900).await;
}

async fn set_up_backups_and_mail(browser: &Browser, inspector: &mut Inspector, site: &Site) {
    browser.shows("The cluster has automatic backups").await;
    browser.click("nav a:text(Settings)").await;
    browser.click("a.tile[href='/settings/backups']").await;
    browser.open_form("edit-backups").await;
    browser.fill("#backup_dir", "nowhere").await;
    browser.click("#save-backups").await;
    browser.shows("Directory: must be a path").await;
    assert_eq!(browser.complaints().await.len(), 1);
    browser.fill("#backup_dir", "backups").await;
    passes_on(browser, "backups", 3).await;
    look(inspector, browser, "setup-backups").await;

    browser.click("nav a:text(Overview)").await;
    browser.click(".first-steps a[href='/settings/mail']").await;
    for (key, value) in site.mail_settings() {
        browser.fill(&format!("#{key}"), &value).await;
    }
    passes_on(browser, "mail", 3).await;
    assert_eq!(site.mails("a test").len(), 3);
    look(inspector, browser, "setup-mail").await;
}

async fn create_a_task_and_change_a_bucket(browser: &Browser, inspector: &mut Inspector) {
    browser.click("nav a:text(App)").await;
    browser.click("#unused summary").await;
    browser.click("nav a:text(Tasks)").await;
    browser.open_form("definition").await;
    browser.fill("#name", "nightly").await;
    browser.fill("#cron", "0 2 * * *").await;
    browser.click("#save").await;
    until_done(browser, "create").await;
    browser.open_form("definition").await;
    browser.fill("#zone", "Europe/Stockholm").await;
    browser.click("#save").await;
    until_done(browser, "change").await;

    browser.click("nav a:text(Overview)").await;
    browser.fill("#first-bucket", "readings").await;
    browser.click("form:has(#first-bucket) button").await;
    browser.click("a[href='/data/readings/about']").await;
    browser.click("#change summary").await;
    browser.fill("#ttl", "30d").await;
    look(inspector, browser, "setup-bucket").await;
    browser.click("#save").await;
    browser.shows("after 30 days").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_site_is_set_up_without_a_shell_or_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let site = Site::start(&["relay", "starttls", "10000000"]).await;
    let mut nodes = cluster(dir.path(), 3).await;
    settled(&nodes).await;
    let workers = async || {
        futures_util::future::join_all(
            nodes
                .iter()
                .map(async |node| node.status().await["worker_pid"].take()),
        )
        .await
    };
    let before = workers().await;
    let browser = Browser::start().await;
    let mut inspector = Inspector::new();
    browser.size(1440, 900).await;
    sign_in(&browser, &nodes[1]).await;
    set_up_backups_and_mail(&browser, &mut inspector, &site).await;
    create_a_task_and_change_a_bucket(&browser, &mut inspector).await;

    browser.click("nav a:text(Settings)").await;
    browser.click("a[href='/settings/vendor#support']").await;
    browser.open_form("edit-support").await;
    browser
        .fill("#support_mail", "support@vendor.example")
        .await;
    passes_on(&browser, "support", 3).await;
    browser.click("nav a:text(Diagnostics)").await;
    browser.click("nav a:text(Support)").await;
    browser.click("form[action='/support'] button").await;
    browser.shows("It goes to support@vendor.example").await;
    look(&mut inspector, &browser, "setup-support").await;
    browser.click("form[action='/support/send'] button").await;
    assert_eq!(
        eventually("the bundle", async || site.mails("bundle").pop()).await["to"],
        "support@vendor.example"
    );
    assert_eq!(workers().await, before);

    browser.click("nav a:text(Machines)").await;
    browser.open_form("inviting").await;
    browser.click("#invite button").await;
    let line = browser
        .until(
            "the command",
            "return document.getElementById('line-1')?.textContent",
        )
        .await;
    let token = line
        .as_str()
        .unwrap()
        .split(' ')
        .skip_while(|word| *word != "--join")
        .nth(1)
        .unwrap();
    nodes.push(start(dir.path(), "n4", Some(token)).await);
    eventually("n4 is up", async || {
        (get(&nodes[1], "/v1/members").await["members"][3]["state"] == "up").then_some(())
    })
    .await;
    for group in ["mail", "backups"] {
        browser.click("nav a:text(Settings)").await;
        browser
            .click(&format!("a.tile[href='/settings/{group}']"))
            .await;
        passes_on(&browser, group, 4).await;
    }
    assert_eq!(
        get(&nodes[3], "/v1/tasks/nightly").await["definition"]["zone"],
        "Europe/Stockholm"
    );
    assert_eq!(
        get(&nodes[3], "/v1/debug/bundles").await["sends_to"]["to"],
        "support@vendor.example"
    );

    browser
        .go(&format!("{}/tasks/nightly", nodes[1].url().await))
        .await;
    browser.click("#removal summary").await;
    browser.click("#remove").await;
    until_done(&browser, "remove").await;
    assert_eq!(
        get(&nodes[1], "/v1/tasks").await["tasks"],
        Value::Array(Vec::new())
    );
    inspector.done("setup");
}
