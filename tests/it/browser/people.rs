//! How people get in and out in a browser, and what an admin does for others: users, links, tokens.

use hyper::Method;
use serde_json::Value;

use crate::support::browser::driver::Browser;
use crate::support::browser::house::until_done;
use crate::support::browser::house::{House, KEEPER, PASSWORD};
use crate::support::browser::inspect::Inspector;
use crate::support::{Ask, call, client};

async fn quiet(browser: &Browser) {
    assert_eq!(browser.complaints().await, Vec::<String>::new());
}

async fn sign_in(browser: &Browser, name: &str, password: &str) {
    browser.fill("#name", name).await;
    browser.fill("#password", password).await;
    browser.click("form:has(#password) button").await;
}

async fn sign_out(browser: &Browser) {
    browser.click("#menu summary").await;
    browser.click("form[action='/sign-out'] button").await;
    browser
        .until("outside", "return location.pathname === '/sign-in'")
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_run_asks_for_the_claim_code_and_closes_behind_the_first_user() {
    let house = House::empty().await;
    let browser = &house.browser;
    let code = house
        .node
        .owner()
        .ask(Method::GET, "/v1/claim-code")
        .await
        .map_err(|failure| failure.message)
        .unwrap();
    browser.size(1440, 900).await;
    house.go("/").await;
    browser
        .until(
            "the claim",
            "return document.querySelector(`form[action='/claim']`)?.checkVisibility()",
        )
        .await;

    browser.fill("#code", "AAAA-AAAA-AAAA-AAAA").await;
    browser.fill("#name", "ann").await;
    browser.fill("#password", PASSWORD).await;
    browser.fill("#again", PASSWORD).await;
    browser.click("form[action='/claim'] button").await;
    browser
        .until(
            "a refusal",
            "return !!document.querySelector('.notice.bad')",
        )
        .await;
    let mut inspector = Inspector::new();
    inspector.shown_refusal(browser, "claim-wrong-code").await;
    inspector.done("claim");

    browser.size(1440, 900).await;
    browser.fill("#code", code["code"].as_str().unwrap()).await;
    browser.fill("#password", PASSWORD).await;
    browser.fill("#again", PASSWORD).await;
    browser.click("form[action='/claim'] button").await;
    browser
        .until("the overview", "return location.pathname === '/'")
        .await;
    browser.shows("All is well").await;
    let users = house
        .node
        .owner()
        .ask(Method::GET, "/v1/users")
        .await
        .map_err(|failure| failure.message)
        .unwrap();
    assert_eq!(
        (
            users["users"].as_array().unwrap().len(),
            &users["users"][0]["name"]
        ),
        (1, &Value::from("ann"))
    );

    sign_out(browser).await;
    house.go("/claim").await;
    browser
        .until("no second claim", "return location.pathname === '/sign-in'")
        .await;
    quiet(browser).await;
    let posts = browser.posts().await;
    assert!(posts.iter().any(|post| post == "/claim"), "{posts:?}");
    assert!(posts.iter().any(|post| post == "/sign-out"), "{posts:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_password_lets_in_to_where_somebody_wanted_to_go_and_a_wrong_one_does_not() {
    let house = House::empty().await;
    house.make_keeper().await;
    house.bucket("things", "lww").await;
    let browser = &house.browser;
    browser.size(1440, 900).await;
    house.go("/data/things?prefix=a").await;
    browser
        .until(
            "the sign-in",
            "return document.querySelector(`form[action='/sign-in']`)?.checkVisibility()",
        )
        .await;
    sign_in(browser, KEEPER, "not the password").await;
    browser
        .until(
            "a refusal",
            "return !!document.querySelector('.notice.bad')",
        )
        .await;
    let mut inspector = Inspector::new();
    inspector.shown_refusal(browser, "sign-in-wrong").await;
    inspector.done("sign-in");
    browser.size(1440, 900).await;
    sign_in(browser, KEEPER, PASSWORD).await;
    browser
        .until(
            "where it began",
            "return location.pathname + location.search === '/data/things?prefix=a'",
        )
        .await;
    sign_out(browser).await;
    house.go("/data").await;
    browser
        .until(
            "the sign-in",
            "return document.querySelector(`form[action='/sign-in']`)?.checkVisibility()",
        )
        .await;
    quiet(browser).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_admin_adds_changes_and_removes_people() {
    let house = House::empty().await;
    house.sign_in().await;
    let browser = &house.browser;
    browser.size(1440, 900).await;
    house.go("/").await;
    browser.click("header a:text(Settings)").await;
    browser.click("nav a:text(Users)").await;
    browser.open_form("add").await;
    browser.fill("#name", "bob").await;
    browser.click("label:text(data)").await;
    browser.fill("#password", PASSWORD).await;
    browser.fill("#again", PASSWORD).await;
    browser.click("form[action='/settings/users'] button").await;
    browser
        .until(
            "the user's page",
            "return location.pathname === '/settings/users/bob'",
        )
        .await;

    browser.open_form("rights").await;
    browser.click("label:text(support)").await;
    browser.click("button:text(Save)").await;
    browser
        .until(
            "it is said",
            "return location.search.includes('done=scopes')",
        )
        .await;
    browser.open_form("new-password").await;
    browser.fill("#password", "another fine morning").await;
    browser.fill("#again", "another fine morning").await;
    browser.click("form[action$='/password'] button").await;
    browser
        .until(
            "it is said",
            "return location.search.includes('done=password')",
        )
        .await;
    browser.click("form[action$='/link'] button").await;
    let link = browser
        .until(
            "the link",
            "return document.getElementById('link')?.textContent",
        )
        .await;
    sign_out(browser).await;

    // The link lets in once, as that user, who may not see what admins see.
    let link = link.as_str().unwrap();
    browser.go(link).await;
    browser
        .until("the overview", "return location.pathname === '/'")
        .await;
    assert!(browser.text().await.contains("bob"));
    house.go("/settings/users").await;
    assert!(!browser.has("#password").await, "{}", browser.text().await);
    browser.complaints().await;
    house.go("/").await;
    sign_out(browser).await;
    browser.go(link).await;
    assert!(!browser.has("#verdict").await, "works once");
    browser.complaints().await;

    house.sign_in().await;
    house.go("/settings/users/bob").await;
    browser.click("summary:text(Remove)").await;
    browser.click("#removal button.danger").await;
    until_done(browser, "removed").await;
    let users = house
        .node
        .owner()
        .ask(Method::GET, "/v1/users")
        .await
        .map_err(|failure| failure.message)
        .unwrap();
    assert_eq!(users["users"].as_array().unwrap().len(), 1, "{users}");
    let posts = browser.posts().await;
    for expected in [
        "",
        "/bob/scopes",
        "/bob/password",
        "/bob/link",
        "/bob/remove",
    ] {
        let expected = format!("/settings/users{expected}");
        assert!(posts.contains(&expected), "{expected} in {posts:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_back_a_form_shows_the_current_values() {
    let house = House::empty().await;
    house.sign_in().await;
    let (browser, owner) = (&house.browser, house.node.owner());
    let set_scope = async |scope| {
        let body = format!(r#"{{"scopes":["{scope}"]}}"#);
        let reply = call(&owner, "PUT", "/v1/users/other", &[], body).await;
        assert!(reply.status < 300, "{reply:?}");
    };
    set_scope("admin").await;
    house.go("/settings/users/other").await;
    house.go("/members").await;

    set_scope("support").await;
    browser.run("history.back()", &[]).await;

    let checked = "return location.pathname.endsWith('/other') && document.readyState === 'complete' \
        && [...document.querySelectorAll('#rights :checked')].map((box) => box.value).join()";
    assert_eq!(browser.until("the form", checked).await, "support");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_token_is_shown_once_works_and_is_removed() {
    let house = House::empty().await;
    house.sign_in().await;
    let browser = &house.browser;
    browser.size(1440, 900).await;
    house.go("/settings/users").await;
    browser.click("main a:text(Tokens)").await;
    browser.open_form("make").await;
    browser.fill("#name", "meters").await;
    browser.click("label:text(data)").await;
    browser.click("#make button.primary").await;
    let secret = browser
        .until(
            "the secret",
            "return document.getElementById('secret')?.textContent",
        )
        .await;
    let secret = secret.as_str().unwrap().to_owned();
    let mut inspector = Inspector::new();
    inspector.state(browser, "token-made").await;
    inspector.done("token-made");
    let works = client(&house.url, Some(&secret));
    assert_eq!(
        call(&works, "GET", "/v1/buckets", &[], "").await.status,
        200
    );
    house.go("/settings/tokens").await;
    let source = browser
        .run("return document.documentElement.outerHTML", &[])
        .await;
    assert!(!source.as_str().unwrap().contains(&secret), "shown once");

    browser.size(1440, 900).await;
    browser
        .click("a[href^='/settings/tokens/']:text(meters)")
        .await;
    browser.click("form[action$='/remove'] button").await;
    until_done(browser, "removed").await;
    assert_eq!(
        call(&works, "GET", "/v1/buckets", &[], "").await.status,
        401
    );
    quiet(browser).await;
    let posts = browser.posts().await;
    assert!(
        posts.iter().any(|post| post == "/settings/tokens"),
        "{posts:?}"
    );
    assert!(
        posts
            .iter()
            .any(|post| post.starts_with("/settings/tokens/") && post.ends_with("/remove")),
        "{posts:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn everyone_changes_their_own_password() {
    let house = House::empty().await;
    let browser = &house.browser;
    let mut inspector = Inspector::new();
    // Whoever may see nothing of the node gets here too, by the menu.
    let document = serde_json::json!({ "password": PASSWORD, "scopes": ["device:read"] });
    let made = house
        .node
        .owner()
        .tell(Method::PUT, "/v1/users/kim", &document)
        .await;
    made.map_err(|failure| failure.message).unwrap();
    browser.size(1440, 900).await;
    house.go("/sign-in").await;
    sign_in(browser, "kim", PASSWORD).await;
    browser.shows("forbidden").await;
    inspector.shown_refusal(browser, "nothing-open").await;
    browser.size(1440, 900).await;
    browser.click("#menu summary").await;
    browser.click("#menu a[href='/settings/password']").await;
    browser
        .until(
            "kim's form",
            "return document.querySelector('#change bdi')?.innerText === 'kim'",
        )
        .await;
    inspector.state(browser, "password-of-a-device").await;

    browser.size(1440, 900).await;
    let fill = async |current: &str| {
        browser.fill("#current", current).await;
        browser.fill("#password", "another fine morning").await;
        browser.fill("#again", "another fine morning").await;
        browser.click("form[action$='/password'] button").await;
    };
    fill("not it at all").await;
    browser
        .until(
            "the refusal",
            "return document.querySelector(`#current[aria-invalid]`)?.checkVisibility()",
        )
        .await;
    inspector.shown_refusal(browser, "password-wrong").await;
    browser.size(1440, 900).await;
    fill(PASSWORD).await;
    until_done(browser, "changed").await;
    inspector.state(browser, "password-changed").await;
    inspector.done("password");
    sign_out(browser).await;
    sign_in(browser, "kim", "another fine morning").await;
    browser.shows("forbidden").await;
    let posts = browser.posts().await;
    assert!(
        posts.iter().any(|post| post == "/settings/password"),
        "{posts:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sign_out_goes_on_when_the_live_stream_ends_before_its_answer() {
    let house = House::empty().await;
    house.sign_in().await;
    house.go("/settings/users").await;
    let race = "let stream;
        EventSource = class extends EventTarget { constructor() { super(); stream = this } close() {} };
        // The page reconnects after a pause.
        document.getElementById('pause').click();
        document.getElementById('pause').click();
        const form = document.querySelector('form[action=\"/sign-out\"]');
        form.addEventListener('submit', (event) => event.preventDefault());
        form.requestSubmit();
        let reloads = false;
        navigation.addEventListener('navigate', (event) => { reloads = true; event.preventDefault(); });
        stream.dispatchEvent(new Event('end'));
        return reloads";
    assert_eq!(house.browser.run(race, &[]).await, false);
}
