//! `ringfort uninstall` removes what [`super::install`] created. It deletes the data only if the
//! user passes both `--purge` and `--confirm MACHINE_NAME`.

use std::fs;
use std::path::Path;

use clap::Args;

use super::{
    INSTALL_MANIFEST_PATH, InstallArguments, SERVICE_USER, data, package, require_root_and_systemd,
    run_program, service_user_ids, systemctl, write_changed_files,
};
use crate::output;
use crate::output::{CommandResult, Failure};
use crate::place::NodeArguments;
use ringfort_base::exit::Exit;
use ringfort_base::program;
use ringfort_config as config;

/// Options of `ringfort uninstall`.
#[derive(Args, Debug)]
pub struct UninstallArguments {
    /// Also delete this machine's data
    #[arg(long, requires = "confirm")]
    purge: bool,
    /// The name of this machine, to confirm --purge
    #[arg(long, value_name = "NAME")]
    confirm: Option<String>,
}

/// Runs `ringfort uninstall`.
///
/// # Errors
/// Fails if nothing is installed, or if `--confirm` is not the machine's name.
pub fn uninstall(options: &UninstallArguments) -> CommandResult {
    require_root_and_systemd()?;
    if program::is_package_installed() {
        return remove_files_shadowing_package(options);
    }

    let Ok(manifest_text) = fs::read_to_string(INSTALL_MANIFEST_PATH) else {
        let reason = format!(
            "{INSTALL_MANIFEST_PATH} is missing, so `ringfort install` did not run here; nothing was changed"
        );
        return Err(Failure::new(Exit::NoInput, reason));
    };

    let machine_name = NodeArguments::default().load_config()?.name();
    if options.purge && options.confirm.as_deref() != Some(machine_name.as_str()) {
        let reason = format!(
            "this machine is called {machine_name}: `--confirm {machine_name}` deletes its data; nothing was changed"
        );
        return Err(Failure::usage(reason));
    }

    systemctl(&["disable", "--now", "--quiet", "ringfort"])?;
    let data_dir = Path::new(config::INSTALLED_DATA_DIR);
    let data_dir_result = if options.purge {
        fs::remove_dir_all(data_dir)
    } else {
        data::preserve_after_uninstall(data_dir, Path::new(config::DEFAULT_CONFIG_FILE))
    };
    data_dir_result.map_err(|error| Failure::io(data_dir.display(), &error))?;

    remove_paths(manifest_text.lines());
    systemctl(&["daemon-reload"])?;
    if service_user_ids().is_some() {
        run_program("userdel", &[SERVICE_USER])?;
    }

    output::line("Ringfort is no longer installed.");
    if !options.purge {
        output::line(format_args!(
            "Its data and configuration are in {}; `ringfort install` uses them again.",
            data_dir.display()
        ));
    }
    output::line("If this machine was part of a cluster, run `ringfort remove` on another one.");
    Ok(())
}

/// Removes the files of an earlier `ringfort install` that shadow the files of Ringfort's Debian
/// package. The service user, the data and the configuration are not removed, because they belong
/// to the package.
fn remove_files_shadowing_package(options: &UninstallArguments) -> CommandResult {
    let manifest_text = match fs::read_to_string(INSTALL_MANIFEST_PATH) {
        Ok(manifest_text) if !options.purge => manifest_text,
        Ok(_) | Err(_) => {
            let reason = "Ringfort came as a Debian package: `apt remove ringfort` removes it and keeps the data, `apt purge \
                   ringfort` deletes the data too; nothing was changed";
            return Err(Failure::usage(reason));
        }
    };

    // Binding a port below 1024 needs a capability. The unit that is about to be removed grants it,
    // but the package's unit does so only with a drop-in file. Write that file if it is needed.
    write_changed_files(
        &package::config_files_to_write(&InstallArguments::default())?,
        &mut Vec::new(),
    )?;

    // Disable the service before removing its unit file. The symlink that enables the service would
    // otherwise dangle.
    systemctl(&["disable", "--now", "--quiet", "ringfort"])?;
    remove_paths(
        manifest_text
            .lines()
            .filter(|path| *path != config::DEFAULT_CONFIG_FILE),
    );
    systemctl(&["daemon-reload"])?;
    systemctl(&["enable", "--now", "--quiet", "ringfort"])?;

    output::line(
        "The files of `ringfort install` are removed. The Debian package runs now, with the same data.",
    );
    Ok(())
}

fn remove_paths<'a>(paths: impl DoubleEndedIterator<Item = &'a str>) {
    for path in paths.rev().map(Path::new) {
        // `remove_dir` fails if another program has put files in the directory. Ignore the error,
        // and leave the directory in place.
        let _remove_result = if path.is_dir() {
            fs::remove_dir(path)
        } else {
            fs::remove_file(path)
        };
    }
}
