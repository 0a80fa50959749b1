//! Reports this program's release number, and compares release numbers as semver.org defines.

use std::cmp::Ordering;
use std::sync::OnceLock;

use semver::Version;

/// The oldest release that this program supports in a peer or in its launcher. The launcher is the
/// first process of `ringfort run`, and checks the node's health. It can be older than the node,
/// because an upgrade does not replace it.
pub const OLDEST_PEER: &str = "0.5.0";

/// The environment variable that makes a debug build report a different release number, because
/// tests need a second release to upgrade to.
pub const RELEASE_OVERRIDE_VAR: &str = "RINGFORT_TEST_RELEASE";

/// Returns the release number of this program.
pub fn own() -> &'static str {
    static RELEASE: OnceLock<String> = OnceLock::new();
    RELEASE.get_or_init(|| match std::env::var(RELEASE_OVERRIDE_VAR) {
        Ok(release_override) if cfg!(debug_assertions) => release_override,
        Ok(_) | Err(_) => env!("CARGO_PKG_VERSION").to_owned(),
    })
}

/// Whether `release` is a valid release number.
pub fn is_valid(release: &str) -> bool {
    Version::parse(release).is_ok()
}

/// Whether this program can work with a peer or a launcher of release `release`.
pub fn is_supported(release: &str) -> bool {
    !is_newer(OLDEST_PEER, release)
}

/// Whether `release` is a pre-release, such as `1.0.0-rc.1`.
pub fn is_pre_release(release: &str) -> bool {
    Version::parse(release).is_ok_and(|version| !version.pre.is_empty())
}

/// Whether `candidate` is a newer release than `baseline`. A string that is not a valid release
/// number counts as older than every release.
pub fn is_newer(candidate: &str, baseline: &str) -> bool {
    compare(candidate, baseline) == Ordering::Greater
}

/// Orders releases, oldest first.
pub fn compare(left: &str, right: &str) -> Ordering {
    Version::parse(left).ok().cmp(&Version::parse(right).ok())
}

#[cfg(test)]
mod tests {
    use super::is_newer;

    #[test]
    fn releases_are_compared_by_their_numbers() {
        assert!(is_newer("0.10.0", "0.9.9"));
        assert!(is_newer("1.0.0", "1.0.0-rc.1"));
        assert!(is_newer("0.0.1", ""));
        assert!(!is_newer("", ""));
        assert!(!is_newer("1.2.0", "1.2.0"));
    }
}
