//! The web port: the files of an app's pages, its users and its visitors.

use std::io::Read;
use std::net::TcpListener;
use std::process::Command;

use serde_json::{Value, json};

use crate::support::apps::{Vendor, apply, set};
use crate::support::cluster::{Cluster, kill};
use crate::support::console::{Browser, HTML, until_it_says};
use crate::support::http::{assert_refused, get};
use crate::support::manual::{code_blocks, run_manual};
use crate::support::metrics::metric;
use crate::support::queues::until_alarm;
use crate::support::web::{WebSite, fetch, pages_url, script};
use crate::support::{BINARY, api, call, client, eventually};

#[tokio::test]
async fn the_example_of_the_manual_runs() {
    let page = include_str!("../../../docs/guides/app-pages.md");
    let vendor = Vendor::new();
    std::fs::create_dir(vendor.path("dist")).unwrap();
    vendor.write("dist/index.html", "board");
    vendor.write("app.toml", code_blocks(page, "toml")[0]);
    vendor.write("app.js", code_blocks(page, "js")[0]);
    let node = vendor.site("data").await;
    apply(&node.owner(), vendor.pack_with(&["--key", "vendor.key"])).await;
    call(
        &node.owner(),
        "PUT",
        "/v1/files/plans/depot.png",
        &[],
        "plan",
    )
    .await;

    let printed = run_manual(&page.replace("7443", "any"), &node).await;
    let link = printed[printed.rfind("/sign-in").unwrap()..]
        .split_whitespace()
        .next()
        .unwrap();
    let mut browser = Browser {
        client: client(&pages_url(&node.owner()).await, None),
        cookie: String::new(),
    };
    assert_eq!(
        fetch(&browser, "GET", "/app/hours").await.json(),
        json!({ "opens": "08:00" })
    );
    browser.keep_cookie(&Browser::new(&node).await.get(link).await);

    for (path, body) in [
        ("/", "board"),
        ("/app/door", "4711-0815"),
        ("/app/plan", "plan"),
    ] {
        assert_eq!(browser.page(path).await, body);
    }
    let (mut notes, mut events) = (browser.stream("/app/notes").await, String::new());
    until_it_says(&mut notes, &mut events, "event: reset").await;
    assert_eq!(fetch(&browser, "PUT", "/app/note").await.status, 204);
    until_it_says(&mut notes, &mut events, r#""by":"dispatcher""#).await;
}

#[tokio::test]
async fn files_have_types_validators_gzip_and_ranges() {
    let site = WebSite::start().await;
    let visitor = site.visitor().client;
    let with = async |header| call(&visitor, "GET", "/assets/1.js", &[header], "").await;

    let plain = with(("accept-encoding", "gzip;q=0")).await;
    assert_eq!(
        (plain.text(), plain.header("content-type")),
        (&*script("1"), Some("text/javascript; charset=utf-8"))
    );
    assert!(
        plain
            .header("content-security-policy")
            .unwrap()
            .starts_with("default-src 'self';")
    );
    assert_eq!(
        with(("if-none-match", plain.header("etag").unwrap()))
            .await
            .status,
        304
    );
    assert_eq!(with(("range", "bytes=8-10")).await.text(), "log");
    assert_eq!(with(("range", "bytes=900000-")).await.status, 416);

    let (packed, mut unpacked) = (with(("accept-encoding", "br, gzip")).await, String::new());
    flate2::read::GzDecoder::new(&*packed.body)
        .read_to_string(&mut unpacked)
        .unwrap();
    assert_eq!(unpacked, script("1"));
    assert_ne!(packed.header("etag"), plain.header("etag"));

    let head = call(&visitor, "HEAD", "/assets/1.js", &[], "").await;
    assert_eq!(
        (head.header("content-length"), head.text()),
        (Some("160000"), "")
    );
    assert_eq!(metric(&site.owner, "ringfort_web_files_total").await, 6);
    assert_eq!(
        call(&visitor, "POST", "/assets/1.js", &[], "x")
            .await
            .status,
        405
    );
}

#[tokio::test]
async fn deep_links_get_the_nearest_index_and_open_tabs_their_older_scripts() {
    let site = WebSite::start().await;
    let user = site.user("clerk", "app").await;

    for (path, body) in [
        ("/orders/7", "index 1"),
        ("/help/a/b", "help"),
        ("/%C3%BCber%20uns", "about"),
    ] {
        assert_eq!(user.page(path).await, format!("private {body}"));
    }
    assert_eq!(
        user.get("/help?a=1").await.header("location"),
        Some("/help/?a=1")
    );
    for path in ["/assets/2.js", "/.env", "/app.js", "/v1/status", "/metrics"] {
        assert_eq!(fetch(&user, "GET", path).await.status, 404, "{path}");
    }

    site.deploy("2").await;
    assert_eq!(user.page("/").await, "private index 2");
    assert_eq!(
        fetch(&user, "GET", "/assets/1.js").await.text(),
        script("1")
    );
    assert_eq!(fetch(&user, "GET", "/assets/1.pdf").await.status, 404);

    assert_eq!(
        call(&site.owner, "POST", "/v1/app/rollback", &[], "")
            .await
            .status,
        200
    );
    assert_eq!(user.page("/").await, "private index 1");
    assert_eq!(
        fetch(&user, "GET", "/assets/2.js").await.text(),
        script("2")
    );
}

#[tokio::test]
async fn no_spelling_of_a_private_path_reaches_a_visitor() {
    let site = WebSite::start().await;
    let visitor = site.visitor();
    assert_eq!(
        fetch(&visitor, "GET", "/%61pp/%6Fpen/who").await.json()["pathname"],
        "/app/open/who"
    );

    let steps = [
        "../",
        "%2e%2e/",
        ".%2E/",
        "..%2f",
        "..%5c",
        "%252e%252e/",
        "..;/",
        "./../",
        "/../",
        "%09../",
        "%ff/",
    ];
    let escapes = steps.iter().flat_map(|step| {
        [
            format!("/app/open/{step}who"),
            format!("/assets/{step}index.html"),
        ]
    });
    for path in escapes {
        assert_eq!(
            fetch(&visitor, "GET", &path).await.problem(),
            (400, "bad_path".to_owned()),
            "{path}"
        );
    }

    for path in [
        "/",
        "/%69ndex.html",
        "/assets/x",
        "/app",
        "/app/open",
        "/app/open%2Fwho",
        "/app/OPEN/who",
        "/app/opener/",
    ] {
        let reply = visitor.get(path).await;
        assert_refused(&reply, 401, "/sign-in/app?next=");
        assert!(!reply.text().contains("private"), "{path}");
    }
}

#[tokio::test]
async fn the_scopes_for_pages_open_them_and_nothing_else() {
    let site = WebSite::start().await;
    let console = client(&site.node.url().await, None);

    for (name, scope, read, write) in [
        ("a", "app", 200, 200),
        ("b", "app:read", 200, 403),
        ("c", "data", 403, 403),
    ] {
        let user = site.user(name, scope).await;
        assert_eq!(user.get("/").await.status, read, "{scope}");
        assert_eq!(
            fetch(&user, "GET", "/app/who").await.status,
            read,
            "{scope}"
        );
        assert_eq!(
            fetch(&user, "POST", "/app/who").await.status,
            write,
            "{scope}"
        );

        for path in [
            "/v1/status",
            "/v1/buckets",
            "/v1/kv/notes/a",
            "/v1/app",
            "/app/who",
            "/logs",
        ] {
            let status = call(&console, "GET", path, &[("cookie", &user.cookie)], "")
                .await
                .status;
            assert!(
                scope == "data" || [401, 403].contains(&status),
                "{scope} gets {status} for {path}"
            );
        }
    }

    let token = api::ask(
        &site.owner,
        "POST",
        "tokens",
        json!({ "name": "t", "scopes": ["app"] }),
    )
    .await;
    assert_refused(&token, 422, "user");
}

#[tokio::test]
async fn another_origin_cannot_act_for_a_user() {
    let site = WebSite::start().await;
    let user = site.user("clerk", "app").await;
    let foreign = [
        ("cookie", &*user.cookie),
        ("sec-fetch-site", "same-site"),
        ("sec-fetch-mode", "no-cors"),
    ];

    for (method, path) in [
        ("POST", "/app/who"),
        ("GET", "/app/who"),
        ("GET", "/"),
        ("POST", "/_ringfort/sign-out"),
    ] {
        assert_eq!(
            call(&user.client, method, path, &foreign, "")
                .await
                .problem()
                .1,
            "cross_origin",
            "{path}"
        );
    }
    let public = call(&user.client, "POST", "/app/open/who", &foreign, "")
        .await
        .json();
    assert_eq!(
        (&public["user"], &public["visitor"]),
        (&Value::Null, &json!({ "address": "127.0.0.1" }))
    );

    let link = [
        foreign[0],
        foreign[1],
        HTML,
        ("sec-fetch-mode", "navigate"),
        ("sec-fetch-dest", "document"),
    ];
    assert_eq!(call(&user.client, "GET", "/", &link, "").await.status, 200);
    assert_eq!(
        user.get("/_ringfort/return?next=//example.invalid")
            .await
            .header("location"),
        Some("/")
    );

    assert_eq!(
        fetch(&user, "POST", "/_ringfort/sign-out").await.status,
        303
    );
    assert_eq!(fetch(&user, "GET", "/app/who").await.status, 401);
}

#[tokio::test]
async fn the_handler_gets_a_user_with_groups_or_a_device_with_claims() {
    let site = WebSite::start().await;
    let user = site.user("clerk", "app").await;
    site.set_groups("clerk", &["depot"]).await;
    let first = fetch(&user, "GET", "/app/who").await.json()["user"].take();
    assert_eq!(
        first,
        json!({ "id": first["id"], "name": "clerk", "scopes": ["app"], "groups": ["depot"] })
    );
    assert_eq!(
        fetch(&user, "GET", "/app/echo").await.header("cookie"),
        None
    );

    call(&site.owner, "DELETE", "/v1/users/clerk", &[], "").await;
    let second = fetch(&site.user("clerk", "app").await, "GET", "/app/who")
        .await
        .json()["user"]
        .take();
    assert!(second["id"] != first["id"], "{second}");
    assert!(second["groups"] == json!([]), "{second}");

    // A claim cannot make a user of a device.
    let claims = json!({ "model": "x2", "user": first });
    let token = site
        .vendor
        .factory
        .issue_token_with_claims("meters", "m-1", None, claims.as_object().unwrap())
        .unwrap();
    let device = client(&site.node.url().await, Some(&token));
    let seen = get(&device, "/app/who").await.json();
    assert_eq!(
        (&seen["claims"]["model"], &seen["user"]),
        (&json!("x2"), &Value::Null)
    );

    assert_eq!(
        get(&device, "/app/secret").await.status,
        403,
        "a path of the staff"
    );
    assert_eq!(
        get(&client(&site.url, Some(&token)), "/app/who")
            .await
            .status,
        403,
        "the port of the pages"
    );
    assert_eq!(
        get(&client(&site.url, Some("wrong")), "/app/open/who")
            .await
            .status,
        401
    );
}

#[tokio::test]
async fn visitors_in_a_loop_cause_no_rollback_and_others_are_served() {
    let site = WebSite::start().await;
    set(&site.owner, "web_proxies", "127.0.0.1").await;
    site.deploy("2").await;
    let (proxy, user) = (site.visitor().client, site.user("clerk", "app").await);
    let device = site.vendor.device(&site.node.url().await, "m-1");

    // Each request has its own address, because the failures of a single caller never count.
    let visit = async |host: usize, action: &str| {
        call(
            &proxy,
            "GET",
            &format!("/app/open/{action}"),
            &[("x-forwarded-for", &format!("192.0.2.{host}"))],
            "",
        )
        .await
    };
    for (host, action) in [["later", "object"].repeat(20), vec!["spin"; 6]]
        .concat()
        .into_iter()
        .enumerate()
    {
        let (bad, staff, meter) = tokio::join!(
            visit(host, action),
            fetch(&user, "GET", "/app/who"),
            get(&device, "/app/who")
        );
        assert!(bad.status >= 500, "{bad:?}");
        assert_eq!((staff.status, meter.status), (200, 200));
    }
    assert_eq!(
        visit(45, "spin").await.problem(),
        (429, "share_used_up".to_owned())
    );
    until_alarm(&site.owner, "app_failing", true).await;
    assert_eq!(user.page("/").await, "private index 2");

    // The same failures count if staff and devices have them.
    let is_rolled_back = async || {
        tokio::join!(
            fetch(&user, "GET", "/app/open/throw"),
            get(&device, "/app/open/throw")
        );
        (user.page("/").await == "private index 1").then_some(())
    };
    eventually("the rollback", is_rolled_back).await;
}

#[tokio::test]
async fn the_failures_of_one_user_raise_the_alarm_while_others_are_served() {
    let site = WebSite::start().await;
    let (clerk, other) = (
        site.user("clerk", "app").await,
        site.user("other", "app").await,
    );

    for _ in 0..12 {
        assert_eq!(fetch(&clerk, "GET", "/app/throw").await.status, 500);
        assert_eq!(fetch(&other, "GET", "/app/who").await.status, 200);
    }
    until_alarm(&site.owner, "12 of its 24 calls failed", true).await;
}

/// Waits for a series of the outcomes with this result.
async fn series_with(site: &WebSite, result: &str) -> Value {
    let find = async || {
        let outcomes = api::get(&site.owner, "outcomes").await;
        outcomes["series"]
            .as_array()
            .unwrap()
            .iter()
            .find(|it| it["result"] == result)
            .cloned()
    };
    eventually(result, find).await
}

#[tokio::test]
async fn a_write_that_is_refused_for_a_visitors_input_is_no_failure_of_the_site() {
    let site = WebSite::start().await;
    let path = format!("/app/open/note?key={}", "k".repeat(2000));
    assert_eq!(fetch(&site.visitor(), "GET", &path).await.status, 400);

    assert_eq!(
        series_with(&site, "visitor_refused").await["object"],
        "notes"
    );
}

#[tokio::test]
async fn a_webhook_that_is_retried_from_another_address_puts_one_job() {
    let site = WebSite::start().await;
    set(&site.owner, "web_proxies", "127.0.0.1").await;
    let proxy = site.visitor().client;
    let deliver = async |from| {
        call(
            &proxy,
            "POST",
            "/app/open/event?id=7",
            &[("x-forwarded-for", from)],
            "",
        )
        .await
    };

    let (first, second) = (deliver("192.0.2.1").await, deliver("192.0.2.2").await);
    assert_eq!((second.status, second.text()), (200, first.text()));
}

#[tokio::test]
async fn a_node_without_its_pages_is_not_ready_on_the_web_port() {
    let site = WebSite::start().await;
    let balancer = site.visitor().client;
    assert_eq!(get(&balancer, "/_ringfort/ready").await.text(), "ready\n");

    assert_eq!(
        call(&site.owner, "DELETE", "/v1/app", &[], "").await.status,
        204
    );
    let is_refused =
        async || (get(&balancer, "/_ringfort/ready").await.status == 503).then_some(());
    eventually("a failed probe", is_refused).await;
}

#[tokio::test]
async fn requests_for_the_pages_of_a_held_app_count_as_failures() {
    let source = WebSite::start().await;
    let node = source.vendor.site("restored").await;
    let owner = node.owner();
    let backup = get(&source.owner, "/v1/backup").await.body;
    assert_eq!(
        call(&owner, "POST", "/v1/restore?hold_app=true", &[], backup)
            .await
            .status,
        200
    );
    set(&owner, "web_port", "any").await;

    let site = WebSite {
        url: pages_url(&owner).await,
        owner,
        node,
        vendor: source.vendor,
    };
    assert_eq!(
        get(&site.visitor().client, "/assets/1.js").await.status,
        503
    );
    assert_eq!(
        series_with(&site, "app_unavailable").await["activity"],
        "calls of the app"
    );
}

#[tokio::test]
async fn only_an_admins_rollback_makes_a_closed_path_public_again() {
    let site = WebSite::start().await;
    site.deploy_with_public("2", r#"["/assets/"]"#).await;
    let users = [
        site.user("clerk", "app").await,
        site.user("other", "app").await,
    ];

    for user in users.iter().cycle().take(20) {
        assert_eq!(fetch(user, "GET", "/app/throw").await.status, 500);
    }
    until_alarm(&site.owner, "20 of its 20 calls failed", true).await;
    api::until_task_has_run(&site.owner, "app health", 3).await;
    assert_eq!(
        fetch(&site.visitor(), "GET", "/app/open/who").await.status,
        401
    );

    let status = api::ask(&site.owner, "POST", "app/rollback", json!({}))
        .await
        .json();
    assert_eq!(
        status["rolled_back"],
        "from 2 to 1 by hand, which makes `/app/open/` public again"
    );
}

#[tokio::test]
async fn a_webhook_that_calls_a_private_path_is_counted() {
    let site = WebSite::start().await;
    assert_eq!(
        call(&site.visitor().client, "POST", "/app/event", &[], "")
            .await
            .status,
        401
    );

    assert_eq!(
        series_with(&site, "unauthorized").await["activity"],
        "calls of the app"
    );
}

#[tokio::test]
async fn a_port_that_is_taken_raises_an_alarm_until_it_is_free() {
    let site = WebSite::start().await;
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    set(&site.owner, "web_port", &address.port().to_string()).await;
    until_alarm(&site.owner, "web_port_failing", true).await;

    drop(taken);
    until_alarm(&site.owner, "web_port_failing", false).await;
    assert_eq!(
        get(&client(&format!("http://{address}"), None), "/assets/1.js")
            .await
            .status,
        200
    );
}

#[tokio::test]
async fn a_proxy_gets_the_sign_in_links_and_its_clients_are_not_local() {
    let site = WebSite::start().await;
    site.user("clerk", "app").await;
    set(&site.owner, "web_proxies", "127.0.0.1").await;
    set(&site.owner, "web_console_url", "https://site.example:8443").await;
    let link = api::ask(
        &site.owner,
        "POST",
        "sign-in-links",
        json!({ "user": "clerk" }),
    )
    .await
    .json();
    let path = link["url"]
        .as_str()
        .unwrap()
        .strip_prefix("https://site.example:8443")
        .unwrap();

    let (proxy, forwarded) = (
        client(&site.node.url().await, None),
        [("x-forwarded-for", "192.0.2.1")],
    );
    assert_eq!(
        call(&proxy, "GET", path, &forwarded, "")
            .await
            .header("set-cookie"),
        None
    );
    assert_eq!(
        call(&proxy, "GET", "/metrics", &forwarded, "").await.status,
        401
    );
}

#[tokio::test]
async fn a_refused_form_gets_a_page() {
    let site = WebSite::start().await;
    for (path, status) in [("/app/who", 401), ("/app/open/throw", 500)] {
        let reply = call(
            &site.visitor().client,
            "POST",
            path,
            &[("sec-fetch-mode", "navigate")],
            "a=1",
        )
        .await;
        assert_refused(&reply, status, "</html>");
        assert_eq!(
            reply.header("content-type"),
            Some("text/html; charset=utf-8")
        );
    }
}

#[tokio::test]
async fn packing_refuses_a_key_and_warns_of_pages_that_cannot_work() {
    let site = WebSite::start().await;
    let vendor = &site.vendor;
    vendor.write("dist/404.html", "<script>alert()</script>");
    apply(
        &site.owner,
        vendor.pack_setup("2", "web = { dir = 'dist', public = ['/help'] }"),
    )
    .await;
    assert_refused(
        &site.user("clerk", "app").await.get("/nowhere").await,
        404,
        "alert()",
    );

    let warned = vendor.run(&["app", "pack", "--unsigned"]).err;
    assert!(warned.contains("inline script of /404.html"), "{warned}");
    assert!(warned.contains(r#"write "/help/""#), "{warned}");

    vendor.write(
        "dist/styled.html",
        r#"<link rel="stylesheet" href="a.css" onload="this.media='all'">"#,
    );
    vendor.write("dist/codec.wasm", "");
    let warned = vendor.run(&["app", "pack", "--unsigned"]).err;
    assert!(warned.contains("`onload` in /styled.html"), "{warned}");
    assert!(warned.contains("WebAssembly of /codec.wasm"), "{warned}");

    std::fs::copy(vendor.path("vendor.key"), vendor.path("dist/copy")).unwrap();
    let refused = vendor.run(&["app", "pack", "--unsigned"]);
    assert!(refused.code == 65, "{refused:?}");
    assert!(refused.err.contains("has a private key"), "{refused:?}");
}

#[tokio::test]
async fn dev_records_pages_that_come_later_and_a_browser_signs_out_without_a_majority() {
    let vendor = Vendor::new();
    vendor.pack_setup("1", "");
    let arguments = ["--nodes", "3", "--app", vendor.dir.path().to_str().unwrap()];
    let cluster = Cluster::start_in(
        tempfile::tempdir().unwrap(),
        Command::new(BINARY),
        &arguments,
    )
    .await;
    assert_eq!(cluster.document["web"], Value::Null);

    vendor.write("app.js", "export default { fetch: () => new Response() };");
    vendor.pack_setup("2", "[web]");
    let url = eventually("the pages in dev.json", async || {
        let file = std::fs::read(cluster.data(0).with_file_name("dev.json")).unwrap();
        serde_json::from_slice::<Value>(&file).unwrap()["web"]
            .as_str()
            .map(str::to_owned)
    });
    let mut user = Browser {
        client: client(&url.await, None),
        cookie: String::new(),
    };
    let link = api::ask(
        &cluster.owner(0),
        "POST",
        "sign-in-links",
        json!({ "user": "dev" }),
    )
    .await
    .json();
    user.keep_cookie(
        &get(
            &client(&cluster.urls()[0], None),
            link["path"].as_str().unwrap(),
        )
        .await,
    );

    for node in [1, 2] {
        kill(&cluster, node).await;
    }
    let reply = fetch(&user, "POST", "/_ringfort/sign-out").await;
    assert!(reply.status >= 503, "{reply:?}");
    assert!(
        reply.header("set-cookie").unwrap().contains("Max-Age=0"),
        "{reply:?}"
    );
}

#[tokio::test]
async fn the_golden_backup_restores_its_pages_and_a_user_with_id_and_groups() {
    let vendor = Vendor::new();
    let node = vendor.site("data").await;
    set(&node.owner(), "app_unsigned", "true").await;
    let file = include_bytes!("../../fixtures/backup-4-pages.gz").to_vec();
    assert_eq!(
        call(&node.owner(), "POST", "/v1/restore", &[], file)
            .await
            .status,
        200
    );

    let pages = client(&pages_url(&node.owner()).await, None);
    let user = Browser {
        client: pages,
        ..Browser::signed_in(&node, "clerk", &["app"]).await
    };
    assert_eq!(user.page("/").await, "board");

    let expected = json!({ "id": "af04c332bf308a517ab8dbe3", "name": "clerk", "scopes": ["app"], "groups": ["depot"] });
    assert_eq!(fetch(&user, "GET", "/app/").await.json(), expected);
}
