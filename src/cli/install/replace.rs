//! `ringfort replace-program ARCHIVE KEYS` replaces the installed program with the program in a
//! signed release archive. The unit `ringfort-update.service` runs this command as root. An upgrade
//! does not rewrite that unit file, so every future release must accept the same arguments.
//!
//! The archive is untrusted, because the Ringfort service's unprivileged user can change it at any
//! moment. So the command verifies and unpacks a private copy. It accepts only a newer release,
//! signed by a built-in key or by a key in the root-owned directory `KEYS`.
//!
//! The new program is synced to disk and then installed by one rename, so a power cut leaves either
//! the old or the new program.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use flate2::Compression;
use flate2::write::GzEncoder;
use rustix::fs::OFlags;
use self_update::{Move, VerifyingKey};

use super::{COMPLETION_PATHS, InstallFile, MAN_PAGE_PATH, write_if_changed};
use crate::output::{self, CommandResult, Failure};
use ringfort_admin::update::archive;
use ringfort_base::exit::Exit;
use ringfort_base::limits::RELEASE_FILE_BYTES_MAX;
use ringfort_base::{program, release};
use ringfort_runtime::settings::release_keys;
use ringfort_store::data_dir;

pub const SUBCOMMAND_NAME: &str = "replace-program";

/// The paths of the manual page and shell completions in the Debian package. Each path comes with
/// the `ringfort` arguments that print the file's content.
const PACKAGED_GENERATED_FILES: [(&str, &[&str]); 4] = [
    ("/usr/share/man/man1/ringfort.1.gz", &["manual"]),
    (
        "/usr/share/bash-completion/completions/ringfort",
        &["completions", "bash"],
    ),
    (
        "/usr/share/zsh/vendor-completions/_ringfort",
        &["completions", "zsh"],
    ),
    (
        "/usr/share/fish/vendor_completions.d/ringfort.fish",
        &["completions", "fish"],
    ),
];

/// Replaces the program. After a failure, also writes the cause to the runtime directory of
/// `ringfort-update.service`. The Ringfort service reads the cause there and raises an alarm.
pub fn run(archive: &Path, keys_dir: &Path) -> CommandResult {
    let result = replace_program(archive, keys_dir);

    if let Some(runtime_dir) = std::env::var_os("RUNTIME_DIRECTORY") {
        let failure_file = Path::new(&runtime_dir).join("failure");
        let _best_effort = match &result {
            Ok(()) => fs::remove_file(failure_file),
            Err(failure) => fs::write(failure_file, &failure.message),
        };
    }
    result
}

fn replace_program(archive: &Path, keys_dir: &Path) -> CommandResult {
    let installed_program =
        std::env::current_exe().map_err(|error| Failure::io("this program's file", &error))?;

    // Unpack into a directory next to the installed program, because only a rename within one file
    // system is atomic.
    let staging_dir = installed_program.with_file_name(".ringfort-update");
    // Remove what an interrupted run may have left.
    let _remove_result = fs::remove_dir_all(&staging_dir);
    data_dir::create_private_dir(&staging_dir)
        .map_err(|error| Failure::io(staging_dir.display(), &error))?;

    let result = verify_and_unpack(archive, keys_dir, &staging_dir).and_then(
        |(release_number, new_program)| {
            refresh_generated_files(&installed_program, &new_program);
            rename_durably(&new_program, &installed_program)
                .map_err(|error| Failure::io(installed_program.display(), &error))?;
            output::line(format_args!(
                "{} is release {release_number} now",
                installed_program.display()
            ));
            Ok(())
        },
    );

    // If this removal fails, the next run removes the directory.
    let _best_effort = fs::remove_dir_all(&staging_dir);
    result
}

/// Verifies the archive and unpacks it into `staging_dir`. Returns the release number and the path
/// of the unpacked program.
fn verify_and_unpack(
    archive: &Path,
    keys_dir: &Path,
    staging_dir: &Path,
) -> Result<(String, PathBuf), Failure> {
    let denied_failure = |reason: String| Failure::new(Exit::Denied, reason);
    let advice = format!(
        "root trusts only the built-in keys and those in {}/*.pub",
        keys_dir.display()
    );
    let keys = trusted_keys(keys_dir)?;
    if keys.is_empty() {
        return Err(denied_failure(format!(
            "{advice}, and there is none; copy the vendor's public key there"
        )));
    }

    let archive_copy = staging_dir.join("upload");
    copy_regular_file(archive, &archive_copy)
        .map_err(|error| Failure::io(archive.display(), &error))?;
    let release = archive::unpack(staging_dir, &archive_copy, &keys)
        .map_err(|reason| denied_failure(format!("{reason}; {advice}")))?;
    if !release::is_newer(&release, release::own()) {
        return Err(denied_failure(format!(
            "release {release} is not newer than the installed {}",
            release::own()
        )));
    }

    let new_program = staging_dir.join("ringfort");
    capture_stdout(&new_program, &["--version"])
        .map_err(|error| Failure::io(format!("starting release {release}"), &error))?;
    Ok((release, new_program))
}

fn trusted_keys(keys_dir: &Path) -> Result<Vec<VerifyingKey>, Failure> {
    let io_failure = |error| Failure::io(keys_dir.display(), &error);
    let mut keys = release_keys::trusted_keys(&[]);
    if !keys_dir.try_exists().map_err(io_failure)? {
        return Ok(keys);
    }

    for entry in fs::read_dir(keys_dir).map_err(io_failure)? {
        let path = entry.map_err(io_failure)?.path();
        if path.extension().is_some_and(|extension| extension == "pub") {
            let resolved_path = path
                .canonicalize()
                .map_err(|error| Failure::io(path.display(), &error))?;
            path.ancestors()
                .chain(resolved_path.ancestors())
                .try_for_each(check_write_protected)?;
            keys.push(
                release_keys::read_key_file(&resolved_path)
                    .map_err(|reason| Failure::new(Exit::Config, reason))?,
            );
        }
    }
    Ok(keys)
}

/// Fails if an untrusted user can change the file at `path`, or can replace entries of the
/// directory at `path`. Only root and the current user are trusted.
fn check_write_protected(path: &Path) -> CommandResult {
    const STICKY_BIT: u32 = 0o1000;

    let metadata = path
        .metadata()
        .map_err(|error| Failure::io(path.display(), &error))?;
    let has_trusted_owner = [0, rustix::process::geteuid().as_raw()].contains(&metadata.uid());
    let is_write_protected =
        metadata.mode() & 0o022 == 0 || metadata.is_dir() && metadata.mode() & STICKY_BIT != 0;
    if has_trusted_owner && is_write_protected {
        return Ok(());
    }
    let reason = format!(
        "another user than root can change {}, so no key there is trusted",
        path.display()
    );
    Err(Failure::new(Exit::Denied, reason))
}

/// Copies `from` to the new file `to`. Fails unless `from` is a regular file, because reading a
/// pipe or a device could block or never end.
fn copy_regular_file(from: &Path, to: &Path) -> io::Result<()> {
    let flags = OFlags::NONBLOCK | OFlags::NOCTTY;
    let source = File::options()
        .read(true)
        .custom_flags(flags.bits().cast_signed())
        .open(from)?;
    if !source.metadata()?.is_file() {
        return Err(io::Error::other("it is no regular file"));
    }

    io::copy(
        &mut source.take(RELEASE_FILE_BYTES_MAX),
        &mut File::create_new(to)?,
    )
    .map(drop)
}

fn rename_durably(new_program: &Path, installed_program: &Path) -> io::Result<()> {
    fs::set_permissions(new_program, Permissions::from_mode(0o755))?;
    File::open(new_program)?.sync_all()?;

    // Do not use `Move::replace_using_temp`: it leaves the installed program's path missing for a
    // moment.
    Move::from_source(new_program)
        .to_dest(installed_program)
        .map_err(io::Error::other)?;
    File::open(
        installed_program
            .parent()
            .ok_or(io::ErrorKind::InvalidInput)?,
    )?
    .sync_all()
}

/// Regenerates the installed manual page and shell completions. Errors are printed but not
/// returned, because the program works without these files.
fn refresh_generated_files(installed_program: &Path, new_program: &Path) {
    let [(_, bash_path), (_, zsh_path), (_, fish_path)] = COMPLETION_PATHS;
    let paths = match installed_program.to_str() {
        Some(program::PACKAGED_PATH) => PACKAGED_GENERATED_FILES.map(|(path, _)| path),
        Some(program::INSTALLED_PATH) => [MAN_PAGE_PATH, bash_path, zsh_path, fish_path],
        Some(_) | None => return,
    };

    for (path, (_, arguments)) in paths.into_iter().zip(PACKAGED_GENERATED_FILES) {
        if Path::new(path).is_file()
            && let Err(error) = capture_stdout(new_program, arguments)
                .and_then(|text| write_generated_file(path, text))
        {
            output::note(format_args!("{path} stays as it is: {error}"));
        }
    }
}

fn write_generated_file(path: &'static str, mut bytes: Vec<u8>) -> io::Result<()> {
    if Path::new(path)
        .extension()
        .is_some_and(|extension| extension == "gz")
    {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(&bytes)?;
        bytes = encoder.finish()?;
    }

    write_if_changed(
        Path::new(path),
        &InstallFile::world_readable(path, bytes),
        &mut Vec::new(),
    )
    .map(drop)
}

fn capture_stdout(program: &Path, arguments: &[&str]) -> io::Result<Vec<u8>> {
    let output = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()?;
    if output.status.success() {
        Ok(output.stdout)
    } else {
        Err(io::Error::other(output.status.to_string()))
    }
}
