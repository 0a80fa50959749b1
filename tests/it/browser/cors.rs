//! A page of another origin uses the data routes, if `cors_origins` names it.

use axum::Router;
use axum::response::Html;
use serde_json::{Value, json};

use crate::support::browser::driver::Browser;
use crate::support::wire::prepare;
use crate::support::{Node, call};

/// Returns the status of each request, or 0 if the browser blocked it.
const PAGE: &str = r#"
    const [url, token] = arguments;
    const ask = (method, path, headers, more) =>
        fetch(url + path, { method, headers: { Authorization: `Bearer ${token}`, ...headers }, ...more })
            .catch(() => Response.error());
    return (async () => {
        const put = await ask("PUT", "/v1/kv/b/k", { "Idempotency-Key": "1" }, { body: "v" });
        const get = await ask("GET", "/v1/kv/b/k");
        const batch = JSON.stringify({ ops: [{ op: "get", bucket: "b", key: "k" }] });
        const open = [
            put,
            get,
            await ask("GET", "/v1/kv/b/k", { "If-None-Match": get.headers.get("ETag") }),
            await ask("GET", "/v1/kv/b"),
            await ask("POST", "/v1/batch", { "Content-Type": "application/json" }, { body: batch }),
            await ask("GET", "/v1/nodes"),
            await ask("DELETE", "/v1/kv/b/k"),
            await ask("GET", "/v1/kv/b/k"),
            await ask("GET", "/v1/kv/b/k", { Authorization: "Bearer wrong" }),
        ];
        const closed = [
            await ask("GET", "/v1/tokens"),
            await ask("GET", "/v1/kv/b", {}, { headers: {}, credentials: "include" }),
        ];
        return [open, closed].map((responses) => responses.map((response) => response.status));
    })();
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_named_origin_uses_the_data_routes_and_only_with_a_token() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("node")).await;
    let arguments: [Value; 2] = [node.url().await.into(), prepare(&node, "b").await.into()];
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let origin = format!("http://{}", listener.local_addr().unwrap());
    let pages = Router::new().fallback(async || Html("<title>Panel</title>"));
    tokio::spawn(axum::serve(listener, pages).into_future());
    let browser = Browser::start().await;
    browser.go(&origin).await;
    let blocked = json!([vec![0; 9], [0, 0]]);
    assert_eq!(
        browser.run(PAGE, &arguments).await,
        blocked,
        "off by default"
    );

    let allowed = json!([[200, 200, 304, 200, 200, 200, 200, 404, 401], [0, 0]]);
    for (named, expected) in [("http://127.0.0.1", blocked), (origin.as_str(), allowed)] {
        let text = format!("cors_origins = ['https://panel.example', '{named}']");
        std::fs::write(node.data.join("ringfort.toml"), text).unwrap();
        assert_eq!(
            call(&node.owner(), "POST", "/v1/config/reload", &[], "")
                .await
                .status,
            200
        );
        assert_eq!(browser.run(PAGE, &arguments).await, expected, "{named}");
    }
}
