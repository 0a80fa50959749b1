//! `ringfort install` where the Debian package is installed. The program and the unit are the
//! package's: a second copy would hide them, and upgrades of the package would no longer count. So
//! it only configures.

use std::fs;
use std::path::Path;

use serde_json::Value;

use super::{InstallArguments, LIST, Piece, is_low};
use crate::output;
use crate::output::Failure;
use ringfort_base::exit::Exit;
use ringfort_base::{program, release};
use ringfort_config as config;
use ringfort_config::Config;

/// `installer/deb/postrm` removes it.
const LOW_PORT: &str = "/etc/systemd/system/ringfort.service.d/low-port.conf";
const LOW_PORT_RIGHTS: &str = "# Written by `ringfort install`: `listen` has a port below 1024.\n[Service]\n\
    CapabilityBoundingSet=CAP_NET_BIND_SERVICE\nAmbientCapabilities=CAP_NET_BIND_SERVICE\nPrivateUsers=no\n";

/// Says what the operator may not expect.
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

/// The package brings a configuration, so the options are written into that.
pub(super) fn pieces(options: &InstallArguments) -> Result<Vec<Piece>, Failure> {
    let in_force = config::file_beside(Path::new(config::INSTALLED_DATA));
    let listen = Some(options.listen.join(",")).filter(|listen| !listen.is_empty());
    let given = [
        ("listen", listen.as_ref()),
        ("name", options.name.as_ref()),
        ("zone", options.zone.as_ref()),
    ];
    let given: Vec<(&'static str, String)> = given
        .into_iter()
        .filter_map(|(key, value)| Some((key, value?.clone())))
        .collect();
    let refused = |error| Failure::new(Exit::Config, format!("{error}; nothing was changed"));
    let wanted = Config::load(None, std::iter::empty(), &given).map_err(refused)?;
    let mut pieces = Vec::new();
    if wanted.listen().iter().any(|url| is_low(&url.to_string())) {
        pieces.push(Piece {
            path: LOW_PORT,
            mode: 0o644,
            bytes: LOW_PORT_RIGHTS.into(),
        });
    }
    if given.is_empty() {
        return Ok(pieces);
    }
    if in_force != Path::new(config::DEFAULT_FILE) {
        let why = format!(
            "{} is in force; write --listen, --name and --zone there",
            in_force.display()
        );
        return Err(Failure::new(
            Exit::Config,
            format!("{why}; nothing was changed"),
        ));
    }
    let before =
        fs::read_to_string(&in_force).map_err(|error| Failure::io(in_force.display(), &error))?;
    let text = with_values(&before, &given);
    Config::from_text(&text).map_err(|_spans_lines| {
        let why = format!(
            "{} cannot be edited; write --listen, --name and --zone there",
            in_force.display()
        );
        Failure::new(Exit::Config, format!("{why}; nothing was changed"))
    })?;
    pieces.push(Piece {
        path: config::DEFAULT_FILE,
        mode: 0o644,
        bytes: text.into_bytes(),
    });
    Ok(pieces)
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
