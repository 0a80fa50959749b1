//! Implements `ringfort install` on a machine where Ringfort's Debian package is installed. The
//! package owns the program and the systemd unit, so the command writes only configuration. A
//! second copy of the program or unit would shadow the package's copy, so package upgrades would
//! have no effect.

use std::fs;
use std::path::Path;

use serde_json::Value;

use super::{INSTALL_MANIFEST_PATH, InstallArguments, InstallFile, has_privileged_port};
use crate::output;
use crate::output::Failure;
use ringfort_base::exit::Exit;
use ringfort_base::{program, release};
use ringfort_config as config;
use ringfort_config::Config;

/// The systemd drop-in file that lets the service bind a port below 1024. The package's removal
/// script, `installer/deb/postrm`, deletes this file.
const LOW_PORT_DROP_IN_PATH: &str = "/etc/systemd/system/ringfort.service.d/low-port.conf";
const LOW_PORT_DROP_IN_TEXT: &str = "# Written by `ringfort install`: `listen` has a port below 1024.\n[Service]\n\
    CapabilityBoundingSet=CAP_NET_BIND_SERVICE\nAmbientCapabilities=CAP_NET_BIND_SERVICE\nPrivateUsers=no\n";

/// Warns if the running executable is not the Debian package's, or if files from an earlier
/// `ringfort install` shadow the package's files.
pub(super) fn warn_of_conflicts() {
    if program::executable_path()
        .is_ok_and(|executable| executable != Path::new(program::PACKAGED_PATH))
    {
        output::note(format_args!(
            "the Debian package is installed, so the service runs {}; this program, release {}, is not installed",
            program::PACKAGED_PATH,
            release::own()
        ));
    }

    if Path::new(INSTALL_MANIFEST_PATH).exists() {
        output::note(
            "an earlier `ringfort install` hides the package's program and unit; `ringfort uninstall` removes its files \
             and keeps the data",
        );
    }
}

/// Returns the files to write: the package's configuration file with the command-line options
/// merged in, and the systemd drop-in for a port below 1024. Each is omitted if it is not needed.
pub(super) fn config_files_to_write(
    options: &InstallArguments,
) -> Result<Vec<InstallFile>, Failure> {
    let active_config_file = config::default_file_for(Path::new(config::INSTALLED_DATA_DIR));
    let mut entries = options.config_entries();
    // If `--listen` is empty, leave the address in the package's configuration file unchanged.
    entries.retain(|(key, value)| *key != "listen" || !value.is_empty());

    let config_failure =
        |error| Failure::new(Exit::Config, format!("{error}; nothing was changed"));
    let requested_config =
        Config::load(None, std::iter::empty(), &entries).map_err(config_failure)?;

    let mut files = Vec::new();
    if requested_config
        .listen_addresses()
        .iter()
        .any(|url| has_privileged_port(&url.to_string()))
    {
        files.push(InstallFile::world_readable(
            LOW_PORT_DROP_IN_PATH,
            LOW_PORT_DROP_IN_TEXT.into(),
        ));
    }

    if entries.is_empty() {
        return Ok(files);
    }
    if active_config_file != Path::new(config::DEFAULT_CONFIG_FILE) {
        let reason = format!(
            "{} is in force; write --listen, --name and --zone there",
            active_config_file.display()
        );
        return Err(Failure::new(
            Exit::Config,
            format!("{reason}; nothing was changed"),
        ));
    }

    let old_text = fs::read_to_string(&active_config_file)
        .map_err(|error| Failure::io(active_config_file.display(), &error))?;
    let new_text = with_entries_set(&old_text, &entries);
    Config::from_text(&new_text).map_err(|_parse_error| {
        let reason = format!(
            "{} cannot be edited; write --listen, --name and --zone there",
            active_config_file.display()
        );
        Failure::new(Exit::Config, format!("{reason}; nothing was changed"))
    })?;

    files.push(InstallFile::world_readable(
        config::DEFAULT_CONFIG_FILE,
        new_text.into_bytes(),
    ));
    Ok(files)
}

/// Sets each of `entries` in the configuration `text`, and returns the result. An entry replaces
/// the line with the same key, or is appended if there is no such line. All other lines are
/// unchanged.
fn with_entries_set(text: &str, entries: &[(&'static str, String)]) -> String {
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    for (key, value) in entries {
        let new_line = format!("{key} = {}", Value::from(value.as_str()));
        match lines.iter_mut().find(|line| {
            line.split_once('=')
                .is_some_and(|(name, _)| name.trim() == *key)
        }) {
            Some(line) => *line = new_line,
            None => lines.push(new_line),
        }
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    #[test]
    fn setting_entries_replaces_or_appends_only_their_lines() {
        let entries = [
            ("listen", "https://0.0.0.0:443".to_owned()),
            ("name", "b".to_owned()),
        ];
        let text =
            super::with_entries_set("# name = \"a\"\n listen= \"x\"\nnames = \"c\"", &entries);
        assert_eq!(
            text,
            "# name = \"a\"\nlisten = \"https://0.0.0.0:443\"\nnames = \"c\"\nname = \"b\"\n"
        );
    }
}
