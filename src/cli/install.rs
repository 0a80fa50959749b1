//! `ringfort install` makes this program a service of systemd, `ringfort uninstall` takes it away
//! again. Whatever was made is listed in `LIST`, so that nothing of somebody else's is removed.
//! With the Debian package, see `package`.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{fs, io};

use clap::Args;
use serde_json::Value;

use crate::client::Client;
use crate::output::{Done, Failure};
use crate::place::RunArguments;
use crate::settings;
use crate::{Arguments, Global, connect, output};
use ringfort_api::admin::ClaimCodeResponse;
use ringfort_api::config::Configuration;
use ringfort_base::exit::Exit;
use ringfort_base::listen::EVERYWHERE;
use ringfort_base::program::{self, INSTALLED_LIST as LIST};
use ringfort_config as config;
use ringfort_config::Config;
use ringfort_diagnostics::status::Status;

mod data;
mod package;
pub mod replace;
mod uninstall;

pub use uninstall::{UninstallArguments, uninstall};

const UNIT: &str = "/etc/systemd/system/ringfort.service";
/// The units through which root updates the program.
const UPDATE_UNITS: [(&str, &str); 2] = [
    (
        "/etc/systemd/system/ringfort-update.path",
        include_str!("../../installer/ringfort-update.path"),
    ),
    (
        "/etc/systemd/system/ringfort-update.service",
        include_str!("../../installer/ringfort-update.service"),
    ),
];
/// Whose the service and its data are.
const USER: &str = "ringfort";
const SHELLS: [(clap_complete::Shell, &str); 3] = [
    (
        clap_complete::Shell::Bash,
        "/usr/local/share/bash-completion/completions/ringfort",
    ),
    (
        clap_complete::Shell::Zsh,
        "/usr/local/share/zsh/site-functions/_ringfort",
    ),
    (
        clap_complete::Shell::Fish,
        "/usr/local/share/fish/vendor_completions.d/ringfort.fish",
    ),
];
const MANUAL: &str = "/usr/local/share/man/man1/ringfort.1";

/// Options of `ringfort install`.
#[derive(Args, Debug, Default)]
pub struct InstallArguments {
    /// Address for devices and programs; may be repeated [default: https://0.0.0.0:7480]
    #[arg(long, value_name = "URL")]
    listen: Vec<String>,
    /// Join a cluster with the token that `ringfort invite` printed there, or with @FILE that
    /// contains it
    #[arg(long, value_name = "TOKEN")]
    join: Option<String>,
    /// The machine's name for people [default: the host's name]
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// What fails together with this machine, such as a rack
    #[arg(long, value_name = "ZONE")]
    zone: Option<String>,
    /// Add a server to the cluster's `may_call`, which only a machine's owner can do; may be
    /// repeated
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = settings::parse_server)]
    may_call: Vec<String>,
    /// List what would be written and run, and change nothing
    #[arg(long)]
    dry_run: bool,
}

/// A file to be there.
struct Piece {
    path: &'static str,
    mode: u32,
    bytes: Vec<u8>,
}

pub async fn install(options: &InstallArguments, global: &Global) -> Done {
    let place = RunArguments {
        join: options.join.clone(),
        ..RunArguments::default()
    };
    let join = place.join_token()?;
    let is_packaged = program::is_packaged();
    if is_packaged {
        package::announce();
    }
    let pieces = if is_packaged {
        package::pieces(options)
    } else {
        pieces(options)
    }?;
    if options.dry_run {
        let own: &[&str] = if is_packaged {
            &[]
        } else {
            &[LIST, "useradd --system ringfort"]
        };
        let steps = [
            config::INSTALLED_DATA,
            "systemctl enable ringfort",
            "systemctl restart ringfort",
        ];
        pieces
            .iter()
            .map(|piece| piece.path)
            .chain(own.iter().copied())
            .chain(steps)
            .for_each(output::line);
        options
            .may_call
            .iter()
            .for_each(|server| output::line(format_args!("add {server} to may_call")));
        return Ok(());
    }
    check_machine()?;
    add_user()?;
    let configured = fs::read(config::DEFAULT_FILE).ok();
    let has_changed = if is_packaged {
        write_each(&pieces, &mut Vec::new())
    } else {
        write_all(&pieces)
    }?;
    let data = Path::new(config::INSTALLED_DATA);
    let since = data::in_cluster_since(data);
    data::prepare(data, join.map(|token| token.reveal()).as_deref(), owner())
        .map_err(|error| Failure::io(data.display(), &error))?;
    systemctl(&["daemon-reload"])?;
    systemctl(&["enable", "--quiet", "ringfort"])?;
    let is_active = systemctl(&["is-active", "--quiet", "ringfort"]).is_ok();
    if has_changed || !is_active || options.join.is_some() {
        output::note("starting Ringfort ...");
        if let Err(failure) = systemctl(&["restart", "ringfort"]) {
            let said = last_lines();
            // A node with a cluster of its own removes a token that did not let it in.
            let is_dropped = options.join.is_some() && !data.join(config::JOIN_FILE).exists();
            if is_dropped && data::in_cluster_since(data) == since {
                return Err(go_on_as_before(configured, &said));
            }
            return Err(Failure::new(
                failure.exit,
                format!("Ringfort is installed, and does not start:\n{said}"),
            ));
        }
    }
    if options.join.is_some() {
        output::line("This machine joined the cluster that invited it.");
    }
    let client = connect::connect(global, &RunArguments::default().load()?)?;
    settings::allow_calls(&client, &options.may_call)
        .await
        .map_err(|failure| {
            let advice = "run `sudo ringfort install --may-call …` again";
            Failure::new(
                failure.exit,
                format!(
                    "Ringfort runs, but `may_call` is not set: {}; {advice}",
                    failure.message
                ),
            )
        })?;
    welcome(&client).await
}

/// The files, apart from a configuration that is there already.
fn pieces(options: &InstallArguments) -> Result<Vec<Piece>, Failure> {
    let own = program::own()
        .and_then(fs::read)
        .map_err(|error| Failure::io("this program's file", &error))?;
    let file = Path::new(config::DEFAULT_FILE);
    let is_configured = file.exists()
        || Path::new(config::INSTALLED_DATA)
            .join(config::FILE)
            .exists();
    // A later installation, without options, must not take the right to a low port away.
    let listen = if is_configured {
        RunArguments::default()
            .load()?
            .listen()
            .iter()
            .map(ToString::to_string)
            .collect()
    } else {
        options.listen.clone()
    };
    let mut pieces = vec![
        Piece {
            path: program::INSTALLED,
            mode: 0o755,
            bytes: own,
        },
        Piece {
            path: UNIT,
            mode: 0o644,
            bytes: unit(&listen).into_bytes(),
        },
        Piece {
            path: MANUAL,
            mode: 0o644,
            bytes: manual()?,
        },
    ];
    for (path, unit) in UPDATE_UNITS {
        pieces.push(Piece {
            path,
            mode: 0o644,
            bytes: unit.into(),
        });
    }
    for (shell, path) in SHELLS {
        pieces.push(Piece {
            path,
            mode: 0o644,
            bytes: completions(shell),
        });
    }
    if !is_configured {
        pieces.push(Piece {
            path: config::DEFAULT_FILE,
            mode: 0o644,
            bytes: configuration(options)?.into_bytes(),
        });
    } else if !options.listen.is_empty() || options.name.is_some() || options.zone.is_some() {
        output::note(format_args!(
            "{} exists and stays as it is; write --listen, --name and --zone there",
            file.display()
        ));
    }
    Ok(pieces)
}

/// Ports below 1024 need a right that the service has otherwise not.
fn unit(listen: &[String]) -> String {
    let unit = include_str!("../../installer/ringfort.service");
    if listen.iter().any(|url| is_low(url)) {
        let bounds = "CapabilityBoundingSet=CAP_NET_BIND_SERVICE\nAmbientCapabilities=CAP_NET_BIND_SERVICE\n";
        return unit
            .replace("CapabilityBoundingSet=\n", bounds)
            .replace("PrivateUsers=yes\n", "");
    }
    unit.to_owned()
}

fn is_low(url: &str) -> bool {
    let port = url
        .rsplit(':')
        .next()
        .and_then(|port| port.trim_end_matches('/').parse::<u16>().ok());
    port.is_none_or(|port| port < 1024)
}

/// As text for the file, checked as it will be read.
fn configuration(options: &InstallArguments) -> Result<String, Failure> {
    let listen = if options.listen.is_empty() {
        EVERYWHERE.to_owned()
    } else {
        options.listen.join(",")
    };
    let given = [
        ("listen", Some(&listen)),
        ("name", options.name.as_ref()),
        ("zone", options.zone.as_ref()),
    ];
    let given: Vec<(&'static str, String)> = given
        .into_iter()
        .filter_map(|(key, value)| Some((key, value?.clone())))
        .collect();
    Config::load(None, std::iter::empty(), &given)
        .map_err(|error| Failure::new(Exit::Config, format!("{error}; nothing was installed")))?;
    let lines = given
        .iter()
        .map(|(key, value)| format!("{key} = {}\n", Value::from(value.as_str())));
    Ok(include_str!("../../installer/ringfort.toml").to_owned() + &lines.collect::<String>())
}

fn completions(shell: clap_complete::Shell) -> Vec<u8> {
    let mut script = Vec::new();
    clap_complete::generate(
        shell,
        &mut Arguments::without_help(),
        "ringfort",
        &mut script,
    );
    script
}

/// One page with all commands.
pub(crate) fn manual() -> Result<Vec<u8>, Failure> {
    let mut page = Vec::new();
    let more = "Each machine serves the whole manual at /manual/. `ringfort COMMAND --help` describes a command.";
    let rendered =
        clap_mangen::Man::new(Arguments::without_help().after_help(more)).render(&mut page);
    rendered.map_err(|error| Failure::io("the manual page", &error))?;
    Ok(page)
}

fn check_machine() -> Result<(), Failure> {
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::new(
            Exit::Denied,
            "run this as root, with sudo; nothing was changed",
        ));
    }
    if !Path::new("/run/systemd/system").exists() {
        let instead = "`ringfort run --data DIR --listen URL` runs it without";
        return Err(Failure::new(
            Exit::Unavailable,
            format!("systemd does not run here; {instead}; nothing was changed"),
        ));
    }
    Ok(())
}

fn add_user() -> Result<(), Failure> {
    if owner().is_some() {
        return Ok(());
    }
    let home = [
        "--home-dir",
        config::INSTALLED_DATA,
        "--no-create-home",
        "--shell",
        "/usr/sbin/nologin",
    ];
    call(
        "useradd",
        &[&["--system", "--user-group"], &home[..], &[USER]].concat(),
    )
}

/// User and group of the service.
fn owner() -> Option<(u32, u32)> {
    let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
    let mut fields = users
        .lines()
        .find(|line| line.starts_with("ringfort:"))?
        .split(':')
        .skip(2);
    Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}

/// Writes what differs, and notes what was not there.
fn write_all(pieces: &[Piece]) -> Result<bool, Failure> {
    let listed = fs::read_to_string(LIST).unwrap_or_default();
    let mut made: Vec<PathBuf> = listed.lines().map(PathBuf::from).collect();
    let has_changed = write_each(pieces, &mut made)?;
    let list = Piece {
        path: LIST,
        mode: 0o644,
        bytes: Vec::new(),
    };
    note(Path::new(LIST), &mut made);
    let lines: String = made
        .iter()
        .map(|path| format!("{}\n", path.display()))
        .collect();
    write(
        Path::new(LIST),
        &Piece {
            bytes: lines.into_bytes(),
            ..list
        },
        &mut made,
    )
    .map_err(|error| Failure::io(LIST, &error))?;
    Ok(has_changed)
}

fn write_each(pieces: &[Piece], made: &mut Vec<PathBuf>) -> Result<bool, Failure> {
    let mut has_changed = false;
    for piece in pieces {
        has_changed |= write(Path::new(piece.path), piece, made)
            .map_err(|error| Failure::io(piece.path, &error))?;
    }
    Ok(has_changed)
}

fn write(path: &Path, piece: &Piece, made: &mut Vec<PathBuf>) -> io::Result<bool> {
    if fs::read(path).is_ok_and(|there| there == piece.bytes) {
        return Ok(false);
    }
    let mut missing: Vec<&Path> = path
        .ancestors()
        .skip(1)
        .take_while(|directory| !directory.exists())
        .collect();
    while let Some(directory) = missing.pop() {
        fs::create_dir(directory)?;
        note(directory, made);
    }
    // A removed package leaves a link to /dev/null in the place of the unit.
    if !path.is_file() {
        note(path, made);
    }
    // A program that runs cannot be written over, but replaced.
    let new = path.with_extension("new");
    fs::write(&new, &piece.bytes)?;
    fs::set_permissions(&new, fs::Permissions::from_mode(piece.mode))?;
    fs::File::open(&new)?.sync_all()?;
    fs::rename(&new, path)?;
    Ok(true)
}

fn note(path: &Path, made: &mut Vec<PathBuf>) {
    if !made.iter().any(|known| known == path) {
        made.push(path.to_owned());
    }
}

fn systemctl(words: &[&str]) -> Result<(), Failure> {
    call("systemctl", words)
}

fn call(program: &str, words: &[&str]) -> Result<(), Failure> {
    let ended = Command::new(program)
        .args(words)
        .stdin(Stdio::null())
        .output();
    let ended = ended.map_err(|error| Failure::io(program, &error))?;
    if ended.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&ended.stderr);
    Err(Failure::new(
        Exit::Io,
        format!("`{program} {}` failed: {}", words.join(" "), said.trim()),
    ))
}

/// The last lines of the service, which say why it ended. Those of the unit would be systemd's own.
fn last_lines() -> String {
    let words = [
        "--identifier",
        "ringfort",
        "--lines",
        "5",
        "--output",
        "cat",
        "--quiet",
    ];
    let lines = Command::new("journalctl")
        .args(words)
        .output()
        .map(|output| output.stdout)
        .unwrap_or_default();
    let said = String::from_utf8_lossy(&lines);
    // A start that is refused says why in one sentence. The lines around it are about its crash
    // report.
    let sentence = said
        .lines()
        .rev()
        .find_map(|line| line.strip_prefix("ringfort: "));
    sentence.unwrap_or(said.trim()).to_owned()
}

/// A machine that served before a join failed must serve after it, with the configuration that it
/// had.
fn go_on_as_before(configured: Option<Vec<u8>>, said: &str) -> Failure {
    let before = configured.map(|bytes| Piece {
        path: config::DEFAULT_FILE,
        mode: 0o644,
        bytes,
    });
    let started = write_each(before.as_slice(), &mut Vec::new())
        .and_then(|_| systemctl(&["restart", "ringfort"]));
    let now = started.map_or_else(
        |failure| failure.message,
        |()| "Ringfort runs as it did before.".to_owned(),
    );
    Failure::new(
        Exit::Unavailable,
        format!("this machine did not join:\n{said}\n{now}"),
    )
}

/// Where to go on: in a browser.
async fn welcome(client: &Client) -> Done {
    let status: Status = client.get("/v1/status").await?;
    output::line("Ringfort runs on this machine, and starts with it.");
    if let Ok(ClaimCodeResponse {
        code: Some(code),
        url,
    }) = client.get("/v1/claim-code").await
    {
        let config: Configuration = client.get("/v1/config").await?;
        output::line(format_args!("\n1. Open {url} in a browser."));
        output::line(
            "   It warns once, as the certificate comes from this cluster itself. Its authority has the fingerprint",
        );
        output::line(format_args!("   {}", config.authority.fingerprint));
        output::line(format_args!(
            "2. Type this claim code there, and make the first user: {code}"
        ));
        output::line("3. The page shows how to add machines, or run `ringfort invite` here.");
    } else {
        output::line(format_args!(
            "Devices and browsers connect to {}",
            status.addresses.join(", ")
        ));
        output::line("`ringfort status` shows the cluster.");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{InstallArguments, Piece, configuration, unit, write};

    fn options(listen: &[&str], name: Option<&str>) -> InstallArguments {
        let listen = listen.iter().map(|url| (*url).to_owned()).collect();
        InstallArguments {
            may_call: Vec::new(),
            listen,
            join: None,
            name: name.map(ToOwned::to_owned),
            zone: None,
            dry_run: false,
        }
    }

    #[test]
    fn the_configuration_has_what_was_given_and_is_refused_as_a_file_would_be() {
        let written = configuration(&options(&[], Some("store-1"))).unwrap();
        assert!(
            written.ends_with("listen = \"https://0.0.0.0:7480\"\nname = \"store-1\"\n"),
            "{written}"
        );
        let refused = configuration(&options(&["http://0.0.0.0:80"], None)).unwrap_err();
        assert!(
            refused.message.ends_with("nothing was installed"),
            "{refused:?}"
        );
    }

    #[test]
    fn only_a_low_port_needs_a_right() {
        let of = |url: &str| unit(&[url.to_owned()]);
        assert!(!of("https://0.0.0.0:7480").contains("CAP_NET") && !unit(&[]).contains("CAP_NET"));
        assert!(of("https://0.0.0.0:443").contains("AmbientCapabilities=CAP_NET_BIND_SERVICE"));
        assert!(
            !of("https://0.0.0.0").contains("PrivateUsers"),
            "a right in a namespace opens no port"
        );
    }

    #[test]
    fn what_was_there_is_not_noted_as_made() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("share/man/ringfort.1");
        fs::create_dir(dir.path().join("share")).unwrap();
        let piece = Piece {
            path: "",
            mode: 0o644,
            bytes: b"1".to_vec(),
        };
        let mut made = Vec::new();
        assert!(write(&path, &piece, &mut made).unwrap());
        assert_eq!(made, [dir.path().join("share/man"), path.clone()]);
        assert!(!write(&path, &piece, &mut made).unwrap(), "it is the same");
        assert!(
            write(
                &path,
                &Piece {
                    bytes: b"2".to_vec(),
                    ..piece
                },
                &mut made
            )
            .unwrap()
        );
        assert_eq!((made.len(), fs::read(&path).unwrap()), (2, b"2".to_vec()));
        assert_eq!(fs::read_dir(path.parent().unwrap()).unwrap().count(), 1);
    }
}
