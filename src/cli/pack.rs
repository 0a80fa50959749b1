//! Turns an app's directory into a package: the `.tar.gz` archive that is deployed to a cluster.
//! The code is bundled with esbuild if the project has it installed.

mod pages;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use ringfort_apps::host;
use serde_json::{Value, json};
use zipsign_api::SigningKey;
use zipsign_api::keys::{encode_signing_key, encode_verifying_key, parse_signing_key};

use crate::output::{self, CommandResult, Failure};
use ringfort_apps::manifest::{self, Manifest};
use ringfort_apps::package::{
    self, ArchiveEntries, CODE_FILE, Package, SOURCE_MAP_FILE, TrustPolicy,
};
use ringfort_apps::setup;
use ringfort_base::file::Privacy;
use ringfort_base::{codec, rng, user_file};
use ringfort_proto::hub;

/// The options for bundling an app.
const ESBUILD_OPTIONS: [&str; 10] = [
    "--bundle",
    "--format=esm",
    "--target=es2023",
    "--conditions=worker,module",
    // Leave non-ASCII characters unescaped. Diagnostic reports redact every string that does not
    // occur as a literal in the bundled code, so an escaped literal would be redacted.
    "--charset=utf8",
    "--sourcemap=inline",
    // Omit the app's source code from the source map.
    "--sources-content=false",
    "--loader:.html=text",
    "--loader:.svg=text",
    "--log-level=warning",
];
const INLINE_SOURCE_MAP_PREFIX: &str = "\n//# sourceMappingURL=data:application/json";

fn read_file(path: &Path) -> Result<Vec<u8>, Failure> {
    user_file::read(path).map_err(|error| Failure::io(path.display(), &error))
}

pub(crate) fn keygen(private_key_file: &Path, public_key_file: &Path) -> CommandResult {
    if let Some(existing_file) = [private_key_file, public_key_file]
        .into_iter()
        .find(|file| file.is_file() || private_key_file == public_key_file)
    {
        return Err(Failure::bad_data(format!(
            "{}: name two files that do not exist yet",
            existing_file.display()
        )));
    }

    let key =
        SigningKey::from_bytes(&rng::array().map_err(|error| Failure::io("randomness", &error))?);
    user_file::write_new_secret(private_key_file, encode_signing_key(&key).as_bytes())
        .map_err(|error| Failure::io(private_key_file.display(), &error))?;
    user_file::write(
        public_key_file,
        encode_verifying_key(&key.verifying_key()).as_bytes(),
        Privacy::Public,
    )
    .map_err(|error| Failure::io(public_key_file.display(), &error))?;

    let private_key_file = private_key_file.display();
    let public_key_file = public_key_file.display();
    output::note(format_args!(
        "keep {private_key_file} secret; a site trusts it after `ringfort config add update_keys {public_key_file}`"
    ));
    Ok(())
}

fn read_signing_key(file: &Path) -> Result<SigningKey, Failure> {
    let bytes = read_file(file)?;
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

/// Builds the package of the app in `dir`, signs it if `key_file` is set, and writes it to a file.
pub(crate) async fn build_and_write(
    dir: &Path,
    key_file: Option<&Path>,
    destination: Option<&Path>,
    as_json: bool,
) -> CommandResult {
    let package = Arc::new(build(dir, key_file.map(read_signing_key).transpose()?)?);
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
    if !hub::version::is_comparable(version) {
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

/// Builds the package of the app in `dir`. Validates the app's manifest as far as that is possible
/// without a cluster.
pub(crate) fn build(dir: &Path, key: Option<SigningKey>) -> Result<Package, Failure> {
    let manifest =
        Manifest::parse(&read_file(&dir.join(manifest::FILE_NAME))?).map_err(Failure::bad_data)?;
    let mut entries = match manifest
        .main_file
        .as_deref()
        .or_else(|| dir.join(CODE_FILE).exists().then_some(CODE_FILE))
    {
        Some(entry_point) => build_code_entries(dir, entry_point, |reason| {
            Failure::bad_data(manifest.error_at(&["main"], reason))
        })?,
        None if manifest.web.is_some() => ArchiveEntries::new(),
        None => {
            output::note(
                "app.toml names no `main`, and there is no app.js, so this app only sets a site up",
            );
            ArchiveEntries::new()
        }
    };

    if let Some(web_dir) = manifest
        .web
        .as_ref()
        .and_then(|web| web.static_dir.as_ref())
    {
        entries.extend(
            pages::collect_entries(dir, web_dir)
                .map_err(|reason| Failure::bad_data(manifest.error_at(&["web", "dir"], reason)))?,
        );
    }
    if let Some(web) = &manifest.web {
        for warning in pages::find_mistakes(web, &entries) {
            output::note(warning);
        }
    }

    assemble_package(dir, &manifest, entries, key)
}

/// Builds the app's package with the code of `test_file` in place of the app's code.
pub(crate) fn build_test_package(dir: &Path, test_file: &str) -> Result<Package, Failure> {
    let manifest =
        Manifest::parse(&read_file(&dir.join(manifest::FILE_NAME))?).map_err(Failure::bad_data)?;
    let code_entries = build_code_entries(dir, test_file, |reason| {
        Failure::bad_data(format!("{test_file}: {reason}"))
    })?;
    Ok(assemble_package(dir, &manifest, code_entries, None)?.with_source_file_name(test_file))
}

fn assemble_package(
    dir: &Path,
    manifest: &Manifest,
    mut entries: ArchiveEntries,
    key: Option<SigningKey>,
) -> Result<Package, Failure> {
    entries.insert(manifest::FILE_NAME.to_owned(), manifest.text().into());
    for (file, toml_key_path) in manifest.referenced_files() {
        entries.insert(
            package::path_in_archive(file),
            read_file(&dir.join(file)).map_err(|failure| {
                Failure::bad_data(manifest.error_at(&toml_key_path, failure.message))
            })?,
        );
    }

    let bytes = package::pack(&entries, key).map_err(|error| Failure::io("packing", &error))?;
    let package = Package::open(
        bytes.into(),
        &TrustPolicy {
            trusted_keys: Vec::new(),
            allows_unsigned: true,
        },
    )
    .map_err(Failure::bad_data)?;
    setup::validate_manifest(&package).map_err(Failure::bad_data)?;
    Ok(package)
}

/// Finds esbuild in the app's directory `dir`, or in the enclosing npm or pnpm workspace. Anybody
/// could plant a fake esbuild in a parent directory such as /tmp. So a parent is searched only if
/// it is a workspace, has the same owner as `dir`, and is not world-writable.
fn find_esbuild(dir: &Path) -> Option<PathBuf> {
    let owner_uid = dir.metadata().ok()?.uid();
    let is_trusted = |parent: &&Path| {
        *parent == dir
            || parent
                .metadata()
                .is_ok_and(|metadata| metadata.uid() == owner_uid && metadata.mode() & 0o002 == 0)
    };

    let project_dirs = dir
        .ancestors()
        .take_while(is_trusted)
        .filter(|ancestor| *ancestor == dir || is_workspace(ancestor));
    project_dirs
        .map(|project_dir| project_dir.join("node_modules/.bin/esbuild"))
        .find(|esbuild| esbuild.exists())
}

fn is_workspace(dir: &Path) -> bool {
    let read_package_json = || {
        serde_json::from_str::<Value>(
            &manifest::decode_text("", &read_file(&dir.join("package.json")).ok()?).ok()?,
        )
        .ok()
    };
    dir.join("pnpm-workspace.yaml").exists()
        || read_package_json().is_some_and(|json| json.get("workspaces").is_some())
}

/// Returns the package entries for the source file `entry_point`: the code, and the source map if
/// there is one. The code is bundled if esbuild is installed.
fn build_code_entries(
    dir: &Path,
    entry_point: &str,
    to_failure: impl Fn(&str) -> Failure,
) -> Result<ArchiveEntries, Failure> {
    let entry_point_bytes =
        read_file(&dir.join(entry_point)).map_err(|failure| to_failure(&failure.message))?;
    let absolute_dir = dir
        .canonicalize()
        .map_err(|error| Failure::io(dir.display(), &error))?;
    let code = match find_esbuild(&absolute_dir) {
        Some(esbuild) => run_esbuild(&esbuild, dir, entry_point)?,
        None if entry_point.ends_with(".js") || entry_point.ends_with(".mjs") => {
            manifest::decode_text(entry_point, &entry_point_bytes).map_err(Failure::bad_data)?
        }
        None => {
            return Err(to_failure(
                "TypeScript needs esbuild; run `npm install --save-dev esbuild` in the app's directory, or in its \
                 workspace if that has the same owner",
            ));
        }
    };

    let source_map_file = dir.join(format!("{entry_point}.map"));
    let (code, source_map) = match code.rsplit_once(INLINE_SOURCE_MAP_PREFIX) {
        Some((code, source_map)) => {
            let source_map = source_map
                .split_once(";base64,")
                .and_then(|(_charset, source_map)| codec::from_base64(source_map.trim()));
            (
                code,
                Some(source_map.ok_or_else(|| to_failure("its source map is damaged"))?),
            )
        }
        None => (
            &*code,
            source_map_file
                .exists()
                .then(|| read_file(&source_map_file))
                .transpose()?,
        ),
    };
    Ok([(CODE_FILE.to_owned(), code.into())]
        .into_iter()
        .chain(source_map.map(|source_map| (SOURCE_MAP_FILE.to_owned(), source_map)))
        .collect())
}

fn run_esbuild(esbuild: &Path, dir: &Path, entry_point: &str) -> Result<String, Failure> {
    let spawn_result = Command::new(esbuild)
        .arg(Path::new(".").join(entry_point))
        .args(ESBUILD_OPTIONS)
        .current_dir(dir)
        .output();
    let process_output = spawn_result.map_err(|error| Failure::io(esbuild.display(), &error))?;
    let stderr = String::from_utf8_lossy(&process_output.stderr);
    if !process_output.status.success() {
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
    String::from_utf8(process_output.stdout)
        .map_err(|_not_utf8| Failure::bad_data("esbuild wrote no UTF-8 text"))
}
