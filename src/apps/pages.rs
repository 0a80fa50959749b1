//! The static files of the app's pages, prepared for serving from memory, and the rules that map a
//! path to a file.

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
/// The page for client-side routes in a single-page app whose `index.html` is prerendered.
const SPA_SHELL_FILE: &str = "200.html";
/// Smaller files are not compressed, because they fit into one packet anyway.
const GZIP_BYTES_MIN: usize = 1024;
/// The number of earlier app versions whose files stay in memory, because browser tabs that are
/// still open request the scripts of those versions.
pub(crate) const EARLIER_VERSIONS_MAX: usize = 2;

/// The static web files of the running app version and of some earlier versions.
pub struct Pages {
    pub(crate) current: Arc<VersionFiles>,
    /// The files of earlier versions, with the most recently used version first.
    pub(crate) earlier: Vec<Arc<VersionFiles>>,
}

pub(crate) struct VersionFiles {
    pub(crate) package: PackageId,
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
    is_public: bool,
}

/// A file's content in one encoding, with the ETag of those bytes.
pub struct Representation {
    pub etag: HeaderValue,
    pub body: Bytes,
}

/// What a path resolves to, and whether it may be served without a sign-in.
pub struct Lookup<'p> {
    pub target: Target<'p>,
    pub is_public: bool,
}

pub enum Target<'p> {
    File(&'p Asset),
    /// The nearest `200.html` or `index.html`, whose script routes the path.
    Fallback(&'p Asset),
    /// The app's `404.html`. An app that has this file is assumed to do no client-side routing.
    NotFound(&'p Asset),
    /// A directory that was requested without a trailing slash. Its relative links work only with
    /// the slash.
    Directory,
    Missing,
}

impl Pages {
    pub fn is_public(&self, path: &str) -> bool {
        self.current.web_config.is_public(path)
    }

    pub fn content_security_policy(&self) -> &HeaderValue {
        &self.current.content_security_policy
    }

    /// Finds the file for a normalized path. A navigation is a request for a whole page.
    pub fn find(&self, path: &str, is_navigation: bool) -> Lookup<'_> {
        let is_public = self.is_public(path);
        let name = percent_decode_str(path).decode_utf8_lossy();
        let assets = &self.current.assets;

        let suffix = if name.ends_with('/') {
            INDEX_FILE
        } else {
            ".html"
        };
        if let Some(asset) = assets
            .get(&*name)
            .or_else(|| assets.get(&format!("{name}{suffix}")))
        {
            return Lookup {
                target: Target::File(asset),
                is_public: is_public || asset.is_public,
            };
        }
        if let Some(index) = assets.get(&format!("{name}/{INDEX_FILE}")) {
            return Lookup {
                target: Target::Directory,
                is_public: is_public || index.is_public,
            };
        }

        if is_navigation && let Some(page) = assets.get("/404.html") {
            return Lookup {
                target: Target::NotFound(page),
                is_public: is_public && page.is_public,
            };
        }

        // Fall back to an index page, or to a file of an earlier version. Either is public only if
        // both the requested path and the file itself are public.
        let fallback = if is_navigation {
            let mut directories = name.rmatch_indices('/').map(|(at, _)| name.split_at(at).0);
            directories.find_map(|directory| {
                [SPA_SHELL_FILE, INDEX_FILE]
                    .iter()
                    .find_map(|it| assets.get(&format!("{directory}/{it}")))
            })
        } else {
            self.earlier
                .iter()
                .find_map(|version| version.assets.get(&*name))
                .filter(|it| it.is_subresource())
        };
        let target = match fallback {
            Some(asset) if is_navigation => Target::Fallback(asset),
            Some(asset) => Target::File(asset),
            None => Target::Missing,
        };
        Lookup {
            target,
            is_public: is_public && fallback.is_none_or(|asset| asset.is_public),
        }
    }
}

impl VersionFiles {
    /// Hashes and compresses the files, so call it on a blocking thread. `None` if the package has
    /// no pages.
    pub(crate) fn prepare(package: &Package) -> io::Result<Option<Self>> {
        let Some(web_config) = package.manifest.web.clone() else {
            return Ok(None);
        };

        let mut assets = BTreeMap::new();
        for (path, body) in &package.web_files {
            let asset = Asset {
                content_type: header_value(content_type(path, body))?,
                uncompressed: Representation::of(body.clone())?,
                gzip: compress(body)?.map(Representation::of).transpose()?,
                is_public: web_config.is_public(path),
            };
            assets.insert(path.clone(), asset);
        }
        Ok(Some(Self {
            package: package.id,
            content_security_policy: header_value(web_config.effective_csp())?,
            web_config,
            assets,
        }))
    }
}

impl Asset {
    /// Whether this is a script, style sheet, image or font that a tab with an older page may still
    /// load. Other files are no longer served once a new version has removed them.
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
    fn of(body: Bytes) -> io::Result<Self> {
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
    // Name a charset only for UTF-8. Text in another encoding must declare its own.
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
