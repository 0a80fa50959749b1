//! The table of values, its search and its selection, and the pages of devices that show the same
//! table.

use std::io::Write;

use ringfort::cli::client::{Client, escape};
use serde_json::json;

use crate::support::api::ask;
use crate::support::console::follow_result;
use crate::support::data_pages::{
    HOSTILE, attribute, between, get, keys_of, landed, node, page, put, stored, turn, unescape,
};
use crate::support::fleets::{definition, factory};
use crate::support::{Reply, call, client, eventually};

/// The texts of a page, with a bar between them.
fn texts(html: &str) -> String {
    let parts = between(html, "<main", "</main>")
        .unwrap()
        .split('<')
        .filter_map(|tag| tag.split_once('>'));
    unescape(
        &parts
            .map(|(_, text)| text.trim())
            .filter(|text| !text.is_empty())
            .collect::<Vec<_>>()
            .join("|"),
    )
}

#[track_caller]
fn shows(html: &str, parts: &[&str]) {
    let texts = texts(html);
    for part in parts {
        assert!(texts.contains(part), "no {part} in {texts}");
    }
}

/// Sends the hidden and the checked fields of the form that deletes keys.
async fn submit(client: &Client, bucket: &str, html: &str) -> Reply {
    let inputs = between(
        html,
        &format!("action=\"/data/{bucket}/delete-keys"),
        "</form>",
    )
    .unwrap()
    .split("<input")
    .skip(1);
    let tags = inputs.map(|input| input.split('>').next().unwrap());
    let sent = tags.filter(|tag| tag.contains("type=\"hidden\"") || tag.ends_with(" checked"));
    let pair = |tag| {
        [
            attribute(tag, "name").unwrap(),
            escape(attribute(tag, "value").unwrap().as_bytes()),
        ]
        .join("=")
    };
    let form = [("content-type", "application/x-www-form-urlencoded")];
    let body = sent.map(pair).collect::<Vec<_>>().join("&");
    follow_result(
        client,
        &[],
        call(
            client,
            "POST",
            &format!("/data/{bucket}/delete-keys"),
            &form,
            body,
        )
        .await,
    )
    .await
}

async fn write(client: &Client, path: &str, body: &str) {
    let reply = call(client, "PUT", &format!("/v1/{path}"), &[], body.to_owned()).await;
    assert_eq!(reply.status, 200, "{reply:?}");
}

async fn all_pages(client: &Client, first: &str) -> Vec<String> {
    let mut next = Some(first.to_owned());
    let mut keys = Vec::new();
    while let Some(path) = next {
        let html = page(client, &path).await;
        keys.extend(
            keys_of(&html)
                .into_iter()
                .map(|key| String::from_utf8(key).unwrap()),
        );
        next = turn(&html, "next");
    }
    keys
}

#[tokio::test]
async fn any_json_has_columns_and_a_search_counts_sorts_and_takes_several_conditions() {
    let dir = tempfile::tempdir().unwrap();
    let (_node, client) = node(&dir).await;
    let deep = format!("{}1{}", "{\"d\":".repeat(5000), "}".repeat(5000));
    let values = [
        r#"{"z":1.50,"at":{"city":"<b>Köln"},"tags":[1,2]}"#,
        r#"{"<b>":null}"#,
        "[3]",
        "42",
        "on",
        "\0",
        &deep,
    ];
    for (key, value) in (b'a'..).zip(values) {
        put(
            &client,
            "s",
            &[key],
            "application/octet-stream",
            value.as_bytes(),
        )
        .await;
    }
    put(&client, "s", b"e", "text/plain", b"on").await;
    let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    packed.write_all(br#"{"z":77}"#).unwrap();
    call(
        &client,
        "PUT",
        "/v1/kv/s/z",
        &[("content-encoding", "gzip")],
        packed.finish().unwrap(),
    )
    .await;
    let html = page(&client, "/data/s").await;
    shows(
        &html,
        &[
            "|8 keys|",
            "|Value|z|at/city|tags|<b>|d/d/d|Size|",
            "|1.50|<b>Köln|[1,2]|",
            "|[3]|",
            "|42|",
        ],
    );
    shows(&html, &["|on|", "|binary|", "|77|"]);
    assert!(!html.contains("<b>"));

    let key = |number: u32| format!("k{number:03}");
    for number in (0..130).chain([7]) {
        let value = json!({ "n": number, "odd": number % 2 == 1 }).to_string();
        write(&client, &format!("kv/l/{}", key(number)), &value).await;
    }
    // Writes of the same millisecond are ordered by key.
    let newest = eventually("the rewritten key on top", async || {
        write(&client, "kv/l/k007", r#"{"n":7,"odd":true}"#).await;
        Some(all_pages(&client, "/data/l?order=newest").await).filter(|keys| keys[0] == "k007")
    });
    assert_eq!(
        newest.await[1..],
        (0..130)
            .rev()
            .filter(|number| *number != 7)
            .map(key)
            .collect::<Vec<_>>()
    );
    shows(
        &page(&client, "/data/l").await,
        &["|130 keys|, 100 on this page|"],
    );
    ask(
        &client,
        "PUT",
        "buckets/l/indexes/n",
        json!({ "field": "/n", "type": "number" }),
    )
    .await;
    let range = "/data/l?column=/n&prefix=10..125";
    let by_index = async || {
        Some(page(&client, range).await).filter(|html| html.contains("<strong>n</strong>"))
    };
    shows(
        &eventually("the index", by_index).await,
        &["|115 keys found|"],
    );
    let more = "&column2=/odd&test2=is+not&text2=false&column3=/n&test3=is+at+least&text3=99";
    assert_eq!(
        all_pages(&client, &format!("{range}{more}")).await,
        (99..125).step_by(2).map(key).collect::<Vec<_>>()
    );
    assert_eq!(
        all_pages(&client, &format!("{range}{more}&order=newest")).await[..2],
        ["k123", "k121"]
    );
    assert_eq!(
        all_pages(&client, &format!("/data/l?prefix=k0{more}")).await,
        ["k099"]
    );
}

#[tokio::test]
async fn selected_keys_are_deleted_after_a_question_unless_they_changed_or_mirror_a_file() {
    let dir = tempfile::tempdir().unwrap();
    let (node, person) = node(&dir).await;
    let owner = node.owner();
    for key in HOSTILE {
        put(&person, "s", key, "text/plain", b"1").await;
    }
    shows(
        submit(&person, "s", &page(&person, "/data/s").await)
            .await
            .text(),
        &["No key is selected"],
    );
    let question = submit(&person, "s", &page(&person, "/data/s?select=all").await).await;
    shows(question.text(), &["Delete 22 keys from s?"]);
    let limited = ask(
        &owner,
        "POST",
        "tokens",
        json!({ "name": "part", "scopes": ["data"], "only": ["s/a"] }),
    )
    .await;
    let limited = client(&node.url().await, limited.json()["token"].as_str());
    for other in [limited, node.client("reader", &["data:read"]).await] {
        assert_eq!(submit(&other, "s", question.text()).await.status, 403);
    }
    assert_eq!(keys_of(&page(&person, "/data/s").await).len(), 22);
    put(&person, "s", b"EDDF", "text/plain", b"2").await;
    let report = submit(&person, "s", question.text()).await;
    assert_eq!(report.status, 412);
    shows(
        report.text(),
        &[
            "Deleted 21 of 22 keys",
            "|EDDF|Not deleted|Somebody changed it",
        ],
    );
    assert_eq!(keys_of(&page(&person, "/data/s").await), [b"EDDF"]);
    assert_eq!(
        page(&owner, "/v1/audit")
            .await
            .matches("in bucket `s` by hand")
            .count(),
        21
    );
    let again = submit(&person, "s", report.text()).await;
    shows(again.text(), &["latest of 2 values"]);
    shows(
        &landed(&person, submit(&person, "s", again.text()).await).await,
        &["1 key is deleted", "No keys"],
    );

    for bucket in ["strong", "map", "lww"] {
        ask(
            &owner,
            "PUT",
            &format!("buckets/{bucket}"),
            json!({ "kind": bucket }),
        )
        .await;
        write(&person, &format!("kv/{bucket}/k"), r#"{"volts":230}"#).await;
        let question = submit(
            &person,
            bucket,
            &page(&person, &format!("/data/{bucket}?select=all")).await,
        )
        .await;
        shows(question.text(), &["|volts|", "|230|"]);
        assert_eq!(submit(&person, bucket, question.text()).await.status, 303);
        assert_eq!(stored(&person, bucket, b"k").await.status, 404);
    }

    write(&person, "kv/l/k", "1").await;
    let question = submit(&person, "l", &page(&person, "/data/l?select=all").await).await;
    let mirror = json!({ "from": format!("{}/none.csv", node.url().await), "bucket": "l", "every": "1d", "mode": "mirror" });
    let made = ask(&owner, "PUT", "sources/feed", mirror).await;
    assert_eq!(made.status, 201, "{made:?}");
    ask(
        &owner,
        "PUT",
        "sinks/erp",
        json!({ "buckets": ["l"], "to": "pull" }),
    )
    .await;
    shows(
        &page(&person, "/data").await,
        &["|l|lww|", "|mirror of source feed|to sink erp|"],
    );
    for path in ["/data/l", "/data/l/key?k=k&edit=0", "/data/l/about"] {
        let html = page(&person, path).await;
        shows(&html, &["This bucket mirrors"]);
        for offer in [
            "href=\"/data/l/new\"",
            ">Edit<",
            "id=\"removal\"",
            "id=\"select\"",
            "/import\"",
        ] {
            assert!(!html.contains(offer), "{offer} in {path}");
        }
    }
    assert_eq!(get(&person, "/data/l/new").await.status, 303);
    assert_eq!(submit(&person, "l", question.text()).await.status, 409);
}

#[tokio::test]
async fn a_fleet_lists_present_and_departed_devices_and_each_shows_its_values_and_jobs() {
    let dir = tempfile::tempdir().unwrap();
    let (node, person) = node(&dir).await;
    let owner = node.owner();
    ask(&owner, "PUT", "buckets/jobs", json!({ "kind": "queue" })).await;
    let fleet = json!({ "keys": definition(&factory())["keys"], "read": ["jobs/{id}", "gone/{id}/"], "write": ["l/{id}/", "s/at/{id}"] });
    assert_eq!(ask(&owner, "PUT", "fleets/meters", fleet).await.status, 201);
    for id in ["at/m1", "at/m10", "at/m2/deeper", "other"] {
        write(&person, &format!("presence/s/{id}"), "").await;
    }
    for number in 10..35 {
        write(
            &person,
            &format!("kv/l/m1/{number}"),
            &json!({ "kwh": 1000 + number }).to_string(),
        )
        .await;
    }
    ask(&person, "POST", "queue/jobs?group=m1", json!("reboot")).await;
    ask(
        &person,
        "POST",
        "queue/jobs?group=m10",
        json!("not its own"),
    )
    .await;
    call(&person, "DELETE", "/v1/presence/s/at/m10", &[], "").await;
    let listed = async || {
        Some(page(&owner, "/fleets/meters").await).filter(|html| html.contains("1 departed"))
    };
    shows(
        &eventually("the departure", listed).await,
        &[
            "|2 known|1 online|",
            "|m1|Online|in the last 90s|m10|Departed|left|",
        ],
    );
    shows(
        &page(&owner, "/fleets/meters/device?id=m10").await,
        &["|State|Departed|Since|20"],
    );
    let device = page(&owner, "/fleets/meters/device?id=m1").await;
    shows(
        &device,
        &[
            "|State|Online|",
            "|10 of 25 keys|",
            "|kwh|Size|m1/34|",
            "|1034|",
            "reboot",
            "Cannot read|gone/m1/",
        ],
    );
    assert!(!device.contains("not its own"));
    assert!(!device.contains("Departed"));
    shows(&page(&person, "/queues").await, &["|jobs|"]);

    let departed = page(&owner, "/presence?only=departed").await;
    shows(&departed, &["|3 online|1 departed|", "|at/m10|meters|20"]);
    assert!(departed.contains("/fleets/meters/device?id=m10"));
    assert!(
        !page(&person, "/presence").await.contains("meters"),
        "fleets are for admins"
    );
    write(&person, "presence/s/at/m10", "").await;
    shows(
        &page(&person, "/presence").await,
        &["|4 online|0 departed|"],
    );
}
