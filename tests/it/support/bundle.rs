//! Creates support bundles and reads their contents.

use std::io::{Cursor, Read};
use std::time::{Duration, Instant};

use hyper::Method;
use serde_json::{Value, json};
use zip::ZipArchive;

use crate::support::{Ask, Node, TIMEOUT, call};

pub async fn unpacked(node: &Node, wish: Value) -> (Value, Vec<(String, Vec<u8>)>) {
    let made = node
        .owner()
        .tell(Method::POST, "/v1/debug/bundle", &wish)
        .await
        .map_err(|f| f.message)
        .unwrap();
    let path = format!("/v1/debug/bundles/{}", made["id"].as_str().unwrap());
    let bytes = call(&node.owner(), "GET", &path, &[], "").await.body;
    let mut zip = ZipArchive::new(Cursor::new(bytes)).unwrap();
    let names: Vec<String> = zip
        .file_names()
        .map(|name| name.unwrap().into_owned())
        .collect();
    let read = |name: String| {
        let mut bytes = Vec::new();
        zip.by_name(&name).unwrap().read_to_end(&mut bytes).unwrap();
        (name, bytes)
    };
    (made, names.into_iter().map(read).collect())
}

/// Makes bundles until the report has all these words in the section with that id; returns the last
/// one.
pub async fn says(node: &Node, id: &str, words: &[&str]) -> Value {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let (made, files) = unpacked(node, json!({})).await;
        for (path, bytes) in &files {
            let text = String::from_utf8_lossy(bytes);
            assert_eq!(
                text.lines().find(|line| line.contains("[not declared]")),
                None,
                "in {path}"
            );
        }
        let report = String::from_utf8_lossy(
            &files
                .iter()
                .find(|(name, _)| name == "report.html")
                .unwrap()
                .1,
        );
        let section = report
            .split("<section")
            .find(|section| section.starts_with(&format!(" id=\"{id}\"")))
            .unwrap();
        if words.iter().all(|words| section.contains(words)) {
            return made;
        }
        assert!(Instant::now() < deadline, "not {words:?} in {section}");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
