//! What small updaters, upload tools and reverse proxies expect of HTTP.

use ringfort_features::fleets::keys;
use serde_json::json;

use crate::support::backup::ask;
use crate::support::files::{self, FILE};
use crate::support::manual::shell;
use crate::support::{call, client, fleets};

#[tokio::test]
async fn an_upload_checks_older_digests_and_refuses_a_form() {
    let (_dir, node) = files::start().await;
    for (header, statuses) in [
        (("content-md5", "XUFAKrxLKna5cZ2REBfFkg=="), [200, 422]),
        (
            ("digest", "UNIXsum=1, md5=XUFAKrxLKna5cZ2REBfFkg=="),
            [200, 422],
        ),
        (
            (
                "digest",
                "SHA-256=LPJNul+wow4m6DsqxbninhsWHlwfp0JecwQzYpOLmCQ=",
            ),
            [200, 422],
        ),
        (("digest", "UNIXsum=1"), [400, 400]),
        (
            ("content-type", "Multipart/form-data; boundary=b"),
            [415, 415],
        ),
    ] {
        for (body, status) in ["hello", "hell"].into_iter().zip(statuses) {
            assert_eq!(
                call(&node.owner(), "PUT", FILE, &[header], body)
                    .await
                    .status,
                status,
                "{header:?}"
            );
        }
    }
}

#[tokio::test]
async fn an_updater_finds_its_headers_and_is_slowed_but_not_refused() {
    let (_dir, node) = files::start().await;
    files::put(&node.owner(), FILE, &files::noise(100)).await;
    shell(&node, "ringfort bucket create b; ringfort kv put b k 1", 0);
    let factory = fleets::factory();
    let fleet = json!({ "keys": [keys::public_key_to_pem(&factory.public_key)], "read": ["firmware", "b"], "write": [], "rate": 5 });
    assert_eq!(
        ask(&node.owner(), "PUT", "/v1/fleets/meters", fleet.to_string())
            .await
            .status,
        201
    );
    let (url, token) = (
        node.url().await,
        factory.issue_token("meters", "m", None).unwrap(),
    );

    for path in [FILE, "/v1/kv/b/k"] {
        let head = shell(
            &node,
            &format!("curl -sf -D- -o /dev/null -r 0-0 --oauth2-bearer {token} {url}{path}"),
            0,
        );
        for line in [
            "\nContent-Length: 1",
            "\nContent-Range: ",
            "\nContent-Type: ",
            "\netag: ",
        ] {
            assert!(head.contains(line), "{line}: {head}");
        }
    }

    let device = client(&url, Some(&token));
    for _ in 0..40 {
        assert_eq!(
            call(&device, "GET", FILE, &[("range", "bytes=0-1")], "")
                .await
                .status,
            206
        );
    }
}

#[tokio::test]
async fn the_etag_of_a_route_changes_with_its_target() {
    let (_dir, node) = files::start().await;
    let owner = node.owner();
    shell(&node, "ringfort bucket create b", 0);
    let rules = json!({ "rules": [{ "path": "/*", "to": "bucket:b/" }] });
    assert!(
        ask(&owner, "PUT", "/v1/routes", rules.to_string())
            .await
            .status
            < 300
    );

    let mut etags = std::collections::BTreeSet::new();
    for key in 0..20 {
        assert_eq!(
            ask(&owner, "PUT", &format!("/v1/kv/b/{key}"), "1")
                .await
                .status,
            200
        );
        let path = format!("/d/{key}");
        let etag = crate::support::eventually("the route", async || {
            ask(&owner, "GET", &path, "")
                .await
                .header("etag")
                .map(str::to_owned)
        })
        .await;

        assert_eq!(
            call(&owner, "GET", &path, &[("if-none-match", &etag)], "")
                .await
                .status,
            304
        );
        assert_eq!(
            call(&owner, "GET", &path, &[("if-match", "\"other\"")], "")
                .await
                .status,
            412
        );
        assert_eq!(
            call(
                &owner,
                "GET",
                &path,
                &[("if-match", &format!("W/{etag}"))],
                ""
            )
            .await
            .status,
            200
        );
        assert!(etags.insert(etag));
    }
}
