//! `ringfort install` on a machine that has the Debian package. The package owns the program and
//! the unit. A second copy would shadow them and make package upgrades ineffective, so the command
//! only writes configuration.

use std::fs;
use std::path::Path;

use serde_json::Value;

use super::{InstallArguments, InstallFile, LIST, is_privileged_port};
use crate::output;
use crate::output::Failure;
use ringfort_base::exit::Exit;
use ringfort_base::{program, release};
use ringfort_config as config;
use ringfort_config::Config;

/// The drop-in that lets the service bind a port below 1024. `installer/deb/postrm` removes it.
const LOW_PORT: &str = "/etc/systemd/system/ringfort.service.d/low-port.conf";
const LOW_PORT_RIGHTS: &str = "# Written by `ringfort install`: `listen` has a port below 1024.\n[Service]\n\
    CapabilityBoundingSet=CAP_NET_BIND_SERVICE\nAmbientCapabilities=CAP_NET_BIND_SERVICE\nPrivateUsers=no\n";

/// Warns if this program is not the packaged one, or if an earlier installation shadows the
/// package.
pub(super) fn announce() {
    if program::own().is_ok_and(|own| own != Path::new(program::PACKAGED)) {
        output::note(format_args!(
            "the Debian package is installed, so the service runs {}; this program, release {}, is not installed",
            program::PACKAGED,
            release::own()
        ));
    }

    if Path::new(LIST).exists() {
        output::note(
            "an earlier `ringfort install` hides the package's program and unit; `ringfort uninstall` removes its files \
             and keeps the data",
        );
    }
}

/// Returns the files to write. The package includes a configuration file, so the options are edited
/// into that file.
pub(super) fn install_files(options: &InstallArguments) -> Result<Vec<InstallFile>, Failure> {
    let active_file = config::default_file_for(Path::new(config::INSTALLED_DATA));
    let mut given = options.given_keys();
    // An empty `--listen` keeps the address of the package's file.
    given.retain(|(key, value)| *key != "listen" || !value.is_empty());

    let refused = |error| Failure::new(Exit::Config, format!("{error}; nothing was changed"));
    let requested = Config::load(None, std::iter::empty(), &given).map_err(refused)?;

    let mut files = Vec::new();
    if requested
        .listen()
        .iter()
        .any(|url| is_privileged_port(&url.to_string()))
    {
        files.push(InstallFile::public(LOW_PORT, LOW_PORT_RIGHTS.into()));
    }

    if given.is_empty() {
        return Ok(files);
    }
    if active_file != Path::new(config::DEFAULT_FILE) {
        let why = format!(
            "{} is in force; write --listen, --name and --zone there",
            active_file.display()
        );
        return Err(Failure::new(
            Exit::Config,
            format!("{why}; nothing was changed"),
        ));
    }

    let before = fs::read_to_string(&active_file)
        .map_err(|error| Failure::io(active_file.display(), &error))?;
    let text = with_values(&before, &given);
    Config::from_text(&text).map_err(|_spans_lines| {
        let why = format!(
            "{} cannot be edited; write --listen, --name and --zone there",
            active_file.display()
        );
        Failure::new(Exit::Config, format!("{why}; nothing was changed"))
    })?;

    files.push(InstallFile::public(config::DEFAULT_FILE, text.into_bytes()));
    Ok(files)
}

/// Replaces the line of each key, or adds one. All other lines stay.
fn with_values(text: &str, given: &[(&'static str, String)]) -> String {
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    for (key, value) in given {
        let new = format!("{key} = {}", Value::from(value.as_str()));
        match lines.iter_mut().find(|line| {
            line.split_once('=')
                .is_some_and(|(name, _)| name.trim() == *key)
        }) {
            Some(line) => *line = new,
            None => lines.push(new),
        }
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    #[test]
    fn options_replace_their_lines_and_leave_the_others() {
        let given = [
            ("listen", "https://0.0.0.0:443".to_owned()),
            ("name", "b".to_owned()),
        ];
        let text = super::with_values("# name = \"a\"\n listen= \"x\"\nnames = \"c\"", &given);
        assert_eq!(
            text,
            "# name = \"a\"\nlisten = \"https://0.0.0.0:443\"\nnames = \"c\"\nname = \"b\"\n"
        );
    }
}
