//! An app's own pages in a browser: a build of Vite, their isolation from the console, and the live
//! pages that we ship.

use std::fs;
use std::path::Path;
use std::process::Command;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::support::apps::{Vendor, apply, set};
use crate::support::browser::driver::Browser;
use crate::support::browser::house::{House, KEEPER, PASSWORD};
use crate::support::browser::inspect::Inspector;
use crate::support::cluster::{Cluster, free_ports};
use crate::support::examples::{EXAMPLES, Example, output_of, program, shell};
use crate::support::members::get;
use crate::support::{BINARY, call, client, eventually, ringfort_in, spawn_logged};

/// Its policy forbids nothing, so only the node protects the console.
const OPEN_SETUP: &str = r#"
buckets.uploads = { kind = "file" }
web = { dir = "pages", content_security_policy = "default-src * data: blob: 'unsafe-inline' 'unsafe-eval'" }
"#;
/// Stores any type, and tries to have it shown in the browser.
const UPLOADS: &str = r#"
export default {
  fetch(request, ctx) {
    const url = new URL(request.url);
    const name = url.pathname.slice("/app/".length);
    const type = request.headers.get("content-type");
    if (request.method === "PUT")
      return ctx.request("PUT", `/v1/files/uploads/${name}`, request.body, { "content-type": type });

    const response = ctx.file("uploads", name);
    if (url.search) response.headers.set("content-disposition", "inline");
    return response;
  },
};
"#;
/// A headless browser never hides a tab by itself.
const SET_HIDDEN: &str =
    "Object.defineProperty(document, 'hidden', { value: arguments[0], configurable: true });
    document.dispatchEvent(new Event('visibilitychange'))";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_react_app_keeps_its_deep_links_and_the_scripts_of_an_older_tab() {
    const DEEP_LINK: &str = "/orders/7?note=two%20words#items";
    let house = House::empty().await;
    let (browser, vendor) = (&house.browser, Vendor::new());
    let pages = serve(&house, &vendor, build_react(&vendor, "1")).await;
    let user = json!({ "password": PASSWORD, "scopes": ["app"] }).to_string();
    assert!(
        call(&house.node.owner(), "PUT", "/v1/users/clerk", &[], user)
            .await
            .status
            < 300
    );

    browser.go(&format!("{pages}{DEEP_LINK}")).await;
    browser.fill("#name", "clerk").await;
    browser.fill("#password", PASSWORD).await;
    browser.click("form:has(#password) button").await;
    browser.shows("Order 7 in version 1").await;
    assert_eq!(browser.here().await, DEEP_LINK);

    // The browser has logged the 401 that led to the sign-in.
    browser.complaints().await;
    reload(browser).await;
    browser.shows("Order 7 in version 1").await;

    apply(&house.node.owner(), build_react(&vendor, "2")).await;
    let is_replaced = "return fetch('/index.html').then(async (it) =>
        it.ok && !(await it.text()).includes(document.scripts[0].getAttribute('src')))";
    browser.until("the second version", is_replaced).await;

    // The capitals come from the lazy style sheet.
    browser.click("a:text(Report)").await;
    browser.shows("REPORT IN VERSION 1").await;
    reload(browser).await;
    browser.shows("REPORT IN VERSION 2").await;
    assert_eq!(browser.complaints().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_cannot_use_an_admins_session_and_an_upload_never_runs() {
    let house = House::empty().await;
    house.sign_in().await;
    house.browser.size(100, 100).await;
    let picture = fs::read(house.browser.shot("a-private-picture").await).unwrap();
    house.bucket("private", "lww").await;
    house
        .put("private/image", "image/png", picture.clone())
        .await;
    house.put("private/script", "text/javascript", "0").await;

    let vendor = Vendor::new();
    fs::create_dir(vendor.path("pages")).unwrap();
    vendor.write(
        "pages/index.html",
        "<!doctype html><script src='/reach.js'></script><h1>Open</h1>",
    );
    vendor.write("pages/reach.js", include_str!("js/reach.js"));
    vendor.write("pages/own.png", picture);
    vendor.write("pages/own.js", "0");
    vendor.write("pages/own.json", "{}");
    vendor.write("app.js", UPLOADS);
    let pages = serve(&house, &vendor, vendor.pack_setup("1", OPEN_SETUP)).await;

    // Not even this setting may open the session to the pages.
    set(&house.node.owner(), "cors_origins", &pages).await;
    a_page_changes_nothing(&house, &pages).await;
    uploads_never_run(&house, &pages).await;
    // Last, because it leaves a window open, after which chromedriver can miss the end of a
    // navigation.
    a_page_reads_nothing(&house, &pages).await;
}

async fn a_page_changes_nothing(house: &House, pages: &str) {
    let House {
        browser, node, url, ..
    } = house;
    let is_planted = async |path| get(node, path).await.to_string().contains("planted");

    browser.go(pages).await;
    for base in [url.as_str(), pages] {
        browser
            .run("return change(arguments[0])", &[base.into()])
            .await;
    }
    browser
        .run("submitForm(arguments[0], '_self')", &[json!(url)])
        .await;
    browser.shows("403 Forbidden").await;
    assert!(!is_planted("/v1/tokens").await);
    assert!(!is_planted("/v1/kv/private").await);

    // The session still lives, and the same form works from the console's own origin.
    house.go("/settings/users").await;
    browser.shows(KEEPER).await;
    browser
        .run(
            &format!("{}; submitForm('', '_self')", include_str!("js/reach.js")),
            &[],
        )
        .await;
    eventually("the token", async || {
        is_planted("/v1/tokens").await.then_some(())
    })
    .await;
}

async fn uploads_never_run(house: &House, pages: &str) {
    const SCRIPT: &str = "<script>localStorage.ran = location.href</script>";
    const UPLOAD: &str = "const [url, type, body] = arguments;
        return fetch(url, { method: 'PUT', headers: { 'content-type': type }, body }).then((it) => it.status)";
    let browser = &house.browser;
    let downloads = tempfile::tempdir().unwrap();
    browser
        .cdp(
            "Browser.setDownloadBehavior",
            json!({ "behavior": "allow", "downloadPath": downloads.path() }),
        )
        .await;
    browser.go(pages).await;

    let svg = format!("<svg xmlns='http://www.w3.org/2000/svg'>{SCRIPT}</svg>");
    for (name, media_type, body) in [
        ("page.html", "text/html", SCRIPT),
        ("drawing.svg", "image/svg+xml", &svg),
    ] {
        let url = format!("{pages}/app/{name}");
        assert_eq!(
            browser
                .run(UPLOAD, &[json!(url), json!(media_type), json!(body)])
                .await,
            200
        );

        browser.go(&url).await;
        let saved = async || {
            fs::read_to_string(downloads.path().join(name))
                .ok()
                .filter(|text| text == body)
        };
        eventually("the download", saved).await;

        browser.go(&format!("{url}?inline")).await;
        browser.go(pages).await;
        assert_eq!(
            browser.run("return localStorage.ran", &[]).await,
            Value::Null
        );
    }
}

async fn a_page_reads_nothing(house: &House, pages: &str) {
    let browser = &house.browser;
    browser.go(pages).await;
    let read = async |targets: Value| browser.run("return read(arguments[0])", &[targets]).await;

    let own =
        read(json!({ "page": "/", "data": "/own.json", "image": "/own.png", "script": "/own.js" }))
            .await;
    assert_eq!(
        own.as_array().unwrap().len(),
        8,
        "each way but the cookie must work on the page's own files: {own}"
    );

    let paths = [
        "/settings/users",
        "/v1/kv/private",
        "/v1/kv/private/image",
        "/v1/kv/private/script",
    ];
    let [page, data, image, script] = paths.map(|path| house.at(path));
    assert_eq!(
        read(json!({ "page": page, "data": data, "image": image, "script": script })).await,
        json!([])
    );

    for path in paths {
        assert_eq!(
            status_in(browser, "GET", path).await,
            404,
            "{path} on the port of the pages"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_of_a_new_app_shows_each_reading_as_it_arrives() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!(ringfort_in(dir.path(), &["app", "new", "rooms"]).code, 0);
    let cluster = Cluster::start_in(dir, Command::new(BINARY), &["--app", "rooms"]).await;
    let sensor = client(
        &cluster.urls()[0],
        cluster.document["app_tokens"]["sensors"].as_str(),
    );

    let browser = Browser::start().await;
    browser
        .go(&printed_url(&cluster.dir.path().join("log"), "opens them once").await)
        .await;
    browser.shows("Live").await;
    for celsius in [21.5, 19.25] {
        let reading = json!({ "celsius": celsius }).to_string();
        assert_eq!(
            call(&sensor, "POST", "/app/readings", &[], reading)
                .await
                .status,
            204
        );
        browser.shows(&format!("{celsius} °C")).await;
    }
    assert!(!browser.text().await.contains("21.5"));

    let mut inspector = Inspector::new();
    inspector.state(&browser, "new-app").await;
    inspector.done("new-app");

    a_reading_keeps_the_selection(&cluster, &browser).await;
    a_hidden_tab_catches_up_when_it_is_shown(&cluster, &browser).await;
    expired_readings_vanish(&cluster, &browser).await;

    cluster.signal(0, Signal::STOP);
    browser.shows("Not updated since").await;
    cluster.signal(0, Signal::CONT);
    browser.shows("Live").await;

    // As from another tab. The stream ends, and the page leads to the sign-in by itself.
    browser
        .run("fetch('/_ringfort/sign-out', { method: 'POST' })", &[])
        .await;
    browser
        .until("the sign-in", "return location.pathname === '/sign-in'")
        .await;
}

async fn a_reading_keeps_the_selection(cluster: &Cluster, browser: &Browser) {
    const SELECT: &str = "const name = document.querySelector('#sensors li:last-child').firstChild;
        getSelection().setBaseAndExtent(name, 0, name, 4)";
    put_latest(cluster, "hall", 1).await;
    browser.shows("hall: 1 °C").await;
    browser.run(SELECT, &[]).await;

    put_latest(cluster, "hall", 2).await;
    browser.shows("hall: 2 °C").await;
    assert_eq!(
        browser.run("return String(getSelection())", &[]).await,
        "hall"
    );
}

async fn a_hidden_tab_catches_up_when_it_is_shown(cluster: &Cluster, browser: &Browser) {
    const COUNT_CLOSES: &str = "const { close } = EventSource.prototype;
        window.closes = 0;
        EventSource.prototype.close = function () { closes += 1; close.call(this); }";
    browser.run(COUNT_CLOSES, &[]).await;
    browser.run(SET_HIDDEN, &[true.into()]).await;
    assert_eq!(browser.run("return closes", &[]).await, 1);

    put_latest(cluster, "hall", 3).await;
    browser.run(SET_HIDDEN, &[false.into()]).await;
    browser.shows("hall: 3 °C").await;
    assert_eq!(
        browser.run("return String(getSelection())", &[]).await,
        "hall"
    );
}

/// Only the browser's clock moves, so the node still lists the readings afterwards.
async fn expired_readings_vanish(cluster: &Cluster, browser: &Browser) {
    const SKIP_TWO_HOURS: &str = "const { now } = Date; Date.now = () => now() + 7_200_000";
    put_latest(cluster, "yard?ttl=1h", 4).await;
    browser.shows("yard: 4 °C").await;
    browser.run(SKIP_TWO_HOURS, &[]).await;
    browser
        .until(
            "the expiry of a change",
            "return !document.body.innerText.includes('yard')",
        )
        .await;

    for is_hidden in [true, false] {
        browser.run(SET_HIDDEN, &[is_hidden.into()]).await;
    }
    browser.shows("yard: 4 °C").await;
    browser.run(SKIP_TWO_HOURS, &[]).await;
    browser
        .until(
            "the expiry of a listed key",
            "return !document.body.innerText.includes('yard')",
        )
        .await;
    browser.shows("hall: 3 °C").await;
}

async fn put_latest(cluster: &Cluster, key_and_query: &str, celsius: u8) {
    let path = format!("/v1/kv/latest/{key_and_query}");
    let reading = json!({ "celsius": celsius, "at": "2027-01-01T08:00:00Z" }).to_string();
    let stored = call(
        &cluster.client(0),
        "PUT",
        &path,
        &[("content-type", "application/json")],
        reading,
    )
    .await;
    assert_eq!(stored.status, 200, "{stored:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lockers_page_follows_a_parcel_and_keeps_staff_and_devices_apart() {
    let dir = tempfile::tempdir().unwrap();
    let (log, data) = (dir.path().join("log"), dir.path().join("lockers-data"));
    let run = program(
        dir.path(),
        &format!("{EXAMPLES}/lockers/run"),
        &["up", &free_ports(19).to_string()],
    );
    let _example = Example(spawn_logged(run, &log));

    let browser = Browser::start().await;
    let pages = printed_url(&log, "The staff's page").await;
    browser.go(&printed_url(&log, "Sign in").await).await;
    browser.go(&pages).await;
    browser.shows("hills is online").await;

    output_of(shell(
        &data,
        r#"ringfort app call Locker hills deposit '{"parcel": "<b>books", "seconds": 60}'"#,
    ));
    browser.shows("inside: <b>books").await;

    let mut inspector = Inspector::new();
    inspector.state(&browser, "lockers").await;
    inspector.done("lockers");

    let locker = client(
        &pages,
        Some(fs::read_to_string(data.join("hills.token")).unwrap().trim()),
    );
    for (of_staff, of_devices) in [("/app/lockers", "/app/beat"), ("/app/live", "/app/opened")] {
        assert_eq!(call(&locker, "GET", of_staff, &[], "").await.status, 403);
        assert_eq!(status_in(&browser, "POST", of_devices).await, 404);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_admin_sets_a_secret_and_groups_in_the_console() {
    let house = House::empty().await;
    house.sign_in().await;
    let (browser, vendor) = (&house.browser, Vendor::new());
    vendor.write(
        "app.js",
        "export default { fetch: (_, ctx) => new Response(`${ctx.secret('door')}:${ctx.user.groups}`) };",
    );
    let pages = serve(
        &house,
        &vendor,
        vendor.pack_setup("1", "secrets.door = {}\nweb = {}"),
    )
    .await;

    house.go(&format!("/settings/users/{KEEPER}")).await;
    browser.click("#rights summary").await;
    browser.fill("#groups", "west, east\n").await;
    browser.shows("east, west").await;

    // The second save is of the unchanged form.
    for typed in ["4711\n", ""] {
        house.go("/application").await;
        browser.click("#secret-door-edit summary").await;
        browser.fill("#secret-door-value", typed).await;
        browser.click("#secret-door-save").await;
        browser
            .until(
                "the result",
                "return !document.querySelector('#secret-door-edit[open]')",
            )
            .await;
    }

    browser.click("#secret-door-edit summary").await;
    let mut inspector = Inspector::new();
    inspector.state(browser, "app-secret").await;
    inspector.done("app-secret");

    browser.go(&format!("{pages}/app/")).await;
    browser.shows("4711:east,west").await;
}

/// Returns a package with nothing but the output of Vite.
fn build_react(vendor: &Vendor, version: &str) -> Vec<u8> {
    const BUILD: &str =
        "[ -d node_modules ] || npm ci --silent; npm run build -- --emptyOutDir --outDir \"$0\"";
    let mut build = Command::new("sh");
    build
        .args(["-ec", BUILD])
        .arg(vendor.path("dist"))
        .env("VITE_VERSION", version);
    build.current_dir(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/it/browser/react"
    ));
    output_of(build);

    vendor.pack_setup(version, "web.dir = 'dist'")
}

/// Applies a package, and returns the URL of its pages.
async fn serve(house: &House, vendor: &Vendor, package: Vec<u8>) -> String {
    let owner = house.node.owner();
    vendor.be_trusted_by(&owner).await;
    set(&owner, "web_port", "any").await;
    apply(&owner, package).await;
    eventually("the pages", async || {
        get(&house.node, "/v1/app").await["pages"]["url"]
            .as_str()
            .map(str::to_owned)
    })
    .await
}

async fn reload(browser: &Browser) {
    browser
        .run("window.isOld = true; location.reload()", &[])
        .await;
    browser.until("the reload", "return !window.isOld").await;
}

async fn status_in(browser: &Browser, method: &str, path: &str) -> Value {
    browser
        .run(
            &format!("return fetch('{path}', {{ method: '{method}' }}).then((it) => it.status)"),
            &[],
        )
        .await
}

/// Waits for a line with these words, and returns its URL.
async fn printed_url(log: &Path, words: &str) -> String {
    eventually(words, async || {
        let printed = fs::read_to_string(log).unwrap();
        let line = printed.lines().find(|line| line.contains(words))?;
        line.split_whitespace()
            .find(|word| word.starts_with("http"))
            .map(str::to_owned)
    })
    .await
}
