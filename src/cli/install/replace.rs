//! `ringfort replace-program ARCHIVE KEYS` replaces the installed program by the one in a signed
//! release. The unit `ringfort-update.service` runs it as root. Updates do not rewrite that unit,
//! so this command line must stay.
//!
//! The service's user chooses the archive, and can change it at any moment. So root verifies a
//! private copy, against the built-in keys and those in a directory of its own, and takes only a
//! newer release. One rename installs the program after it is on disk, so a power cut leaves the
//! old or the new one.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use flate2::Compression;
use flate2::write::GzEncoder;
use rustix::fs::OFlags;
use self_update::{Move, VerifyingKey};

use super::{InstallFile, MANUAL, SHELLS, write};
use crate::output::{self, Done, Failure};
use ringfort_admin::update::archive;
use ringfort_base::exit::Exit;
use ringfort_base::limits::RELEASE_FILE_BYTES_MAX;
use ringfort_base::{program, release};
use ringfort_runtime::settings::release_keys;
use ringfort_store::data_dir;

pub const COMMAND: &str = "replace-program";

/// The files of the Debian package that a program generates, with the arguments that print each.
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

/// Also leaves the cause of a failure in the unit's runtime directory, where the service reads it
/// for its alarm.
pub fn run(archive: &Path, keys: &Path) -> Done {
    let replaced = replace_program(archive, keys);

    if let Some(directory) = std::env::var_os("RUNTIME_DIRECTORY") {
        let path = Path::new(&directory).join("failure");
        let _only_for_the_alarm = match &replaced {
            Ok(()) => fs::remove_file(path),
            Err(failure) => fs::write(path, &failure.message),
        };
    }
    replaced
}

fn replace_program(archive: &Path, keys: &Path) -> Done {
    let installed =
        std::env::current_exe().map_err(|error| Failure::io("this program's file", &error))?;

    // Stage beside the program, because only a rename within one file system is atomic.
    let staging = installed.with_file_name(".ringfort-update");
    let _of_an_interrupted_run = fs::remove_dir_all(&staging);
    data_dir::make(&staging).map_err(|error| Failure::io(staging.display(), &error))?;

    let replaced = stage(archive, keys, &staging).and_then(|(release, new)| {
        refresh_generated_files(&installed, &new);
        rename_durably(&new, &installed)
            .map_err(|error| Failure::io(installed.display(), &error))?;
        output::line(format_args!(
            "{} is release {release} now",
            installed.display()
        ));
        Ok(())
    });

    let _removed_by_the_next_run = fs::remove_dir_all(&staging);
    replaced
}

/// Returns the release and the path of its verified program.
fn stage(archive: &Path, keys: &Path, staging: &Path) -> Result<(String, PathBuf), Failure> {
    let refused = |why: String| Failure::new(Exit::Denied, why);
    let advice = format!(
        "root trusts only the built-in keys and those in {}/*.pub",
        keys.display()
    );
    let trusted = trusted_keys(keys)?;
    if trusted.is_empty() {
        return Err(refused(format!(
            "{advice}, and there is none; copy the vendor's public key there"
        )));
    }

    let copy = staging.join("upload");
    copy_regular_file(archive, &copy).map_err(|error| Failure::io(archive.display(), &error))?;
    let release = archive::unpack(staging, &copy, &trusted)
        .map_err(|why| refused(format!("{why}; {advice}")))?;
    if !release::is_newer(&release, release::own()) {
        return Err(refused(format!(
            "release {release} is not newer than the installed {}",
            release::own()
        )));
    }

    let new = staging.join("ringfort");
    output_of(&new, &["--version"])
        .map_err(|error| Failure::io(format!("starting release {release}"), &error))?;
    Ok((release, new))
}

fn trusted_keys(directory: &Path) -> Result<Vec<VerifyingKey>, Failure> {
    let unreadable = |error| Failure::io(directory.display(), &error);
    let mut keys = release_keys::trusted(&[]);
    if !directory.try_exists().map_err(unreadable)? {
        return Ok(keys);
    }

    for entry in fs::read_dir(directory).map_err(unreadable)? {
        let path = entry.map_err(unreadable)?.path();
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

/// Fails if another user than root or the caller can change this file, or the entries of this
/// directory.
fn check_protected(path: &Path) -> Done {
    const STICKY: u32 = 0o1000;

    let metadata = path
        .metadata()
        .map_err(|error| Failure::io(path.display(), &error))?;
    let is_owned = [0, rustix::process::geteuid().as_raw()].contains(&metadata.uid());
    let is_closed =
        metadata.mode() & 0o022 == 0 || metadata.is_dir() && metadata.mode() & STICKY != 0;
    if is_owned && is_closed {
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

fn rename_durably(new: &Path, installed: &Path) -> io::Result<()> {
    fs::set_permissions(new, Permissions::from_mode(0o755))?;
    File::open(new)?.sync_all()?;

    // With `replace_using_temp` the path would be empty for a moment.
    Move::from_source(new)
        .to_dest(installed)
        .map_err(io::Error::other)?;
    File::open(installed.parent().ok_or(io::ErrorKind::InvalidInput)?)?.sync_all()
}

/// Rewrites the manual page and the completions that the installation has. The program does not
/// depend on them.
fn refresh_generated_files(installed: &Path, new: &Path) {
    let [(_, bash), (_, zsh), (_, fish)] = SHELLS;
    let paths = match installed.to_str() {
        Some(program::PACKAGED) => PACKAGED_FILES.map(|(path, _)| path),
        Some(program::INSTALLED) => [MANUAL, bash, zsh, fish],
        Some(_) | None => return,
    };

    for (path, (_, arguments)) in paths.into_iter().zip(PACKAGED_FILES) {
        if Path::new(path).is_file()
            && let Err(error) =
                output_of(new, arguments).and_then(|text| write_generated(path, text))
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

    write(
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
