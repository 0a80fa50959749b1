//! `ringfort replace-program ARCHIVE KEYS` replaces the installed program with the program in a
//! signed release archive. The unit `ringfort-update.service` runs this command as root. Updates do
//! not rewrite that unit, so the syntax of this command must never change.
//!
//! The service's user chooses the archive, and can change it at any moment. So root verifies a
//! private copy of the archive, against the built-in keys and those in the root-owned directory
//! `KEYS`. Only a newer release is accepted. The new program is synced to disk and then installed
//! by one rename, so a power cut leaves either the old or the new program.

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
use crate::output::{self, Done, Failure};
use ringfort_admin::update::archive;
use ringfort_base::exit::Exit;
use ringfort_base::limits::RELEASE_FILE_BYTES_MAX;
use ringfort_base::{program, release};
use ringfort_runtime::settings::release_keys;
use ringfort_store::data_dir;

pub const COMMAND: &str = "replace-program";

/// The files of the Debian package that `ringfort` generates, each with the arguments that print
/// its content.
const PACKAGED_FILES: [(&str, &[&str]); 4] = [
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

/// Replaces the program. After a failure, also writes the cause to the unit's runtime directory,
/// where the Ringfort service reads it to raise an alarm.
pub fn run(archive: &Path, keys_dir: &Path) -> Done {
    let result = replace_program(archive, keys_dir);

    if let Some(directory) = std::env::var_os("RUNTIME_DIRECTORY") {
        let path = Path::new(&directory).join("failure");
        let _best_effort = match &result {
            Ok(()) => fs::remove_file(path),
            Err(failure) => fs::write(path, &failure.message),
        };
    }
    result
}

fn replace_program(archive: &Path, keys_dir: &Path) -> Done {
    let installed =
        std::env::current_exe().map_err(|error| Failure::io("this program's file", &error))?;

    // Stage beside the program, because only a rename within one file system is atomic.
    let staging = installed.with_file_name(".ringfort-update");
    // Remove what an interrupted run may have left.
    let _may_not_exist = fs::remove_dir_all(&staging);
    data_dir::create_private_dir(&staging)
        .map_err(|error| Failure::io(staging.display(), &error))?;

    let result = stage(archive, keys_dir, &staging).and_then(|(release, new_program)| {
        refresh_generated_files(&installed, &new_program);
        rename_durably(&new_program, &installed)
            .map_err(|error| Failure::io(installed.display(), &error))?;
        output::line(format_args!(
            "{} is release {release} now",
            installed.display()
        ));
        Ok(())
    });

    // If this removal fails, the next run repeats it.
    let _best_effort = fs::remove_dir_all(&staging);
    result
}

/// Verifies the archive and unpacks it into `staging`. Returns the release number and the path of
/// the unpacked program.
fn stage(archive: &Path, keys_dir: &Path, staging: &Path) -> Result<(String, PathBuf), Failure> {
    let denied_failure = |why: String| Failure::new(Exit::Denied, why);
    let advice = format!(
        "root trusts only the built-in keys and those in {}/*.pub",
        keys_dir.display()
    );
    let trusted = trusted_keys(keys_dir)?;
    if trusted.is_empty() {
        return Err(denied_failure(format!(
            "{advice}, and there is none; copy the vendor's public key there"
        )));
    }

    let copy = staging.join("upload");
    copy_regular_file(archive, &copy).map_err(|error| Failure::io(archive.display(), &error))?;
    let release = archive::unpack(staging, &copy, &trusted)
        .map_err(|why| denied_failure(format!("{why}; {advice}")))?;
    if !release::is_newer(&release, release::own()) {
        return Err(denied_failure(format!(
            "release {release} is not newer than the installed {}",
            release::own()
        )));
    }

    let new_program = staging.join("ringfort");
    output_of(&new_program, &["--version"])
        .map_err(|error| Failure::io(format!("starting release {release}"), &error))?;
    Ok((release, new_program))
}

fn trusted_keys(directory: &Path) -> Result<Vec<VerifyingKey>, Failure> {
    let io_failure = |error| Failure::io(directory.display(), &error);
    let mut keys = release_keys::trusted(&[]);
    if !directory.try_exists().map_err(io_failure)? {
        return Ok(keys);
    }

    for entry in fs::read_dir(directory).map_err(io_failure)? {
        let path = entry.map_err(io_failure)?.path();
        if path.extension().is_some_and(|extension| extension == "pub") {
            let target = path
                .canonicalize()
                .map_err(|error| Failure::io(path.display(), &error))?;
            path.ancestors()
                .chain(target.ancestors())
                .try_for_each(check_protected)?;
            keys.push(
                release_keys::read_file(&target).map_err(|why| Failure::new(Exit::Config, why))?,
            );
        }
    }
    Ok(keys)
}

/// Fails if a user other than root or the current user can change the file at `path`. For a
/// directory, fails if such a user can replace its entries.
fn check_protected(path: &Path) -> Done {
    const STICKY: u32 = 0o1000;

    let metadata = path
        .metadata()
        .map_err(|error| Failure::io(path.display(), &error))?;
    let has_trusted_owner = [0, rustix::process::geteuid().as_raw()].contains(&metadata.uid());
    let is_write_protected =
        metadata.mode() & 0o022 == 0 || metadata.is_dir() && metadata.mode() & STICKY != 0;
    if has_trusted_owner && is_write_protected {
        return Ok(());
    }
    let why = format!(
        "another user than root can change {}, so no key there is trusted",
        path.display()
    );
    Err(Failure::new(Exit::Denied, why))
}

/// Refuses anything but a regular file, because reading a pipe or a device could block or never
/// end.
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

fn rename_durably(new_program: &Path, installed: &Path) -> io::Result<()> {
    fs::set_permissions(new_program, Permissions::from_mode(0o755))?;
    File::open(new_program)?.sync_all()?;

    // `Move::replace_using_temp` is not used, because it would leave no file at the path for a
    // moment.
    Move::from_source(new_program)
        .to_dest(installed)
        .map_err(io::Error::other)?;
    File::open(installed.parent().ok_or(io::ErrorKind::InvalidInput)?)?.sync_all()
}

/// Regenerates the installed manual page and shell completions. A failure is only printed, because
/// the program works without them.
fn refresh_generated_files(installed: &Path, new_program: &Path) {
    let [(_, bash), (_, zsh), (_, fish)] = COMPLETION_PATHS;
    let paths = match installed.to_str() {
        Some(program::PACKAGED_PATH) => PACKAGED_FILES.map(|(path, _)| path),
        Some(program::INSTALLED_PATH) => [MAN_PAGE_PATH, bash, zsh, fish],
        Some(_) | None => return,
    };

    for (path, (_, arguments)) in paths.into_iter().zip(PACKAGED_FILES) {
        if Path::new(path).is_file()
            && let Err(error) =
                output_of(new_program, arguments).and_then(|text| write_generated(path, text))
        {
            output::note(format_args!("{path} stays as it is: {error}"));
        }
    }
}

fn write_generated(path: &'static str, mut bytes: Vec<u8>) -> io::Result<()> {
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
        &InstallFile::public(path, bytes),
        &mut Vec::new(),
    )
    .map(drop)
}

fn output_of(program: &Path, arguments: &[&str]) -> io::Result<Vec<u8>> {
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
