//! Turns an app's directory into a package. The code is bundled with esbuild if the project has it
//! installed.

mod pages;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use ringfort_apps::host;
use serde_json::{Value, json};
use zipsign_api::SigningKey;
use zipsign_api::keys::{encode_signing_key, encode_verifying_key, parse_signing_key};

use crate::output::{self, Done, Failure};
use ringfort_apps::manifest::{self, Manifest};
use ringfort_apps::package::{self, CODE_FILE, Entries, Package, SOURCE_MAP_FILE, TrustPolicy};
use ringfort_apps::setup;
use ringfort_base::file::Privacy;
use ringfort_base::{codec, rng, user_file};
use ringfort_proto::hub;

/// The source map omits the app's source code. Non-ASCII characters stay unescaped, so that the
/// redaction of reports can find the app's string literals in the bundled code.
const ESBUILD_OPTIONS: [&str; 10] = [
    "--bundle",
    "--format=esm",
    "--target=es2023",
    "--conditions=worker,module",
    "--charset=utf8",
    "--sourcemap=inline",
    "--sources-content=false",
    "--loader:.html=text",
    "--loader:.svg=text",
    "--log-level=warning",
];
const INLINE_SOURCE_MAP_PREFIX: &str = "\n//# sourceMappingURL=data:application/json";

fn read(path: &Path) -> Result<Vec<u8>, Failure> {
    user_file::read(path).map_err(|error| Failure::io(path.display(), &error))
}

pub(crate) fn keygen(private: &Path, public: &Path) -> Done {
    if let Some(existing) = [private, public]
        .into_iter()
        .find(|file| file.is_file() || private == public)
    {
        return Err(Failure::bad_data(format!(
            "{}: name two files that do not exist yet",
            existing.display()
        )));
    }

    let key =
        SigningKey::from_bytes(&rng::array().map_err(|error| Failure::io("randomness", &error))?);
    user_file::write_new_secret(private, encode_signing_key(&key).as_bytes())
        .map_err(|error| Failure::io(private.display(), &error))?;
    user_file::write(
        public,
        encode_verifying_key(&key.verifying_key()).as_bytes(),
        Privacy::Public,
    )
    .map_err(|error| Failure::io(public.display(), &error))?;

    let private = private.display();
    let public = public.display();
    output::note(format_args!(
        "keep {private} secret; a site trusts it after `ringfort config add update_keys {public}`"
    ));
    Ok(())
}

fn read_key(file: &Path) -> Result<SigningKey, Failure> {
    let bytes = read(file)?;
    let parse_as_text =
        || parse_signing_key(manifest::decode_text("", &bytes).ok()?.trim().as_bytes()).ok();
    let key = parse_signing_key(&bytes).ok().or_else(parse_as_text);
    key.ok_or_else(|| {
        Failure::bad_data(format!(
            "{} is no private key of `ringfort app keygen`",
            file.display()
        ))
    })
}

/// Builds the package of the app in `dir`, signs it if there is a `key`, and writes it to a file.
pub(crate) async fn write(
    dir: &Path,
    key: Option<&Path>,
    destination: Option<&Path>,
    as_json: bool,
) -> Done {
    let package = Arc::new(build(dir, key.map(read_key).transpose()?)?);
    if package.manifest.exposes_user_paths_to_devices() {
        let reason = "this app has pages and fleets, so name the paths that devices may call, such as \
                   `devices = [\"/app/readings\"]`; all others are then for staff";
        return Err(Failure::bad_data(
            package.manifest.error_at(&["web"], reason),
        ));
    }
    host::check_code_loads(&package)
        .await
        .map_err(Failure::bad_data)?;

    let Manifest { name, version, .. } = &package.manifest;
    if !hub::version::has_order(version) {
        output::note(format_args!(
            "the version `{version}` has no order, so no hub offers it, and a site that runs it is offered no other; \
             use one such as 1.2.0, v1.2.0 or 1.2.0-rc.1"
        ));
    }

    let file_name = PathBuf::from(format!("app-{name}-{version}.tar.gz"));
    let destination = destination.map_or(file_name.clone(), |destination| {
        if destination.is_dir() {
            destination.join(file_name)
        } else {
            destination.to_owned()
        }
    });
    user_file::write(&destination, &package.bytes, Privacy::Public)
        .map_err(|error| Failure::io(destination.display(), &error))?;

    match as_json {
        _ if user_file::is_stdout(&destination) => {}
        true => output::json(&json!({
            "file": destination.to_string_lossy(),
            "name": name,
            "version": version,
            "sha256": codec::hex(&package.id),
        })),
        false => output::line(destination.display()),
    }
    Ok(())
}

/// Builds the package. Fails if its manifest has an error that any cluster would reject.
pub(crate) fn build(dir: &Path, key: Option<SigningKey>) -> Result<Package, Failure> {
    let manifest =
        Manifest::parse(&read(&dir.join(manifest::FILE_NAME))?).map_err(Failure::bad_data)?;
    let mut entries = match manifest
        .main
        .as_deref()
        .or_else(|| dir.join(CODE_FILE).exists().then_some(CODE_FILE))
    {
        Some(main) => build_code_entries(dir, main, |reason| {
            Failure::bad_data(manifest.error_at(&["main"], reason))
        })?,
        None if manifest.web.is_some() => Entries::new(),
        None => {
            output::note(
                "app.toml names no `main`, and there is no app.js, so this app only sets a site up",
            );
            Entries::new()
        }
    };

    if let Some(web_dir) = manifest.web.as_ref().and_then(|web| web.dir.as_ref()) {
        entries.extend(
            pages::read(dir, web_dir)
                .map_err(|reason| Failure::bad_data(manifest.error_at(&["web", "dir"], reason)))?,
        );
    }
    if let Some(web) = &manifest.web {
        for warning in pages::warnings(web, &entries) {
            output::note(warning);
        }
    }

    assemble(dir, &manifest, entries, key)
}

/// Builds the app's package with a test file as its code.
pub(crate) fn build_test(dir: &Path, file: &str) -> Result<Package, Failure> {
    let manifest =
        Manifest::parse(&read(&dir.join(manifest::FILE_NAME))?).map_err(Failure::bad_data)?;
    let code = build_code_entries(dir, file, |reason| {
        Failure::bad_data(format!("{file}: {reason}"))
    })?;
    Ok(assemble(dir, &manifest, code, None)?.with_source_name(file))
}

fn assemble(
    dir: &Path,
    manifest: &Manifest,
    mut entries: Entries,
    key: Option<SigningKey>,
) -> Result<Package, Failure> {
    entries.insert(manifest::FILE_NAME.to_owned(), manifest.text().into());
    for (file, path) in manifest.files() {
        entries.insert(
            package::archive_path(file),
            read(&dir.join(file))
                .map_err(|reason| Failure::bad_data(manifest.error_at(&path, reason.message)))?,
        );
    }

    let bytes = package::pack(&entries, key).map_err(|error| Failure::io("packing", &error))?;
    let package = Package::open(
        bytes.into(),
        &TrustPolicy {
            keys: Vec::new(),
            allows_unsigned: true,
        },
    )
    .map_err(Failure::bad_data)?;
    setup::check(&package).map_err(Failure::bad_data)?;
    Ok(package)
}

/// Finds esbuild in the app's directory or its npm or pnpm workspace. Anybody can write to a parent
/// directory such as /tmp, so a parent is searched only if it is a workspace with the same owner.
fn find_esbuild(dir: &Path) -> Option<PathBuf> {
    let owner = dir.metadata().ok()?.uid();
    let is_trusted = |parent: &&Path| {
        *parent == dir
            || parent
                .metadata()
                .is_ok_and(|metadata| metadata.uid() == owner && metadata.mode() & 0o002 == 0)
    };

    let projects = dir
        .ancestors()
        .take_while(is_trusted)
        .filter(|ancestor| *ancestor == dir || is_workspace(ancestor));
    projects
        .map(|project| project.join("node_modules/.bin/esbuild"))
        .find(|esbuild| esbuild.exists())
}

fn is_workspace(dir: &Path) -> bool {
    let read_package_json = || {
        serde_json::from_str::<Value>(
            &manifest::decode_text("", &read(&dir.join("package.json")).ok()?).ok()?,
        )
        .ok()
    };
    dir.join("pnpm-workspace.yaml").exists()
        || read_package_json().is_some_and(|json| json.get("workspaces").is_some())
}

/// Returns the package entries for the entry point `main`: its code, bundled if esbuild is
/// installed, and any source map.
fn build_code_entries(
    dir: &Path,
    main: &str,
    to_failure: impl Fn(&str) -> Failure,
) -> Result<Entries, Failure> {
    let main_bytes = read(&dir.join(main)).map_err(|reason| to_failure(&reason.message))?;
    let absolute_dir = dir
        .canonicalize()
        .map_err(|error| Failure::io(dir.display(), &error))?;
    let code = match find_esbuild(&absolute_dir) {
        Some(esbuild) => bundle(&esbuild, dir, main)?,
        None if main.ends_with(".js") || main.ends_with(".mjs") => {
            manifest::decode_text(main, &main_bytes).map_err(Failure::bad_data)?
        }
        None => {
            return Err(to_failure(
                "TypeScript needs esbuild; run `npm install --save-dev esbuild` in the app's directory, or in its \
                 workspace if that has the same owner",
            ));
        }
    };

    let map_file = dir.join(format!("{main}.map"));
    let (code, map) = match code.rsplit_once(INLINE_SOURCE_MAP_PREFIX) {
        Some((code, map)) => {
            let map = map
                .split_once(";base64,")
                .and_then(|(_charset, map)| codec::from_base64(map.trim()));
            (
                code,
                Some(map.ok_or_else(|| to_failure("its source map is damaged"))?),
            )
        }
        None => (
            &*code,
            map_file.exists().then(|| read(&map_file)).transpose()?,
        ),
    };
    Ok([(CODE_FILE.to_owned(), code.into())]
        .into_iter()
        .chain(map.map(|map| (SOURCE_MAP_FILE.to_owned(), map)))
        .collect())
}

fn bundle(esbuild: &Path, dir: &Path, main: &str) -> Result<String, Failure> {
    let result = Command::new(esbuild)
        .arg(Path::new(".").join(main))
        .args(ESBUILD_OPTIONS)
        .current_dir(dir)
        .output();
    let result = result.map_err(|error| Failure::io(esbuild.display(), &error))?;
    let stderr = String::from_utf8_lossy(&result.stderr);
    if !result.status.success() {
        let advice = "  Ringfort lacks Node's modules; use a Web API, or a package for browsers.";
        let lines = stderr.trim_end().lines().map(|line| {
            if line.contains("--platform=node") {
                advice
            } else {
                line
            }
        });
        return Err(Failure::bad_data(format!(
            "esbuild failed:\n{}",
            Vec::from_iter(lines).join("\n")
        )));
    }

    stderr.lines().for_each(output::note);
    String::from_utf8(result.stdout)
        .map_err(|_not_utf8| Failure::bad_data("esbuild wrote no UTF-8 text"))
}
