//! Single sign-on in a browser, against `oidc-provider` from npm. `provider/provider.js` describes
//! the plans that it takes.

use std::io::Read;

use serde_json::{Value, json};

use crate::support::apps::{Vendor, apply};
use crate::support::browser::driver::Browser;
use crate::support::browser::house::{House, KEEPER, PASSWORD, sign_in};
use crate::support::browser::inspect::Inspector;
use crate::support::bundle::unpacked;
use crate::support::cli::run;
use crate::support::manual::run_manual;
use crate::support::members::{cluster, get};
use crate::support::provider::{Provider, SECRET};
use crate::support::settings::set;
use crate::support::{self, Node, call, client};

const MANUAL: &str = include_str!("../../../docs/operation/single-sign-on.md");
const WANTED: &str = "/logs?level=info&text=two%20words";

impl Provider {
    /// Signs in with a browser that has no cookies. Returns the user's name, or the text of the
    /// refusal.
    async fn sign_on(
        &mut self,
        browser: &Browser,
        url: &str,
        plan: &Value,
    ) -> Result<String, String> {
        const OUTCOME: &str = "return document.readyState === 'complete' && document.querySelector(
            location.pathname.startsWith('/sign-in') ? '.notice.bad' : '#menu strong')?.textContent";
        self.prepare(plan);
        begin(browser, url).await;
        browser.click("#agree").await;
        let outcome = browser
            .until("a user or a refusal", OUTCOME)
            .await
            .as_str()
            .unwrap()
            .to_owned();
        let is_inside = browser.here().await == WANTED;
        assert_eq!(
            opens(url, &cookies(browser).await, "/members").await,
            is_inside,
            "{plan}: {outcome}"
        );
        if is_inside { Ok(outcome) } else { Err(outcome) }
    }
}

async fn begin(browser: &Browser, url: &str) {
    browser.cdp("Network.clearBrowserCookies", json!({})).await;
    browser.go(&format!("{url}{WANTED}")).await;
    browser.click("#sign-on").await;
}

/// The `Cookie` header for the page that the browser shows.
async fn cookies(browser: &Browser) -> String {
    let all = browser.cdp("Network.getCookies", json!({})).await;
    let pair = |cookie: &Value| {
        ["name", "value"]
            .map(|field| cookie[field].as_str().unwrap())
            .join("=")
    };
    all["cookies"]
        .as_array()
        .unwrap()
        .iter()
        .map(pair)
        .collect::<Vec<_>>()
        .join("; ")
}

async fn opens(url: &str, cookies: &str, path: &str) -> bool {
    call(&client(url, None), "GET", path, &[("cookie", cookies)], "")
        .await
        .status
        == 200
}

/// The plan for an honest sign-in, with `more` added.
fn plan(name: &str, groups: &[&str], mut more: Value) -> Value {
    more["person"] =
        json!({ "sub": format!("id-of-{name}"), "preferred_username": name, "groups": groups });
    more
}

/// Null if there is none.
async fn user(node: &Node, name: &str) -> Value {
    let users = get(node, "/v1/users").await;
    users["users"]
        .as_array()
        .unwrap()
        .iter()
        .find(|user| user["name"] == name)
        .cloned()
        .unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_provider_that_is_set_up_in_the_console_signs_people_in_at_each_machine() {
    let dir = tempfile::tempdir().unwrap();
    let nodes = cluster(dir.path(), 3).await;
    let urls = [
        nodes[0].url().await,
        nodes[1].url().await,
        nodes[2].url().await,
    ];
    let mut provider = Provider::spawn(&urls);
    let browser = Browser::start().await;
    sign_in(&browser, &nodes[0]).await;
    browser.go(&format!("{}/settings/sign-on", urls[0])).await;
    browser.fill("#oidc_issuer", &provider.issuer).await;
    browser.fill("#oidc_client", "ringfort").await;
    browser
        .fill(
            "#oidc_scopes",
            "it=admin, Help Desk=support, plant=operate, plant=data",
        )
        .await;
    for (secret, result) in [("wrong-s3cret", "invalid_client"), (SECRET, "Works")] {
        browser.fill("#oidc_secret", secret).await;
        browser.click("#test-oidc").await;
        let thrice = format!(
            "return document.getElementById('trials')?.innerText.split('{result}').length === 4"
        );
        browser.until(result, &thrice).await;
    }

    let people = [
        ("chief", "it", json!(["admin"])),
        ("supporter", "Help Desk", json!(["support"])),
        ("operator", "plant", json!(["data", "operate"])),
    ];
    // In the second round the key is new, and each person comes to another machine.
    for round in 0..2 {
        for (index, (name, group, scopes)) in people.iter().enumerate() {
            let at = (index + round) % nodes.len();
            let plan = plan(
                name,
                &["staff", group],
                json!({ "newKey": (round, index) == (1, 0) }),
            );
            assert_eq!(
                provider.sign_on(&browser, &urls[at], &plan).await.unwrap(),
                *name
            );
            assert_eq!(user(&nodes[at], name).await["scopes"], *scopes);
            assert_eq!(
                opens(&urls[at], &cookies(&browser).await, "/settings/users").await,
                *group == "it"
            );
        }
    }
    assert_eq!(browser.complaints().await, Vec::<String>::new());

    provider
        .sign_on(&browser, &urls[0], &plan("chief", &["it"], json!({})))
        .await
        .unwrap();
    let as_last_admin = cookies(&browser).await;
    for local in get(&nodes[0], "/v1/users").await["users"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|it| it["single_sign_on"] == false)
    {
        assert_eq!(
            run(&nodes[0], &["user", "rm", local["name"].as_str().unwrap()]).code,
            0
        );
    }
    provider
        .sign_on(&browser, &urls[0], &plan("chief", &["plant"], json!({})))
        .await
        .unwrap_err();
    assert!(!opens(&urls[0], &as_last_admin, "/members").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deep_link_leads_through_the_provider_to_a_page_that_knows_the_groups() {
    const DEEP_LINK: &str = "/orders/7?note=two%20words#items";
    const CALL: &str = "return fetch('/app/', { method: arguments[0] }).then((it) => it.ok ? it.json() : it.status)";
    let house = House::empty().await;
    let House {
        browser, node, url, ..
    } = &house;
    house.make_keeper().await;
    let mut provider = Provider::spawn(std::slice::from_ref(url));
    for (key, value) in [
        ("oidc_issuer", provider.issuer.as_str()),
        ("oidc_client", "ringfort"),
        ("oidc_secret", SECRET),
        ("oidc_scopes", "depot=app,auditors=app:read"),
        ("web_port", "any"),
    ] {
        set(node, key, value).await;
    }

    let vendor = Vendor::new();
    std::fs::create_dir(vendor.path("pages")).unwrap();
    vendor.write("pages/index.html", "<!doctype html><h1>Orders</h1>");
    vendor.write(
        "app.js",
        "export default { fetch: (request, ctx) => Response.json(ctx.user) };",
    );
    vendor.be_trusted_by(&node.owner()).await;
    apply(&node.owner(), vendor.pack_setup("1", "web.dir = 'pages'")).await;
    let find_pages = async || {
        get(node, "/v1/app").await["pages"]["url"]
            .as_str()
            .map(str::to_owned)
    };
    let pages = support::eventually("the pages", find_pages).await;

    // The same person moves to another group.
    let mut ids = Vec::new();
    for (group, scope) in [("depot", "app"), ("auditors", "app:read")] {
        provider.prepare(&plan("clerk", &["canteen", group], json!({})));
        browser.cdp("Network.clearBrowserCookies", json!({})).await;
        // From the same address, the browser would only scroll to the fragment.
        browser.go("about:blank").await;
        browser.go(&format!("{pages}{DEEP_LINK}")).await;
        browser.click("#sign-on").await;
        browser.click("#agree").await;
        browser.shows("Orders").await;
        assert_eq!(browser.here().await, DEEP_LINK);

        let user = browser.run(CALL, &["GET".into()]).await;
        assert_eq!(
            json!([user["name"], user["scopes"], user["groups"]]),
            json!(["clerk", [scope], [group]])
        );
        ids.push(user["id"].clone());
        assert_eq!(
            browser.run(CALL, &["POST".into()]).await,
            if scope == "app" { user } else { json!(403) }
        );
        assert!(!opens(url, &cookies(browser).await, "/members").await);
    }
    assert_eq!(ids[0], ids[1]);
}

/// The parts share one node, browser and provider, because starting them takes longer than most
/// parts do.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_provider_that_is_set_up_by_the_manual_lets_in_only_whom_it_should() {
    let house = House::empty().await;
    house.make_keeper().await;
    let mut provider = Provider::spawn(std::slice::from_ref(&house.url));
    let as_owner = format!(
        "env -u RINGFORT_URL -u RINGFORT_TOKEN RINGFORT_DATA={} ",
        house.node.data.display()
    );
    let manual = MANUAL
        .replace("https://login.site.example", &provider.issuer)
        .replace("$CLIENT_SECRET", SECRET)
        .replace("sudo ", &as_owner);
    let (set_up, way_in) = manual.split_once("## When the provider is down").unwrap();
    run_manual(set_up, &house.node).await;

    the_ways_of_other_providers_work(&house, &mut provider).await;
    wrong_answers_are_refused(&house, &mut provider).await;
    scopes_follow_the_groups(&house, &mut provider).await;
    let name = a_name_opens_no_local_account(&house, &mut provider).await;
    let other_issuer = format!("{}/other", provider.issuer);
    failures_are_throttled(&house.url).await;
    drop(provider);
    local_ways_in_stay_open(&house, &way_in.replace("NAME", &name)).await;
    the_secret_is_shown_nowhere(&house.node).await;
    another_issuer_gets_no_secret(&house, &other_issuer).await;
}

async fn wrong_answers_are_refused(house: &House, provider: &mut Provider) {
    let other = format!("{}/other", provider.issuer);
    let cases = [
        (json!({ "query": { "state": "other" } }), "state is wrong"),
        (json!({ "query": { "iss": other } }), "from another issuer"),
        (json!({ "token": { "nonce": "other" } }), "Invalid nonce"),
        (json!({ "token": { "iss": other } }), "Invalid issuer"),
        (json!({ "token": { "aud": "other" } }), "Invalid audiences"),
        (
            json!({ "token": { "azp": "other" } }),
            "issued to another client",
        ),
        (json!({ "token": { "exp": 1_700_000_000 } }), "Expired"),
        (
            json!({ "token": {}, "foreignKey": true }),
            "Signature verification failed",
        ),
    ];
    for some in cases.chunks(4) {
        for (fault, reason) in some {
            let plan = plan("stranger", &["it-admins"], fault.clone());
            let refusal = provider
                .sign_on(&house.browser, &house.url, &plan)
                .await
                .unwrap_err();
            assert!(refusal.contains(reason), "{fault}: {refusal}");
        }
        // This resets the throttle, and shows that signing a token again does not spoil it.
        let plan = plan("colleague", &["it-admins"], json!({ "token": {} }));
        provider
            .sign_on(&house.browser, &house.url, &plan)
            .await
            .unwrap();
    }
    assert_eq!(user(&house.node, "stranger").await, Value::Null);
}

/// The browser is signed in as `colleague`, who is an admin.
async fn scopes_follow_the_groups(house: &House, provider: &mut Provider) {
    let House {
        browser, node, url, ..
    } = house;
    let as_admin = cookies(browser).await;
    assert!(opens(url, &as_admin, "/settings/users").await);
    let moved = plan("colleague", &["helpdesk"], json!({ "userinfoOnly": true }));
    assert_eq!(
        provider.sign_on(browser, url, &moved).await.unwrap(),
        "colleague"
    );
    assert_eq!(user(node, "colleague").await["scopes"], json!(["support"]));
    assert!(opens(url, &as_admin, "/members").await);
    assert!(!opens(url, &as_admin, "/settings/users").await);

    let as_supporter = cookies(browser).await;
    browser.complaints().await;
    let refusal = provider
        .sign_on(browser, url, &plan("colleague", &["staff"], json!({})))
        .await
        .unwrap_err();
    assert!(refusal.contains("of your groups has a right"), "{refusal}");
    assert!(refusal.contains("staff"), "{refusal}");
    assert_eq!(user(node, "colleague").await, Value::Null);
    assert!(!opens(url, &as_supporter, "/members").await);
    let mut inspector = Inspector::new();
    inspector.shown_refusal(browser, "sign-on-refused").await;
    inspector.done("sign-on");

    provider.sign_on(browser, url, &moved).await.unwrap();
    let with_last_group = cookies(browser).await;
    let refusal = provider
        .sign_on(
            browser,
            url,
            &json!({ "person": { "sub": "id-of-colleague" } }),
        )
        .await
        .unwrap_err();
    assert!(refusal.contains("names no groups"), "{refusal}");
    assert!(user(node, "colleague").await.is_object(), "{refusal}");
    assert!(!opens(url, &with_last_group, "/members").await);
}

async fn the_ways_of_other_providers_work(house: &House, provider: &mut Provider) {
    let House {
        browser, node, url, ..
    } = house;
    let configure = |words: &[&str]| assert_eq!(run(node, &[&["config"], words].concat()).code, 0);
    let odd = json!({ "person": { "sub": "odd" }, "token": {
        "upn": "odd@site.example", "email": ["a", "b"], "amr": "pwd", "address": "Plant 1",
        "aud": ["ringfort", "4711"], "groups": { "helpdesk": { "1": "site.example" } },
    } });
    assert!(
        provider
            .sign_on(browser, url, &odd)
            .await
            .unwrap_err()
            .contains("oidc_audiences")
    );
    configure(&["set", "oidc_audiences", "4711"]);
    assert_eq!(
        provider.sign_on(browser, url, &odd).await.unwrap(),
        "odd@site.example"
    );

    // Only the user info says that this address is unverified.
    configure(&["set", "oidc_claim", "email"]);
    let unverified = json!({ "userinfoOnly": true, "person": { "sub": "new", "email_verified": false },
        "token": { "preferred_username": "new", "email": "helpdesk" } });
    let refusal = provider
        .sign_on(browser, url, &unverified)
        .await
        .unwrap_err();
    assert!(refusal.contains("verified"), "{refusal}");
    configure(&["unset", "oidc_claim"]);

    configure(&["set", "oidc_request_scopes", "openid allatclaims"]);
    let behind_proxy = [("x-forwarded-proto", "https")];
    let anybody = crate::support::client(url, None);
    // The node keeps the provider's description, with its settings, for a few seconds.
    let begun = crate::support::eventually("the new scopes", async || {
        let begun = crate::support::call(&anybody, "GET", "/sign-in/oidc", &behind_proxy, "").await;
        begun
            .header("location")?
            .contains("scope=openid+allatclaims&")
            .then_some(begun)
    })
    .await;
    assert!(begun.header("set-cookie").unwrap().ends_with("; Secure"));
    configure(&["unset", "oidc_request_scopes"]);
}

/// Returns the name that the person gets instead.
async fn a_name_opens_no_local_account(house: &House, provider: &mut Provider) -> String {
    let local = user(&house.node, KEEPER).await;
    let name = provider
        .sign_on(
            &house.browser,
            &house.url,
            &plan(KEEPER, &["helpdesk"], json!({})),
        )
        .await
        .unwrap();
    assert!(name.starts_with(&format!("{KEEPER}-")), "{name}");
    let made = user(&house.node, &name).await;
    assert_eq!(
        json!([made["scopes"], made["single_sign_on"], made["password"]]),
        json!([["support"], true, false])
    );
    assert_eq!(user(&house.node, KEEPER).await, local);
    let password = json!({ "password": PASSWORD }).to_string();
    assert_eq!(
        call(
            &house.node.owner(),
            "PUT",
            &format!("/v1/users/{name}"),
            &[],
            password
        )
        .await
        .status,
        422
    );
    name
}

/// Passwords and links must still work afterwards.
async fn failures_are_throttled(url: &str) {
    let stranger = client(url, None);
    let begun = call(&stranger, "GET", "/sign-in/oidc", &[], "").await;
    let cookie = begun
        .header("set-cookie")
        .unwrap()
        .split(';')
        .next()
        .unwrap();
    let state = begun
        .header("location")
        .unwrap()
        .split(['?', '&'])
        .find(|it| it.starts_with("state="))
        .unwrap();
    let path = format!("/sign-in/oidc/callback?{state}&code=wrong");
    let answer = async || {
        call(&stranger, "GET", &path, &[("cookie", cookie)], "")
            .await
            .status
    };
    for _ in 0..5 {
        assert_eq!(answer().await, 403);
    }
    support::eventually("the throttle", async || {
        (answer().await == 429).then_some(())
    })
    .await;
}

async fn local_ways_in_stay_open(house: &House, manual: &str) {
    let House {
        browser, node, url, ..
    } = house;
    let tested = run(node, &["config", "test", "oidc"]);
    assert_eq!(tested.code, 3, "{tested:?}");
    assert!(opens(url, &cookies(browser).await, "/members").await);
    // Any web page can make a browser ask for this, so it is not throttled.
    let stranger = client(url, None);
    let answer = async || {
        call(&stranger, "GET", "/sign-in/oidc/callback", &[], "")
            .await
            .status
    };
    for _ in 0..10 {
        assert_eq!(answer().await, 403);
    }

    browser.cdp("Network.clearBrowserCookies", json!({})).await;
    // Each run of the manual makes a token of this name.
    assert_eq!(run(node, &["token", "rm", "manual"]).code, 0);
    let printed = run_manual(manual, node).await;
    let code = printed
        .split_once("/sign-in/link/")
        .unwrap()
        .1
        .split_whitespace()
        .next()
        .unwrap();
    house.go(&format!("/sign-in/link/{code}")).await;
    assert!(opens(url, &cookies(browser).await, "/members").await);

    begin(browser, url).await;
    browser.shows("sign-on does not work now").await;
    browser.fill("#name", KEEPER).await;
    browser.fill("#password", PASSWORD).await;
    browser.click("form:has(#password) button").await;
    browser
        .until(
            "the wanted page",
            &format!("return location.pathname + location.search === '{WANTED}'"),
        )
        .await;
}

async fn the_secret_is_shown_nowhere(node: &Node) {
    let owner = node.owner();
    let mut backup = Vec::new();
    let packed = call(&owner, "GET", "/v1/backup", &[], "").await.body;
    flate2::read::MultiGzDecoder::new(&packed[..])
        .read_to_end(&mut backup)
        .unwrap();
    assert!(
        String::from_utf8_lossy(&backup).contains("helpdesk=support"),
        "settings can be read in a backup"
    );
    assert!(
        get(node, "/v1/audit")
            .await
            .to_string()
            .contains("`oidc_secret` is set")
    );
    let mut seen = vec![backup, node.log().into_bytes()];
    for path in [
        "/v1/settings",
        "/v1/settings/oidc_secret",
        "/v1/config",
        "/v1/audit",
        "/v1/timeline",
        "/v1/members/1/inside",
        "/settings/sign-on",
        "/settings/configuration",
        "/settings/contacts",
        "/settings/audit?chain=access",
    ] {
        let reply = call(&owner, "GET", path, &[], "").await;
        assert_eq!(reply.status, 200, "{path}");
        seen.push(reply.body);
    }
    seen.extend(
        unpacked(node, json!({}))
            .await
            .1
            .into_iter()
            .map(|(_, bytes)| bytes),
    );
    for bytes in seen {
        assert_eq!(
            String::from_utf8_lossy(&bytes)
                .lines()
                .find(|line| line.contains("s3cret")),
            None
        );
    }
}

async fn another_issuer_gets_no_secret(house: &House, issuer: &str) {
    house.go("/settings/sign-on").await;
    house.browser.open_form("edit-oidc").await;
    house.browser.fill("#oidc_issuer", issuer).await;
    house.browser.click("#save-oidc").await;
    house.browser.shows("is for the old issuer").await;
    assert_eq!(
        set(&house.node, "oidc_issuer", issuer).await["dropped_password"],
        true
    );
    assert_eq!(
        get(&house.node, "/v1/settings/oidc_secret").await["is_set"],
        false
    );
}
