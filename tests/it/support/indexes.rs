//! Creates indexes and waits until they are built.

use ringfort::cli::client::{Client, escape};
use serde_json::{Value, json};

use crate::support::api::{ask, get};
use crate::support::{airports, call, eventually};

/// Imports the lines that `keep` chooses, and returns them with their header.
pub async fn import_airports(client: &Client, mut keep: impl FnMut(&str) -> bool) -> String {
    let all = std::fs::read_to_string(airports()).unwrap();
    let some: String = all
        .split_inclusive('\n')
        .enumerate()
        .filter(|(at, line)| *at == 0 || keep(line))
        .map(|(_, line)| line)
        .collect();
    let imported = call(
        client,
        "POST",
        "/v1/buckets/airports/import?format=csv&key=icao",
        &[],
        some.clone(),
    )
    .await;
    assert_eq!(imported.status, 200, "{imported:?}");
    some
}

pub async fn create(client: &Client, bucket: &str, field: &str, of_type: &str) {
    let made = ask(
        client,
        "PUT",
        &format!("buckets/{bucket}/indexes/{field}"),
        json!({ "field": format!("/{field}"), "type": of_type }),
    )
    .await;
    assert_eq!(made.status, 201, "{made:?}");
}

pub async fn ready(client: &Client, bucket: &str) {
    let is_ready = |all: Value| {
        all["indexes"]
            .as_array()
            .unwrap()
            .iter()
            .all(|index| index["state"] == "ready")
    };
    eventually("the indexes", async || {
        is_ready(get(client, &format!("buckets/{bucket}/indexes")).await).then_some(())
    })
    .await;
}

/// The first keys of all pages.
pub async fn keys_of(client: &Client, query: &str, most: usize) -> Vec<String> {
    let mut keys = Vec::new();
    let mut after = String::new();
    while keys.len() < most {
        let page = get(client, &format!("kv/{query}{after}")).await;
        keys.extend(
            page["keys"]
                .as_array()
                .unwrap()
                .iter()
                .map(|row| row["key"].as_str().unwrap().to_owned()),
        );
        let Some(next) = page["next"].as_str() else {
            break;
        };
        after = format!("&after={}", escape(next.as_bytes()));
    }
    keys.truncate(most);
    keys
}
