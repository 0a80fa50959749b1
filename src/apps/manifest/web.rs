//! The `[web]` table of the app's manifest (`app.toml`), and the access rules for the app's URL
//! paths. The app's HTTP handler serves the paths under `/app`. All other paths are static files,
//! except those under `RESERVED_PREFIX`.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;
use serde::Deserialize;

use super::Manifest;

/// The path prefix under which the node itself serves sign-in and sign-out.
pub const RESERVED_PREFIX: &str = "/_ringfort/";
const PATHS_MAX: usize = 64;
const CSP_BYTES_MAX: usize = 4096;

/// The default `Content-Security-Policy`. Scripts must come from the app's own origin. Inline
/// images, fonts and styles are allowed, because bundlers inline small files and many UI components
/// inject styles.
const CSP_DEFAULT: &str = "default-src 'self'; img-src 'self' data: blob:; media-src 'self' data: blob:; \
    font-src 'self' data:; style-src 'self' 'unsafe-inline'; object-src 'none'; base-uri 'self'; frame-ancestors 'none'";

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct WebSection {
    /// The directory of the static files, or `None` if the handler renders all pages.
    #[serde(rename = "dir")]
    pub static_dir: Option<String>,
    /// The paths that need no sign-in. An entry with a trailing slash matches as a prefix. Any
    /// other entry must match exactly.
    #[serde(rename = "public")]
    pub public_paths: Vec<String>,
    /// The handler paths that devices may call, matched like `public_paths`. If the list is absent,
    /// as in packages built for Ringfort 0.5.0, devices may call every path.
    #[serde(rename = "devices")]
    pub device_paths: Option<Vec<String>>,
    pub content_security_policy: Option<String>,
}

/// Why the table `[web]` is invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum WebError {
    #[error("{field}: give at most {PATHS_MAX} paths")]
    TooManyPaths { field: &'static str },
    #[error(
        "{field}: {path:?} is not a path such as \"/logo.svg\" or a prefix such as \"/assets/\"; use letters, digits and - . _ ~ @"
    )]
    InvalidPath { field: &'static str, path: String },
    #[error("devices: {path:?} does not begin with \"/app/\"")]
    DevicePathOutsideHandler { path: String },
    #[error("content_security_policy: write 1 to {CSP_BYTES_MAX} characters of ASCII")]
    InvalidCsp,
}

impl WebSection {
    pub(super) fn check(&self) -> Result<(), WebError> {
        check_paths("public", &self.public_paths)?;
        let device_paths = self.device_paths.as_deref().unwrap_or_default();
        check_paths("devices", device_paths)?;
        if let Some(path) = device_paths.iter().find(|path| !is_handler_path(path)) {
            return Err(WebError::DevicePathOutsideHandler { path: path.clone() });
        }

        let policy = self.effective_csp();
        if !(1..=CSP_BYTES_MAX).contains(&policy.len())
            || !policy.bytes().all(|byte| (b' '..=b'~').contains(&byte))
        {
            return Err(WebError::InvalidCsp);
        }
        Ok(())
    }

    /// Returns the app's `Content-Security-Policy`, or the default policy, on one line.
    pub(crate) fn effective_csp(&self) -> String {
        Vec::from_iter(
            self.content_security_policy
                .as_deref()
                .unwrap_or(CSP_DEFAULT)
                .split_whitespace(),
        )
        .join(" ")
    }

    /// Whether a normalized path needs no sign-in. Listing "/" in `public_paths` makes all static
    /// files public, but not the paths of the handler.
    pub fn is_public(&self, path: &str) -> bool {
        self.public_paths.iter().any(|entry| {
            entry_matches(entry, path) && is_handler_path(entry) == is_handler_path(path)
        })
    }

    /// Whether a device may call `path`, which need not be normalized. Devices may call the public
    /// paths as well as `device_paths`. In `device_paths`, the entry "/app" also matches "/app/".
    pub(crate) fn is_open_to_devices(&self, path: &str) -> bool {
        let Some(entries) = &self.device_paths else {
            return true;
        };
        let is_listed = |path: &str| {
            entries
                .iter()
                .any(|entry| entry_matches(entry, path) || (entry == "/app" && path == "/app/"))
        };
        normalize(path).is_some_and(|path| is_listed(&path) || self.is_public(&path))
    }
}

fn check_paths(field: &'static str, paths: &[String]) -> Result<(), WebError> {
    if paths.len() > PATHS_MAX {
        return Err(WebError::TooManyPaths { field });
    }

    let has_only_allowed_characters = |path: &str| {
        path.bytes()
            .all(|byte| is_unreserved(byte) || b"/@".contains(&byte))
    };
    match paths
        .iter()
        .find(|path| !has_only_allowed_characters(path) || normalize(path).is_none())
    {
        Some(path) => Err(WebError::InvalidPath {
            field,
            path: path.clone(),
        }),
        None => Ok(()),
    }
}

fn entry_matches(entry: &str, path: &str) -> bool {
    if entry.ends_with('/') {
        path.starts_with(entry)
    } else {
        path == entry
    }
}

impl Manifest {
    /// Whether any of the handler's paths can be called without signing in.
    pub(crate) fn has_public_handler_paths(&self) -> bool {
        let mut public_paths = self.web.iter().flat_map(|web| &web.public_paths);
        public_paths.any(|entry| is_handler_path(entry))
    }

    /// Whether devices may call handler paths that are meant for signed-in users. That is the case
    /// if the app has both web pages and fleets (groups of devices), but its manifest lacks
    /// `web.devices`.
    pub fn exposes_user_paths_to_devices(&self) -> bool {
        !self.fleets.is_empty()
            && self
                .web
                .as_ref()
                .is_some_and(|web| web.device_paths.is_none())
    }
}

/// Checks whether switching from the manifest `current` to `next` would open a path to anonymous
/// visitors or to devices. If so, returns a phrase such as "makes `/app/x` public again".
pub(crate) fn describe_reopened_path(current: &Manifest, next: &Manifest) -> Option<String> {
    let is_currently_public =
        |path: &str| current.web.as_ref().is_some_and(|web| web.is_public(path));
    let newly_public_path = next.web.as_ref().and_then(|web| {
        web.public_paths
            .iter()
            .find(|entry| !is_currently_public(entry))
    });
    match (
        newly_public_path,
        paths_opened_to_devices(current, next).first(),
    ) {
        (Some(path), _) => Some(format!("makes `{path}` public again")),
        (None, Some(path)) => Some(format!("lets devices call `{path}` again")),
        (None, None) => None,
    }
}

/// The paths that devices may call under `next`, but not under `current`.
pub(crate) fn paths_opened_to_devices<'m>(current: &Manifest, next: &'m Manifest) -> Vec<&'m str> {
    let Some(current_web) = &current.web else {
        return Vec::new();
    };
    let Some(current_paths) = &current_web.device_paths else {
        return Vec::new();
    };
    let paths = match next.web.as_ref().and_then(|web| web.device_paths.as_ref()) {
        Some(paths) => paths.iter().map(String::as_str).collect(),
        None if next.fleets.is_empty() => Vec::new(),
        None => vec!["/app/"],
    };

    let is_already_open = |path: &str| {
        current_paths.iter().any(|entry| entry_matches(entry, path)) || current_web.is_public(path)
    };
    paths
        .into_iter()
        .filter(|path| !is_already_open(path))
        .collect()
}

pub fn is_handler_path(path: &str) -> bool {
    path == "/app" || path.starts_with("/app/")
}

/// Returns the canonical form of a path (RFC 3986 §6.2.2.2), so that the access check and the
/// handler see the same path. Returns `None` if the path is ambiguous, meaning that the app's
/// router could interpret it differently.
pub fn normalize(path: &str) -> Option<Cow<'_, str>> {
    // Check the path after decoding it twice. The app's router decodes a path parameter once, and
    // the app's code may decode it again.
    let decoded_once = percent_decode_str(path).decode_utf8().ok()?;
    let decoded_twice = percent_decode_str(&decoded_once).decode_utf8_lossy();
    let has_dot_segment = decoded_twice
        .split(['/', '\\', ';'])
        .any(|segment| matches!(segment.trim(), "." | ".."));
    let is_ambiguous =
        path.contains("//") || path.contains('\\') || decoded_once.contains(char::is_control);
    if !path.starts_with('/') || has_dot_segment || is_ambiguous {
        return None;
    }

    let Some((before_first_escape, after_first_percent)) = path.split_once('%') else {
        return Some(path.into());
    };
    let mut normalized = before_first_escape.to_owned();
    for escape_and_rest in after_first_percent.split('%') {
        let (hex_digits, rest) = escape_and_rest.split_at_checked(2)?;
        // `from_str_radix` accepts a leading plus sign, which is not a valid escape.
        if hex_digits.starts_with('+') {
            return None;
        }
        let byte = u8::from_str_radix(hex_digits, 16).ok()?;
        if is_unreserved(byte) {
            normalized.push(byte.into());
        } else {
            normalized.push_str(&format!("%{byte:02X}"));
        }
        normalized.push_str(rest);
    }
    Some(normalized.into())
}

fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"-._~".contains(&byte)
}

#[cfg(test)]
mod tests {
    use super::{WebSection, normalize};

    #[test]
    fn a_device_may_call_only_the_listed_paths() {
        let web = WebSection {
            device_paths: Some(["/app", "/app/in/"].map(str::to_owned).into()),
            ..WebSection::default()
        };
        for path in ["/app", "/app/", "/app/in/7", "/app/%69n/7"] {
            assert!(web.is_open_to_devices(path), "{path}");
        }
        for path in [
            "/app/door",
            "/app/in",
            "/app/in/../door",
            "/app/in/%2e%2e/door",
            "/app/in/..\\door",
        ] {
            assert!(!web.is_open_to_devices(path), "{path}");
        }
    }

    #[test]
    fn no_encoding_of_a_public_path_resolves_to_a_private_path() {
        let web = WebSection {
            public_paths: ["/", "/app/open/"].map(str::to_owned).into(),
            ..WebSection::default()
        };
        let path_fragments = [
            "/", "/open", ".", "%2e", "%2F", "%252e", "%25", "\\", "%5c", "%09", "%", "2e",
            "/private",
        ];

        let mut public_path_count = 0;
        for combination_index in 0..path_fragments.len().pow(5) {
            let path_suffix = String::from_iter((0..5).map(|position| {
                path_fragments
                    [combination_index / path_fragments.len().pow(position) % path_fragments.len()]
            }));
            let raw_path = format!("/%61pp/open{path_suffix}");
            let Some(path) = normalize(&raw_path).filter(|path| web.is_public(path)) else {
                continue;
            };
            assert_eq!(normalize(&path).as_ref(), Some(&path));

            // The path must stay public when the handler parses it as a URL, with or without
            // decoding it first.
            for handler_path in [
                &*path,
                &percent_encoding::percent_decode_str(&path).decode_utf8_lossy(),
            ] {
                let url = url::Url::parse(&format!("http://host{handler_path}")).unwrap();
                assert!(url.path().starts_with("/app/open/"), "{raw_path} is {url}");
            }
            public_path_count += 1;
        }
        assert!(public_path_count > 1000, "{public_path_count}");
    }
}
