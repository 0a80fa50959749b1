//! The earlier release that `tests/run --upgrade` names in `RINGFORT_OLD` and `RINGFORT_OLD_RELEASE`.

use crate::support::update::site::Site;
use crate::support::{call, eventually};

pub const OWN: &str = env!("CARGO_PKG_VERSION");
/// Starts the old program in the place of this one.
pub const AS_OLD: [&str; 3] = ["sh", "-c", r#"exec "$RINGFORT_OLD" "$@""#];

pub fn old() -> String {
    std::env::var("RINGFORT_OLD_RELEASE").unwrap()
}

pub async fn finish_and_raise(site: &Site) {
    assert_eq!(site.order("raise").await.problem(), (409, "update_not_finished".to_owned()));
    assert_eq!(site.order("finish").await.json()["level"], 1);
    assert!(
        call(&site.nodes[0].owner(), "GET", "/settings/updates", &[], "").await.text().contains(r#"value="raise""#)
    );
    let form = [("content-type", "application/x-www-form-urlencoded")];
    let press = async || call(&site.nodes[0].owner(), "POST", "/settings/updates/order", &form, "order=raise").await;
    eventually("the button", async || press().await.header("location")?.ends_with("done=raised").then_some(())).await;
    eventually("the level", async || (site.order("raise").await.json()["level"] == 2).then_some(())).await;
}
