//! The app's pages and the console behind an nginx that ends TLS, under another host name and other
//! ports.

use std::path::Path;

use serde_json::json;

use crate::support::Node;
use crate::support::access::write_certificates;
use crate::support::apps::{Vendor, apply};
use crate::support::browser::driver::Browser;
use crate::support::cluster::free_ports;
use crate::support::provider::{Provider, SECRET};
use crate::support::servers::Proxy;
use crate::support::settings::set;
use crate::support::web::pages_url;

/// Chromium resolves every name below `localhost` to loopback by itself.
const HOST: &str = "site.localhost";
const DEEP_LINK: &str = "/orders/7?note=two%20words#items";

const CODE: &str = "export default { fetch: (request, ctx) => Response.json({ url: request.url, user: ctx.user }) };";
const FETCH: &str = "return fetch(arguments[1], { method: arguments[0] }).then((it) => it.ok ? it.json() : it.status)";

/// Sends the headers that the manual asks of a proxy.
fn tls_server(port: u16, upstream: &str) -> String {
    format!(
        "server {{
            listen 127.0.0.1:{port} ssl;
            ssl_certificate server.pem;
            ssl_certificate_key server.key;
            location / {{
                proxy_pass {upstream};
                proxy_set_header Host $http_host;
                proxy_set_header X-Forwarded-Proto $scheme;
                proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
            }}
        }}"
    )
}

/// Returns the proxy, whose URL is the console's, and the URL of the pages.
async fn start_proxy(dir: &Path, node: &Node) -> (Proxy, String) {
    let port = free_ports(2);
    let [console, pages] = [port, port + 1].map(|port| format!("https://{HOST}:{port}"));
    set(node, "web_port", "any").await;
    let servers = tls_server(port, &node.url().await)
        + &tls_server(port + 1, &pages_url(&node.owner()).await);

    set(node, "web_console_url", console.as_str()).await;
    set(node, "web_url", pages.as_str()).await;
    set(node, "web_proxies", "127.0.0.1").await;

    write_certificates(dir, "The site's authority", HOST);
    (Proxy::start_with(dir, &console, &servers).await, pages)
}

async fn start_provider(node: &Node, console: &str) -> Provider {
    let provider = Provider::spawn(&[console.to_owned()]);
    for (key, value) in [
        ("oidc_issuer", provider.issuer.as_str()),
        ("oidc_client", "ringfort"),
        ("oidc_secret", SECRET),
        ("oidc_scopes", "depot=app"),
    ] {
        set(node, key, value).await;
    }
    provider
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_sign_on_leads_back_to_the_page_at_the_proxys_address() {
    let vendor = Vendor::new();
    let node = vendor.site("data").await;
    std::fs::create_dir(vendor.path("pages")).unwrap();
    vendor.write("pages/index.html", "<!doctype html><h1>Orders</h1>");
    vendor.write("app.js", CODE);
    apply(&node.owner(), vendor.pack_setup("1", "web.dir = 'pages'")).await;

    let dir = tempfile::tempdir().unwrap();
    let (proxy, pages) = start_proxy(dir.path(), &node).await;
    let mut provider = start_provider(&node, &proxy.url).await;
    provider.prepare(
        &json!({ "person": { "sub": "7", "preferred_username": "clerk", "groups": ["depot"] } }),
    );

    let browser = Browser::start_trusting(&dir.path().join("server.pem")).await;
    let deep_link = format!("{pages}{DEEP_LINK}");
    browser.go(&deep_link).await;
    browser.click("#sign-on").await;
    browser.click("#agree").await;
    browser.shows("Orders").await;
    assert_eq!(browser.run("return location.href", &[]).await, deep_link);

    // The node itself sees only plain HTTP.
    let cookies = browser.cdp("Network.getCookies", json!({})).await["cookies"].take();
    let [session] = cookies.as_array().unwrap().as_slice() else {
        panic!("{cookies}")
    };
    assert!(session["secure"] == true, "{session}");
    assert!(
        session["name"].as_str().unwrap().starts_with("__Host-"),
        "{session}"
    );

    // A POST must also pass the check of its origin.
    for method in ["GET", "POST"] {
        let seen = browser
            .run(FETCH, &[method.into(), "/app/who".into()])
            .await;
        assert_eq!(seen["url"], format!("{pages}/app/who"), "{method}: {seen}");
        assert_eq!(
            json!([seen["user"]["name"], seen["user"]["groups"]]),
            json!(["clerk", ["depot"]])
        );
    }

    browser
        .run(
            "return fetch('/_ringfort/sign-out', { method: 'POST' }).then(() => null)",
            &[],
        )
        .await;
    assert_eq!(
        browser.run(FETCH, &["GET".into(), "/app/who".into()]).await,
        401
    );
    assert_eq!(
        browser.cdp("Network.getCookies", json!({})).await["cookies"],
        json!([])
    );
}
