//! Holds the static files of the app's web pages in memory, ready to be served, and maps URL paths
//! to these files.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::Arc;

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http::HeaderValue;
use percent_encoding::percent_decode_str;

use crate::manifest::web::WebSection;
use crate::package::Package;
use ringfort_base::{checksum, codec};
use ringfort_proto::app::PackageId;

const INDEX_FILE: &str = "index.html";
/// The page that a single-page app serves for routes that have no file. It takes precedence over
/// `index.html`, which may be prerendered with the home page's content.
const SPA_SHELL_FILE: &str = "200.html";
/// Smaller files are not compressed, because they fit into one packet anyway.
const GZIP_BYTES_MIN: usize = 1024;
/// The number of earlier app versions whose files stay in memory. Browser tabs that are still open
/// may request the scripts of those versions.
pub(crate) const EARLIER_VERSIONS_MAX: usize = 2;

/// The static web files of the running app version and of some earlier versions.
pub struct Pages {
    pub(crate) current_files: Arc<VersionFiles>,
    /// The files of earlier versions, with the most recently used version first.
    pub(crate) earlier_files: Vec<Arc<VersionFiles>>,
}

pub(crate) struct VersionFiles {
    pub(crate) package_id: PackageId,
    /// The manifest's `[web]` section.
    web_config: WebSection,
    /// The `Content-Security-Policy` header of the pages.
    content_security_policy: HeaderValue,
    assets: BTreeMap<String, Asset>,
}

pub struct Asset {
    pub content_type: HeaderValue,
    pub uncompressed: Representation,
    pub gzip: Option<Representation>,
    /// Whether the file may be served without a sign-in.
    is_public: bool,
}

/// A file's content in one encoding, with the ETag of those bytes.
pub struct Representation {
    pub etag: HeaderValue,
    pub body: Bytes,
}

/// What a path resolves to, and whether it may be served without a sign-in.
pub struct ResolvedPath<'p> {
    pub target: Target<'p>,
    pub is_public: bool,
}

pub enum Target<'p> {
    File(&'p Asset),
    /// The path has no file of its own. The asset is the `200.html` or `index.html` of the nearest
    /// parent directory. That page's script does the routing in the browser.
    SpaFallback(&'p Asset),
    /// The app's `404.html`. An app that has this file is assumed to do no client-side routing.
    NotFoundPage(&'p Asset),
    /// A directory that was requested without a trailing slash. The relative links in its index
    /// page work only with the slash.
    Directory,
    Missing,
}

impl Pages {
    pub fn is_public(&self, path: &str) -> bool {
        self.current_files.web_config.is_public(path)
    }

    pub fn content_security_policy(&self) -> &HeaderValue {
        &self.current_files.content_security_policy
    }

    /// Finds the file for a normalized URL path. `is_navigation` means that the browser requests a
    /// whole page, as opposed to a subresource such as a script.
    pub fn find(&self, path: &str, is_navigation: bool) -> ResolvedPath<'_> {
        let is_public = self.is_public(path);
        let decoded_path = percent_decode_str(path).decode_utf8_lossy();
        let assets = &self.current_files.assets;

        let suffix = if decoded_path.ends_with('/') {
            INDEX_FILE
        } else {
            ".html"
        };
        if let Some(asset) = assets
            .get(&*decoded_path)
            .or_else(|| assets.get(&format!("{decoded_path}{suffix}")))
        {
            return ResolvedPath {
                target: Target::File(asset),
                is_public: is_public || asset.is_public,
            };
        }
        if let Some(index_page) = assets.get(&format!("{decoded_path}/{INDEX_FILE}")) {
            return ResolvedPath {
                target: Target::Directory,
                is_public: is_public || index_page.is_public,
            };
        }

        if is_navigation && let Some(page) = assets.get("/404.html") {
            return ResolvedPath {
                target: Target::NotFoundPage(page),
                is_public: is_public && page.is_public,
            };
        }

        // No file matches the path. A navigation falls back to the nearest `200.html` or
        // `index.html`. Any other request falls back to the same path in an earlier app version.
        // The result is public only if both the requested path and the fallback file are public.
        let fallback = if is_navigation {
            let mut directories = decoded_path
                .rmatch_indices('/')
                .map(|(slash_offset, _)| decoded_path.split_at(slash_offset).0);
            directories.find_map(|directory| {
                [SPA_SHELL_FILE, INDEX_FILE]
                    .iter()
                    .find_map(|file_name| assets.get(&format!("{directory}/{file_name}")))
            })
        } else {
            self.earlier_files
                .iter()
                .find_map(|version| version.assets.get(&*decoded_path))
                .filter(|asset| asset.is_subresource())
        };
        let target = match fallback {
            Some(asset) if is_navigation => Target::SpaFallback(asset),
            Some(asset) => Target::File(asset),
            None => Target::Missing,
        };
        ResolvedPath {
            target,
            is_public: is_public && fallback.is_none_or(|asset| asset.is_public),
        }
    }
}

impl VersionFiles {
    /// Hashes and compresses the package's static files. Call this on a blocking thread. Returns
    /// `None` if the package has no web pages.
    pub(crate) fn prepare(package: &Package) -> io::Result<Option<Self>> {
        let Some(web_config) = package.manifest.web.clone() else {
            return Ok(None);
        };

        let mut assets = BTreeMap::new();
        for (path, body) in &package.web_files {
            let asset = Asset {
                content_type: header_value(content_type(path, body))?,
                uncompressed: Representation::new(body.clone())?,
                gzip: compress(body)?.map(Representation::new).transpose()?,
                is_public: web_config.is_public(path),
            };
            assets.insert(path.clone(), asset);
        }
        Ok(Some(Self {
            package_id: package.id,
            content_security_policy: header_value(web_config.effective_csp())?,
            web_config,
            assets,
        }))
    }
}

impl Asset {
    /// Whether this is a script, style sheet, image or font. Only such files are served from
    /// earlier versions, because an open tab with an older page may still load them.
    fn is_subresource(&self) -> bool {
        let type_prefixes = [
            "text/javascript",
            "application/javascript",
            "application/wasm",
            "text/css",
            "image/",
            "font/",
            "application/font",
        ];
        type_prefixes
            .iter()
            .any(|prefix| self.content_type.as_bytes().starts_with(prefix.as_bytes()))
    }
}

impl Representation {
    fn new(body: Bytes) -> io::Result<Self> {
        Ok(Self {
            etag: header_value(format!("\"{}\"", codec::hex(&checksum::sha256(&[&body]))))?,
            body,
        })
    }
}

fn header_value(text: String) -> io::Result<HeaderValue> {
    HeaderValue::try_from(text.into_bytes()).map_err(io::Error::other)
}

fn content_type(path: &str, body: &[u8]) -> String {
    let media_type = mime_guess::from_path(path)
        .first_raw()
        .unwrap_or("application/octet-stream");
    // Add a charset only for UTF-8. Text in another encoding must declare its charset itself.
    let is_utf8_text = media_type.starts_with("text/") && std::str::from_utf8(body).is_ok();
    format!(
        "{media_type}{}",
        if is_utf8_text { "; charset=utf-8" } else { "" }
    )
}

/// Compresses a file with gzip. Returns `None` for a small file, or if gzip saves less than a
/// tenth.
fn compress(body: &[u8]) -> io::Result<Option<Bytes>> {
    if body.len() < GZIP_BYTES_MIN {
        return Ok(None);
    }

    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(body)?;
    let compressed = encoder.finish()?;
    Ok((compressed.len() < body.len() / 10 * 9).then(|| compressed.into_boxed_slice().into()))
}
