//! Reads the directory of the app's pages into entries of its package.

use std::fs;
use std::path::Path;

use zipsign_api::SigningKey;

use ringfort_apps::manifest::web::{RESERVED_PREFIX, WebSection, is_handler_path};
use ringfort_apps::package::{Entries, TOO_LARGE_MESSAGE, UNPACKED_BYTES_MAX, WEB_DIRECTORY};
use ringfort_base::units;

/// Ends a loop of symbolic links.
const DEPTH_MAX: usize = 16;
/// Half of a package.
const LARGE_FILE_BYTES: usize = 4 << 20;

#[derive(Default)]
struct Walk {
    entries: Entries,
    bytes: u64,
}

pub(super) fn read(app_dir: &Path, web_dir: &str) -> Result<Entries, String> {
    let dir = app_dir.join(web_dir).canonicalize();
    let dir = dir.map_err(|error| format!("{web_dir}: {error}; build the pages first"))?;
    if app_dir.canonicalize().map_err(|error| error.to_string())?.starts_with(&dir) {
        return Err("this would serve the app's code and keys; give the pages a directory of their own".to_owned());
    }

    let mut walk = Walk::default();
    walk.add_directory(&dir, "")?;
    if walk.entries.is_empty() {
        return Err(format!("{web_dir} has no files; build the pages first"));
    }
    Ok(walk.entries)
}

impl Walk {
    fn add_directory(&mut self, dir: &Path, url_path: &str) -> Result<(), String> {
        if url_path.matches('/').count() > DEPTH_MAX {
            return Err(format!("{} is nested more than {DEPTH_MAX} deep", dir.display()));
        }

        let failed = |error| format!("{}: {error}", dir.display());
        for entry in fs::read_dir(dir).map_err(failed)? {
            let path = entry.map_err(failed)?.path();
            let name = path.file_name().and_then(|name| name.to_str());
            let name = name.ok_or_else(|| format!("the name of {} is not UTF-8", path.display()))?;

            // Files such as .env and .git must not reach a browser.
            if !name.starts_with('.') || name == ".well-known" {
                self.add(&path, &format!("{url_path}/{name}"))?;
            }
        }
        Ok(())
    }

    fn add(&mut self, path: &Path, url_path: &str) -> Result<(), String> {
        let failed = |error| format!("{}: {error}", path.display());
        let metadata = path.metadata().map_err(failed)?;
        if metadata.is_dir() {
            return self.add_directory(path, url_path);
        }

        if !metadata.is_file() {
            return Err(format!("{} is not a regular file", path.display()));
        }
        if is_handler_path(url_path) || url_path.starts_with(RESERVED_PREFIX) {
            return Err(format!("{url_path} cannot be served, because /app/ and {RESERVED_PREFIX} are taken; move it"));
        }

        self.bytes += metadata.len();
        if self.bytes > UNPACKED_BYTES_MAX as u64 {
            return Err(format!("{TOO_LARGE_MESSAGE}; {} exceeds that", path.display()));
        }

        let content = fs::read(path).map_err(failed)?;
        if is_private_key(&content) {
            return Err(format!("{} is a private key, which browsers could download; move it", path.display()));
        }
        self.entries.insert(format!("{WEB_DIRECTORY}{url_path}"), content);
        Ok(())
    }
}

/// Recognises the keys of `app keygen` and those in PEM.
fn is_private_key(content: &[u8]) -> bool {
    let first_line = content.split(|byte| *byte == b'\n').next().unwrap_or_default().trim_ascii();
    first_line.ends_with(b"PRIVATE KEY-----")
        || content.try_into().is_ok_and(|pair| SigningKey::from_keypair_bytes(pair).is_ok())
}

/// Finds mistakes that would otherwise show only in a browser.
pub(super) fn warnings(web: &WebSection, entries: &Entries) -> Vec<String> {
    let files = || entries.iter().filter_map(|(path, content)| Some((path.strip_prefix(WEB_DIRECTORY)?, content)));

    let is_closed_directory = |entry: &&String| {
        let prefix = format!("{entry}/");
        !web.is_public(&prefix) && files().any(|(path, _)| path.starts_with(&prefix))
    };
    let directories = web.public.iter().filter(is_closed_directory);
    let directories =
        directories.map(|entry| format!("public: \"{entry}\" does not open that directory; write \"{entry}/\""));

    let blocked = files()
        .filter(|(path, _)| web.content_security_policy.is_none() && path.ends_with(".html"))
        .find(|(_, html)| has_inline_script(&String::from_utf8_lossy(html)))
        .map(|(path, _)| {
            format!("browsers block the inline script of {path}; move it into a file, or set `content_security_policy`")
        });

    let large = files().filter(|(_, content)| content.len() > LARGE_FILE_BYTES).map(|(path, content)| {
        format!("{path} has {}; large media belong into a file bucket", units::size(content.len() as u64))
    });
    directories.chain(blocked).chain(large).collect()
}

fn has_inline_script(html: &str) -> bool {
    let mut attributes = html.split("<script").skip(1).filter_map(|rest| Some(rest.split_once('>')?.0));
    attributes.any(|it| !it.contains("src=") && !it.contains("json"))
}
