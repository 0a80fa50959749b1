//! `ringfort uninstall`: what [`super::install`] made goes, the data stays unless somebody names
//! the machine.

use std::fs;
use std::path::Path;

use clap::Args;

use super::{
    InstallArguments, LIST, USER, call, check_machine, data, owner, package, systemctl, write_each,
};
use crate::output;
use crate::output::{Done, Failure};
use crate::place::RunArguments;
use ringfort_base::exit::Exit;
use ringfort_base::program;
use ringfort_config as config;

/// Options of `ringfort uninstall`.
#[derive(Args, Debug)]
pub struct UninstallArguments {
    /// Delete the data of this machine, too
    #[arg(long, requires = "confirm")]
    purge: bool,
    /// The name of this machine, to confirm --purge
    #[arg(long, value_name = "NAME")]
    confirm: Option<String>,
}

/// Runs `ringfort uninstall`.
///
/// # Errors
/// Where nothing is installed, or a name is wrong.
pub fn uninstall(options: &UninstallArguments) -> Done {
    check_machine()?;
    if program::is_packaged() {
        return uncover_package(options);
    }
    let Ok(list) = fs::read_to_string(LIST) else {
        let why = format!(
            "{LIST} is missing, so `ringfort install` did not run here; nothing was changed"
        );
        return Err(Failure::new(Exit::NoInput, why));
    };
    let name = RunArguments::default().load()?.name();
    if options.purge && options.confirm.as_deref() != Some(name.as_str()) {
        let why = format!(
            "this machine is called {name}: `--confirm {name}` deletes its data; nothing was changed"
        );
        return Err(Failure::new(Exit::Usage, why));
    }
    systemctl(&["disable", "--now", "--quiet", "ringfort"])?;
    let data = Path::new(config::INSTALLED_DATA);
    let left = if options.purge {
        fs::remove_dir_all(data)
    } else {
        data::keep(data, Path::new(config::DEFAULT_FILE))
    };
    left.map_err(|error| Failure::io(data.display(), &error))?;
    remove(list.lines());
    systemctl(&["daemon-reload"])?;
    if owner().is_some() {
        call("userdel", &[USER])?;
    }
    output::line("Ringfort is no longer installed.");
    if !options.purge {
        output::line(format_args!(
            "Its data and configuration are in {}; `ringfort install` uses them again.",
            data.display()
        ));
    }
    output::line("If this machine was part of a cluster, run `ringfort remove` on another one.");
    Ok(())
}

/// The user, the data and the configuration are the package's. Only the files of an earlier
/// installation go.
fn uncover_package(options: &UninstallArguments) -> Done {
    let Some(list) = fs::read_to_string(LIST).ok().filter(|_| !options.purge) else {
        let why = "Ringfort came as a Debian package: `apt remove ringfort` removes it and keeps the data, `apt purge \
                   ringfort` deletes the data too; nothing was changed";
        return Err(Failure::new(Exit::Usage, why));
    };
    // A low port keeps its right.
    write_each(
        &package::pieces(&InstallArguments::default())?,
        &mut Vec::new(),
    )?;
    // The link that enables the service leads to the unit that goes.
    systemctl(&["disable", "--now", "--quiet", "ringfort"])?;
    remove(list.lines().filter(|path| *path != config::DEFAULT_FILE));
    systemctl(&["daemon-reload"])?;
    systemctl(&["enable", "--now", "--quiet", "ringfort"])?;
    output::line(
        "The files of `ringfort install` are removed. The Debian package runs now, with the same data.",
    );
    Ok(())
}

fn remove<'a>(list: impl DoubleEndedIterator<Item = &'a str>) {
    for path in list.rev().map(Path::new) {
        // A directory in which somebody has put something stays.
        let _stays = if path.is_dir() {
            fs::remove_dir(path)
        } else {
            fs::remove_file(path)
        };
    }
}
