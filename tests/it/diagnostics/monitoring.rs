//! The page on Prometheus names only metrics that a node serves, and the token that it makes can
//! read them.

use crate::support::{Node, call};

#[tokio::test]
async fn every_metric_of_the_docs_is_served() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(&dir.path().join("node")).await;
    let metrics = call(
        &node.client("prometheus", &["support"]).await,
        "GET",
        "/metrics",
        &[],
        "",
    )
    .await;
    let words = |text: &str| -> Vec<String> {
        let all = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        all.filter(|word| word.starts_with("ringfort_"))
            .map(str::to_owned)
            .collect()
    };
    let served = words(metrics.text());
    let named = words(include_str!("../../../docs/operation/monitoring.md"));
    assert!(named.len() > 10, "{named:?}");
    let missing: Vec<_> = named.iter().filter(|name| !served.contains(name)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}
