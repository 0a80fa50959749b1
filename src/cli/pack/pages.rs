//! Collects an app's static web files (its pages) for the app's package. Refuses files that must
//! not be served, such as private keys, and warns of common mistakes.

use std::path::{Path, PathBuf};
use std::{fs, io};

use zipsign_api::SigningKey;

use ringfort_apps::manifest::web::{RESERVED_PREFIX, WebSection, is_handler_path};
use ringfort_apps::package::{
    ArchiveEntries, TOO_LARGE_MESSAGE, UNPACKED_BYTES_MAX, WEB_DIRECTORY,
};
use ringfort_base::units;

/// The maximum nesting depth of directories. The limit also stops endless recursion through a cycle
/// of symbolic links.
const DEPTH_MAX: usize = 16;
/// A larger file causes a warning. This is half of the size limit of a compressed package.
const LARGE_FILE_BYTES: usize = 4 << 20;

/// Why the pages cannot be packed.
#[derive(Debug, thiserror::Error)]
pub(super) enum PagesError {
    #[error("{web_dir}: {source}; build the pages first")]
    WebDirMissing { web_dir: String, source: io::Error },
    #[error("{web_dir} has no files; build the pages first")]
    WebDirEmpty { web_dir: String },
    #[error(transparent)]
    AppDirUnreadable(io::Error),
    #[error("this would serve the app's code and keys; give the pages a directory of their own")]
    WebDirContainsApp,
    #[error("{path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error("{path} is nested more than {DEPTH_MAX} deep")]
    TooDeep { path: PathBuf },
    #[error("the name of {path} is not UTF-8")]
    NameNotUtf8 { path: PathBuf },
    #[error("{path} is not a regular file")]
    NotRegularFile { path: PathBuf },
    #[error("{url_path} cannot be served, because /app/ and {RESERVED_PREFIX} are taken; move it")]
    ReservedPath { url_path: String },
    #[error("{TOO_LARGE_MESSAGE}; {path} exceeds that")]
    TooLarge { path: PathBuf },
    #[error("{path} has a private key, which browsers could download; move it")]
    PrivateKey { path: PathBuf },
}

#[derive(Default)]
struct PageCollector {
    entries: ArchiveEntries,
    total_bytes: u64,
}

pub(super) fn collect_entries(app_dir: &Path, web_dir: &str) -> Result<ArchiveEntries, PagesError> {
    let web_dir_path = app_dir.join(web_dir).canonicalize();
    let web_dir_path = web_dir_path.map_err(|source| PagesError::WebDirMissing {
        web_dir: web_dir.into(),
        source,
    })?;
    if app_dir
        .canonicalize()
        .map_err(PagesError::AppDirUnreadable)?
        .starts_with(&web_dir_path)
    {
        return Err(PagesError::WebDirContainsApp);
    }

    let mut collector = PageCollector::default();
    collector.add_directory(&web_dir_path, "")?;
    if collector.entries.is_empty() {
        return Err(PagesError::WebDirEmpty {
            web_dir: web_dir.into(),
        });
    }
    Ok(collector.entries)
}

impl PageCollector {
    fn add_directory(&mut self, dir: &Path, url_path: &str) -> Result<(), PagesError> {
        if url_path.matches('/').count() > DEPTH_MAX {
            return Err(PagesError::TooDeep { path: dir.into() });
        }

        let io_error = |source| PagesError::Io {
            path: dir.into(),
            source,
        };
        for entry in fs::read_dir(dir).map_err(io_error)? {
            let path = entry.map_err(io_error)?.path();
            let name = path.file_name().and_then(|name| name.to_str());
            let name = name.ok_or_else(|| PagesError::NameNotUtf8 { path: path.clone() })?;

            // Skip hidden files such as `.env` and `.git`, which must not be served. `.well-known`
            // is public by convention.
            if !name.starts_with('.') || name == ".well-known" {
                self.add_path(&path, &format!("{url_path}/{name}"))?;
            }
        }
        Ok(())
    }

    fn add_path(&mut self, path: &Path, url_path: &str) -> Result<(), PagesError> {
        let io_error = |source| PagesError::Io {
            path: path.into(),
            source,
        };
        let metadata = path.metadata().map_err(io_error)?;
        if metadata.is_dir() {
            return self.add_directory(path, url_path);
        }

        if !metadata.is_file() {
            return Err(PagesError::NotRegularFile { path: path.into() });
        }
        if is_handler_path(url_path) || url_path.starts_with(RESERVED_PREFIX) {
            return Err(PagesError::ReservedPath {
                url_path: url_path.into(),
            });
        }

        self.total_bytes += metadata.len();
        if self.total_bytes > UNPACKED_BYTES_MAX as u64 {
            return Err(PagesError::TooLarge { path: path.into() });
        }

        let content = fs::read(path).map_err(io_error)?;
        let is_key_store = path.extension().is_some_and(|extension| {
            KEY_STORE_EXTENSIONS
                .iter()
                .any(|key_store_extension| extension.eq_ignore_ascii_case(key_store_extension))
        });
        if is_key_store || is_private_key(&content) {
            return Err(PagesError::PrivateKey { path: path.into() });
        }

        self.entries
            .insert(format!("{WEB_DIRECTORY}{url_path}"), content);
        Ok(())
    }
}

/// The file extensions of binary key store formats, which hold private keys.
const KEY_STORE_EXTENSIONS: [&str; 4] = ["p12", "pfx", "jks", "p8"];

/// Whether a file is a DER-encoded private key. Such a key is an ASN.1 sequence that spans the
/// whole file. The sequence's first element is the version number 0 or 1.
fn is_der_key(content: &[u8]) -> bool {
    let (body_len, body) = match content {
        [0x30, 0x82, len_high, len_low, body @ ..] => {
            (usize::from(u16::from_be_bytes([*len_high, *len_low])), body)
        }
        [0x30, 0x81, body_len, body @ ..] | [0x30, body_len @ ..=0x7f, body @ ..] => {
            (usize::from(*body_len), body)
        }
        _ => return false,
    };
    body_len == body.len() && matches!(body, [0x02, 0x01, 0 | 1, ..])
}

fn has_private_jwk(json: &serde_json::Value) -> bool {
    match json {
        serde_json::Value::Object(fields) => {
            (fields.contains_key("kty") && fields.contains_key("d"))
                || fields.values().any(has_private_jwk)
        }
        serde_json::Value::Array(items) => items.iter().any(has_private_jwk),
        serde_json::Value::Null
        | serde_json::Value::Bool(_)
        | serde_json::Value::Number(_)
        | serde_json::Value::String(_) => false,
    }
}

/// Whether a file contains a private key. A DER key or a key from `ringfort app keygen` must be the
/// whole file. A JWK is found anywhere in a JSON file.
///
/// PEM, PGP, age and PuTTY keys are found anywhere in the file, by a marker string followed by key
/// material. A marker alone is not enough, because the code of a key-parsing library contains
/// markers too.
fn is_private_key(content: &[u8]) -> bool {
    const MARKERS: [&str; 5] = [
        "PRIVATE KEY-----",
        "PRIVATE KEY BLOCK-----",
        "AGE-SECRET-KEY-1",
        "AGE-SECRET-KEY-PQ-1",
        "Private-Lines:",
    ];
    /// How far after a marker to search for key material. The key material may be preceded by
    /// newlines (possibly escaped), and by PEM or PGP headers.
    const SEARCH_WINDOW_BYTES: usize = 200;
    const KEY_CHARS_MIN: usize = 40;

    let is_base64 = |c: char| c.is_ascii_alphanumeric() || matches!(c, '+' | '/');
    let has_key_material = |after_marker: &str| {
        let search_window = after_marker
            .split_at(after_marker.floor_char_boundary(SEARCH_WINDOW_BYTES))
            .0;
        let before_next_marker = search_window.split("-----").next().unwrap_or_default();
        let mut base64_runs = before_next_marker.split(|c| !is_base64(c));
        base64_runs
            .any(|run| run.len() >= KEY_CHARS_MIN && run.contains(|c: char| c.is_ascii_digit()))
    };

    // UTF-16 pairs each ASCII character with a zero byte. Remove the zero bytes, so that the
    // markers are found in UTF-16 files too.
    let text = String::from_utf8_lossy(content).replace('\0', "");
    let is_key_start = |(position, marker): (usize, &str)| {
        let (before_marker, from_marker) = text.split_at(position);
        let is_end_marker = before_marker
            .rsplit("-----")
            .next()
            .is_some_and(|label| label.starts_with("END "));
        !is_end_marker
            && from_marker
                .strip_prefix(marker)
                .is_some_and(has_key_material)
    };

    // A PEM marker that ends the first line counts even without key material.
    let first_line = text.lines().next().unwrap_or_default().trim();
    first_line.ends_with("PRIVATE KEY-----")
        || is_der_key(content)
        || (text.contains("\"kty\"")
            && serde_json::from_str(text.trim_start_matches('\u{feff}'))
                .is_ok_and(|json| has_private_jwk(&json)))
        || MARKERS
            .iter()
            .any(|marker| text.match_indices(marker).any(is_key_start))
        || content
            .try_into()
            .is_ok_and(|keypair_bytes| SigningKey::from_keypair_bytes(keypair_bytes).is_ok())
}

/// Returns a warning for each mistake that the developer would otherwise notice only in a browser.
pub(super) fn find_mistakes(web: &WebSection, entries: &ArchiveEntries) -> Vec<String> {
    let web_files = || {
        entries
            .iter()
            .filter_map(|(path, content)| Some((path.strip_prefix(WEB_DIRECTORY)?, content)))
    };

    let is_directory_without_slash = |public_path: &&String| {
        let prefix = format!("{public_path}/");
        !web.is_public(&prefix) && web_files().any(|(path, _)| path.starts_with(&prefix))
    };
    let public_dirs_without_slash = web.public_paths.iter().filter(is_directory_without_slash);
    let directory_warnings = public_dirs_without_slash.map(|public_path| {
        format!("public: \"{public_path}\" does not open that directory; write \"{public_path}/\"")
    });

    let blocked_features: &[BlockedFeature] = if web.content_security_policy.is_none() {
        &BLOCKED_BY_DEFAULT
    } else {
        &[]
    };
    let blocked_feature_warnings = blocked_features.iter().filter_map(|feature| {
        let (path, _) = web_files().find(|(path, content)| {
            (feature.is_used_in)(path, &String::from_utf8_lossy(content))
        })?;
        Some(format!(
            "browsers block {} {path}; {}",
            feature.description, feature.remedy
        ))
    });

    let is_manifest_link_without_credentials =
        |tag: &str| tag.contains("manifest") && !tag.contains("use-credentials");
    let has_public_manifest =
        web_files().any(|(path, _)| path.contains("manifest") && web.is_public(path));
    let manifest_warning = web_files()
        .filter(|(path, _)| path.ends_with(".html") && !has_public_manifest)
        .find(|(_, html)| tag_attributes(&String::from_utf8_lossy(html), "link").any(is_manifest_link_without_credentials))
        .map(|(path, _)| {
            format!(
                "browsers fetch the web manifest of {path} without the session; add crossorigin=\"use-credentials\" \
                 to its link, or add it to `public`"
            )
        });

    let size_warnings = web_files()
        .filter(|(_, content)| content.len() > LARGE_FILE_BYTES)
        .map(|(path, content)| {
            format!(
                "{path} has {}; large media belong into a file bucket",
                units::size(content.len() as u64)
            )
        });

    directory_warnings
        .chain(blocked_feature_warnings)
        .chain(manifest_warning)
        .chain(size_warnings)
        .collect()
}

/// A browser feature that works with a typical development server, but that Ringfort's default
/// `Content-Security-Policy` blocks.
struct BlockedFeature {
    /// Returns whether a file uses the feature. The arguments are the file's path and text.
    is_used_in: fn(&str, &str) -> bool,
    /// Names the feature in the warning. The file's path is printed right after this text.
    description: &'static str,
    remedy: &'static str,
}

const BLOCKED_BY_DEFAULT: [BlockedFeature; 5] = [
    BlockedFeature {
        is_used_in: |path, html| {
            path.ends_with(".html")
                && tag_attributes(html, "script")
                    .any(|tag| !tag.contains("src=") && !tag.contains("json"))
        },
        description: "the inline script of",
        remedy: "move it into a file, or set `content_security_policy`",
    },
    BlockedFeature {
        is_used_in: |path, html| {
            path.ends_with(".html") && tag_attributes(html, "").any(has_event_handler)
        },
        description: "attributes such as `onload` in",
        remedy: "use addEventListener; in Angular, set `inlineCritical` to false",
    },
    BlockedFeature {
        is_used_in: |path, _| path.ends_with(".wasm"),
        description: "the WebAssembly of",
        remedy: "set `content_security_policy` with 'wasm-unsafe-eval' in script-src",
    },
    BlockedFeature {
        is_used_in: |path, code| is_script(path) && code.contains("Worker(URL.createObjectURL("),
        description: "the worker from a blob in",
        remedy: "move it into a file, or set `content_security_policy` with blob: in worker-src",
    },
    BlockedFeature {
        is_used_in: |path, code| {
            let mut fetch_arguments = code
                .split("fetch(")
                .skip(1)
                .map(|rest| rest.trim_start_matches(['"', '\'', '`']));
            is_script(path)
                && fetch_arguments
                    .any(|url| url.starts_with("data:") || url.starts_with("URL.createObjectURL("))
        },
        description: "the fetch of a blob: or data: URL in",
        remedy: "set `content_security_policy` with these schemes in connect-src",
    },
];

fn is_script(path: &str) -> bool {
    path.ends_with(".js") || path.ends_with(".mjs")
}

/// Finds each tag whose name begins with `name_prefix`, and returns the rest of the tag, including
/// its attributes. For the prefix `link`, `<link rel=icon>` yields ` rel=icon`.
fn tag_attributes<'h>(html: &'h str, name_prefix: &str) -> impl Iterator<Item = &'h str> {
    html.split('<')
        .skip(1)
        .filter_map(move |rest| rest.split_once('>')?.0.strip_prefix(name_prefix))
}

fn has_event_handler(tag: &str) -> bool {
    let mut attributes = tag
        .split_ascii_whitespace()
        .filter_map(|attribute| attribute.split_once('='));
    attributes.any(|(name, _)| {
        name.starts_with("on") && name.bytes().all(|byte| byte.is_ascii_alphabetic())
    })
}

#[cfg(test)]
mod tests {
    use super::is_private_key;

    #[test]
    fn private_keys_are_detected_but_public_keys_and_key_parsers_are_not() {
        let key_material = "A1b2".repeat(16);
        for text in [
            format!(
                "# created: today\n# public key: age1q\nAGE-SECRET-KEY-1{}\n",
                key_material.to_uppercase()
            ),
            format!("Bag Attributes\r\n-----BEGIN EC PRIVATE KEY-----\r\n{key_material}\r\n"),
            format!(r#"{{"private_key": "-----BEGIN PRIVATE KEY-----\n{key_material}\n"}}"#),
            format!("-----BEGIN PGP PRIVATE KEY BLOCK-----\nComment: office\n\n{key_material}\n"),
            format!(r#"{{"keys": [{{"kty": "EC", "crv": "P-256", "d": "{key_material}"}}]}}"#),
            format!("PuTTY-User-Key-File-3: ssh-ed25519\nPrivate-Lines: 1\n{key_material}\n"),
        ] {
            let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            assert!(is_private_key(text.as_bytes()), "{text}");
            assert!(is_private_key(&utf16), "{text}");
        }

        let ed25519_der_key = [
            &[
                0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20,
            ],
            &[7; 32][..],
        ]
        .concat();
        assert!(is_private_key(&ed25519_der_key));

        for text in [
            r#"if (pem.startsWith("-----BEGIN PRIVATE KEY-----")) return parse(pem);"#.to_owned(),
            format!(r#"E="-----END PRIVATE KEY-----",A="{key_material}""#),
            format!(r#"{{"kty": "EC", "crv": "P-256", "x": "{key_material}"}}"#),
            format!("-----BEGIN PUBLIC KEY-----\n{key_material}\n"),
        ] {
            assert!(!is_private_key(text.as_bytes()), "{text}");
        }
    }
}
