//! Support on the hub's pages, and a site's admin in the console.

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};

use crate::support::api::get;
use crate::support::apps::{apply, set};
use crate::support::browser::driver::Browser;
use crate::support::browser::house::House;
use crate::support::browser::inspect::Inspector;
use crate::support::hub::{Hub, WORKING};
use crate::support::{call, client, eventually};

const MARKUP: &str = "<img src=x onerror=alert(1)>";

/// The focused element, its value, and the selected text.
const IN_USE: &str = "\
    const focused = document.activeElement;\
    return [focused.name || focused.type || focused.textContent, focused.value ?? null, String(getSelection())];";

const SELECT_SOUTH: &str = "\
    const link = document.querySelector('a[href$=south]');\
    link.focus();\
    getSelection().selectAllChildren(link);";

/// The cells of the first site in the list.
const FIRST_ROW: &str =
    "return [...document.querySelector('#sites tbody tr').cells].map((cell) => cell.textContent)";

const IS_IN_VIEW: &str = "\
    const box = document.querySelector(arguments[0])?.getBoundingClientRect();\
    return box?.height > 0 && box.top >= 0 && box.bottom <= innerHeight;";

const SUBMIT_TWICE: &str = "\
    const form = document.querySelector('form:has([name=reason])');\
    form.requestSubmit();\
    form.requestSubmit();";

/// Sends the second click of a double click to a button, and returns whether that has submitted its
/// form.
const SECOND_CLICK: &str = "\
    const button = [...document.querySelectorAll('button')].find((it) => it.textContent === arguments[0]);\
    let isSubmitted = false;\
    button.form.addEventListener('submit', () => (isSubmitted = true));\
    button.dispatchEvent(new MouseEvent('click', { detail: 2, bubbles: true, cancelable: true }));\
    return isSubmitted;";

const SCROLLS_SIDEWAYS: &str = "\
    return [...document.querySelectorAll('html, .scroll')].some((it) => it.scrollWidth > it.clientWidth);";

async fn check_in(hub: &Hub, name: &str, health: &str, crashes: Value) {
    let summary = json!({
        "format": 1, "at": "2027-01-04T00:00:00Z", "releases": ["0.5.0"], "health": health, "crashes": crashes,
        "app": { "name": "metering", "version": "1.1.0" },
    });
    let site = client(
        &format!("http://127.0.0.1:{}", hub.port),
        Some(&hub.token(name)),
    );
    assert_eq!(
        call(
            &site,
            "POST",
            &format!("/app/check-in?site={name}"),
            &[],
            summary.to_string()
        )
        .await
        .status,
        200
    );
}

async fn is_in_view(browser: &Browser, css: &str) -> bool {
    browser.run(IS_IN_VIEW, &[css.into()]).await == true
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_admin_sends_a_requested_bundle_and_installs_an_offer() {
    let (hub, house) = (Hub::start().await, House::empty().await);
    let (owner, browser) = (house.node.owner(), &house.browser);
    hub.vendor.be_trusted_by(&owner).await;
    apply(&owner, hub.package("1.0.0", "", WORKING)).await;
    set(&owner, "support_key", &hub.support_key()).await;
    hub.enrol(&owner, "north").await;
    hub.offer_app("1.1.0", hub.package("1.1.0", "", WORKING))
        .await;
    hub.request_bundle("north", MARKUP).await;

    house.sign_in().await;
    browser
        .until(
            "the request",
            "return document.querySelector(`#from-vendor a[href='/support']`)?.checkVisibility()",
        )
        .await;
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

    inspector
        .page(
            browser,
            "check-ins-with-offer",
            &house.at("/support/check-ins"),
        )
        .await;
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
    hub.offer_app("1.1.0", hub.package("1.1.0", "", WORKING))
        .await;
    let crash = json!({ "fingerprint": "00112233aabbccdd", "kind": MARKUP, "version": MARKUP, "frames": [MARKUP] });
    let summary = json!({
        "format": 1, "at": "2027-01-04T00:00:00Z", "cluster": MARKUP, "health": MARKUP, "target": MARKUP, "releases": [MARKUP],
        "app": { "name": "metering", "version": MARKUP }, "alarms": [{ "code": MARKUP }], "crashes": [crash],
        "rolled_back": [{ "kind": "app", "version": "1.1.0" }, { "kind": MARKUP, "version": MARKUP }],
    });
    let site = client(
        &format!("http://127.0.0.1:{}", hub.port),
        Some(&hub.token("north")),
    );
    assert_eq!(
        call(
            &site,
            "POST",
            "/app/check-in?site=north",
            &[],
            summary.to_string()
        )
        .await
        .status,
        200
    );
    eventually("the crash", async || {
        hub.get("/app/sites/north").await["crashes"][0]
            .as_object()
            .map(drop)
    })
    .await;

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

    hub.vendor
        .write("summary.json", format!("\u{feff}{summary:#}"));
    browser.go(&pages).await;
    browser.shows("Import a summary").await;
    browser
        .upload("input[name=file]", &hub.vendor.path("summary.json"))
        .await;
    browser.fill("input[name=site]", "island").await;
    browser.click("form:has(input[name=file]) button").await;
    browser.shows("unverified").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refresh_keeps_focus_selection_and_typed_text() {
    let hub = Hub::start().await;
    for name in ["east", "north", "south"] {
        check_in(&hub, name, "ok", json!([])).await;
    }
    let (browser, pages) = hub.browser().await;

    browser.fill("input[name=site]", "island").await;
    browser.fill("input[type=search]", "th").await;
    check_in(&hub, "north", "degraded", json!([])).await;
    browser.shows("degraded").await;
    assert_eq!(browser.run(IN_USE, &[]).await, json!(["search", "th", ""]));
    assert_eq!(
        browser
            .run("return document.querySelector('[name=site]').value", &[])
            .await,
        "island"
    );
    assert!(!browser.has("a[href$=east]").await);

    // The row with the focus moves to the top.
    browser.run(SELECT_SOUTH, &[]).await;
    check_in(&hub, "south", "failing", json!([])).await;
    browser.shows("failing").await;
    assert_eq!(browser.run(FIRST_ROW, &[]).await[0], "south");
    assert_eq!(
        browser.run(IN_USE, &[]).await,
        json!(["south", null, "south"])
    );

    // While another request is open, the page has no empty form for a new one.
    browser.go(&format!("{pages}/sites/north")).await;
    browser.fill("input[name=reason]", "Ticket 8").await;
    hub.request_bundle("north", "Ticket 7").await;
    browser.shows("Withdraw the request").await;
    assert_eq!(
        browser.run(IN_USE, &[]).await,
        json!(["reason", "Ticket 8", ""])
    );

    browser.click("button:text(Request a bundle)").await;
    browser.shows("Another request is open").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_of_a_frozen_hub_says_since_when_it_is_not_updated() {
    let hub = Hub::start().await;
    check_in(&hub, "north", "ok", json!([])).await;
    let (browser, pages) = hub.browser().await;
    browser.size(390, 400).await;
    browser.go(&format!("{pages}/sites/north")).await;
    browser.fill("input[name=reason]", "Ticket 7").await;

    let group = Pid::from_raw(hub.node.pid()).unwrap();
    kill_process_group(group, Signal::STOP).unwrap();
    browser.shows("Not updated since").await;
    assert!(is_in_view(&browser, "#problem").await);

    kill_process_group(group, Signal::CONT).unwrap();
    browser
        .until(
            "the end of the warning",
            "return document.getElementById('problem').hidden",
        )
        .await;
    assert_eq!(
        browser.run(IN_USE, &[]).await,
        json!(["reason", "Ticket 7", ""])
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_form_on_a_phone_shows_its_refusal_at_the_field_and_is_sent_once() {
    let hub = Hub::start().await;
    check_in(&hub, "north", "ok", json!([])).await;
    let (browser, pages) = hub.browser().await;
    browser.size(390, 400).await;
    browser.go(&format!("{pages}/sites/north")).await;

    browser.fill("input[name=reason]", " ").await;
    browser.click("button:text(Request a bundle)").await;
    browser.shows("Give the customer a reason").await;
    assert!(
        is_in_view(
            &browser,
            "label:has([name=reason][aria-invalid]) + [role=alert]"
        )
        .await
    );
    assert_eq!(browser.run(IN_USE, &[]).await, json!(["reason", " ", ""]));

    browser
        .fill(
            "input[name=reason]",
            &format!("https://tickets.example/{}", "7".repeat(200)),
        )
        .await;
    let _earlier = browser.posts().await;
    browser.run(SUBMIT_TWICE, &[]).await;
    browser.shows("requests a bundle: https").await;
    assert_eq!(browser.posts().await, ["/app/sites/north/request"]);
    assert_eq!(
        browser
            .run(SECOND_CLICK, &["Withdraw the request".into()])
            .await,
        false
    );
    assert_eq!(browser.run(SCROLLS_SIDEWAYS, &[]).await, false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pages_show_crashes_requests_and_a_site_that_was_passed_over() {
    let hub = Hub::start().await;
    hub.offer_app("1.1.0", hub.package("1.1.0", "", WORKING))
        .await;
    check_in(
        &hub,
        "north",
        "ok",
        json!([{ "fingerprint": "00112233aabbccdd" }]),
    )
    .await;
    hub.request_bundle("north", "Ticket 7").await;
    eventually("the crash", async || {
        hub.get("/app/crashes").await["rows"][0]
            .as_array()
            .map(drop)
    })
    .await;

    let (browser, pages) = hub.browser().await;
    let row = browser.run(FIRST_ROW, &[]).await;
    assert_eq!(json!([row[3], row[4]]), json!(["1", "waiting"]));

    browser.go(&format!("{pages}/offers")).await;
    browser.click("button:text(Try at another site)").await;
    browser.shows("Waits for a site other than north").await;
}
