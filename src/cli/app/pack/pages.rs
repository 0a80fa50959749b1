//! Reads the directory of the app's pages into entries of its package.

use std::fs;
use std::path::Path;

use ringfort_apps::manifest::web::{RESERVED_PREFIX, is_handler_path};
use ringfort_apps::package::{Entries, TOO_LARGE_MESSAGE, UNPACKED_BYTES_MAX, WEB_DIRECTORY};

/// Ends a loop of symbolic links.
const DEPTH_MAX: usize = 16;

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
            return Err(TOO_LARGE_MESSAGE.to_owned());
        }
        self.entries.insert(format!("{WEB_DIRECTORY}{url_path}"), fs::read(path).map_err(failed)?);
        Ok(())
    }
}
