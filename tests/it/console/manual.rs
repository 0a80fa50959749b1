//! A node and its rescue console serve the manual to anybody. The crate `ringfort-manual` checks
//! the pages themselves.

use crate::support::rescue::Patient;
use crate::support::{call, client};

async fn assert_serves_the_manual(url: &str) {
    let stranger = client(url, None);
    for (path, status, media_type, says) in [
        (
            "/manual/",
            200,
            "text/html",
            "href=\"/manual/operation/alarms\"",
        ),
        (
            "/manual/operation/cluster",
            200,
            "text/html",
            "id=\"when-a-machine-fails-at-every-start\"",
        ),
        (
            "/manual/?q=rescue+console",
            200,
            "text/html",
            "<mark>rescue</mark>",
        ),
        ("/manual/examples/gateway.py", 200, "text/plain", "import "),
        ("/manual/none", 404, "text/html", "No such page"),
        ("/sign-in", 200, "text/html", "href=\"/manual/"),
    ] {
        let reply = call(&stranger, "GET", path, &[("accept", "text/html")], "").await;
        assert_eq!(reply.status, status, "{path}: {}", reply.text());
        assert!(
            reply
                .header("content-type")
                .unwrap()
                .starts_with(media_type),
            "{path}"
        );
        assert!(
            reply
                .header("content-security-policy")
                .unwrap()
                .contains("default-src 'none'"),
            "{path}"
        );
        assert!(reply.text().contains(says), "{path}: {}", reply.text());
    }
    let typed = call(&stranger, "GET", "/manual", &[], "").await;
    assert_eq!(
        (typed.status, typed.header("location")),
        (303, Some("/manual/"))
    );
    let dark = call(
        &stranger,
        "GET",
        "/manual/",
        &[("cookie", "ringfort-theme=dark")],
        "",
    )
    .await;
    assert!(dark.text().contains("data-theme=\"dark\""));
    let style = dark
        .text()
        .split('"')
        .find(|part| part.ends_with("/manual.css"))
        .unwrap();
    assert_eq!(call(&stranger, "GET", style, &[], "").await.status, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_and_its_rescue_console_serve_the_manual_without_sign_in() {
    let patient = Patient::start().await;
    patient.user("ann", "admin").await;
    assert_serves_the_manual(&patient.url).await;
    patient.loops().await;
    assert_serves_the_manual(&patient.url).await;
}
