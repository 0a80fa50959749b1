//! The earlier release that `tests/run --upgrade` names in `RINGFORT_OLD` and `RINGFORT_OLD_RELEASE`.

use ringfort::proto::control::format::Level;

use crate::support::update::site::Site;
use crate::support::{call, eventually};

pub const OWN: &str = env!("CARGO_PKG_VERSION");

/// Returns a command prefix that runs the old binary in place of this build.
pub fn as_old() -> [&'static str; 3] {
    let binary = required_variable("RINGFORT_OLD");
    assert!(std::path::Path::new(&binary).is_file(), "RINGFORT_OLD names no file: {binary}");
    assert_ne!(old(), OWN, "RINGFORT_OLD_RELEASE must be older than this build");

    ["sh", "-c", r#"exec "$RINGFORT_OLD" "$@""#]
}

/// The version of the old binary.
pub fn old() -> String {
    required_variable("RINGFORT_OLD_RELEASE")
}

/// The highest format level of the old binary.
pub fn old_level() -> Level {
    Level::of(&old())
}

fn required_variable(name: &str) -> String {
    std::env::var(name).unwrap_or_else(|_| {
        panic!(
            "{name} is not set. Run `tests/run --upgrade`, or set RINGFORT_OLD to the binary of an earlier release \
             and RINGFORT_OLD_RELEASE to its version"
        )
    })
}

/// Finishes the update, and brings the cluster to this build's highest format level.
pub async fn finish_and_raise(site: &Site) {
    if old_level() == Level::NEWEST {
        // Both releases use the same formats, so raising changes nothing and need not wait.
        for order in ["raise", "finish"] {
            assert_eq!(site.order(order).await.json()["level"], Level::NEWEST.0, "{order}");
        }
        return;
    }

    assert_eq!(site.order("raise").await.problem(), (409, "update_not_finished".to_owned()));
    assert_eq!(site.order("finish").await.json()["level"], old_level().0);
    assert!(
        call(&site.nodes[0].owner(), "GET", "/settings/updates", &[], "").await.text().contains(r#"value="raise""#)
    );
    let form = [("content-type", "application/x-www-form-urlencoded")];
    let press = async || call(&site.nodes[0].owner(), "POST", "/settings/updates/order", &form, "order=raise").await;
    eventually("the button", async || press().await.header("location")?.ends_with("done=raised").then_some(())).await;
    eventually("the level", async || (site.order("raise").await.json()["level"] == Level::NEWEST.0).then_some(()))
        .await;
}
