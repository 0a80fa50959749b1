//! An update reaches the launcher, the commands and the installed program.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::Command;

use zipsign_api::SigningKey;
use zipsign_api::keys::encode_verifying_key;

use crate::support::cli::{Ended, run};
use crate::support::timing::until;
use crate::support::update::{ends, release, trusted};
use crate::support::{self, BINARY, Node, call, damage};

const OWN: &str = env!("CARGO_PKG_VERSION");
/// Gives a release a command that this build lacks.
const NEW_COMMAND: &str = r#"[ "$1" != brand-new ] || { echo "of $RINGFORT_TEST_RELEASE"; exit; }"#;

async fn machine(dir: &Path) -> Node {
    let keys = trusted(dir);
    let environment = [
        ("RINGFORT_UPDATE_KEYS", keys.to_str().unwrap()),
        ("RINGFORT_TEST_PROBATION", "1"),
    ];
    Node::start_with(&dir.join("data"), &[], &environment).await
}

async fn update(node: &Node, name: &str) {
    let file = release(node.data.parent().unwrap(), name, NEW_COMMAND);
    assert_eq!(
        call(&node.owner(), "POST", "/v1/update", &[], file)
            .await
            .status,
        202
    );
    assert_eq!(
        ends(node, &["complete", "stopped"]).await["release"],
        name,
        "{}",
        node.log()
    );
}

/// The release that the process of `ringfort run` passes for.
fn launcher(node: &Node) -> String {
    let environment = fs::read_to_string(format!("/proc/{}/environ", node.pid())).unwrap();
    environment
        .split('\0')
        .find_map(|it| it.strip_prefix("RINGFORT_TEST_RELEASE="))
        .unwrap_or(OWN)
        .to_owned()
}

#[tokio::test]
async fn the_launcher_and_the_commands_follow_when_the_way_back_closes() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = machine(dir.path()).await;
    update(&node, "9.0.0").await;
    assert_eq!(
        (launcher(&node).as_str(), run(&node, &["brand-new"]).code),
        (OWN, 64)
    );

    let worker = node.status().await["worker_pid"].clone();
    call(&node.owner(), "POST", "/v1/update/finish", &[], "").await;
    until("the new launcher", async || {
        node.log().contains("has taken over")
    })
    .await;
    assert_eq!(
        (
            launcher(&node).as_str(),
            run(&node, &["brand-new"]).out.trim()
        ),
        ("9.0.0", "of 9.0.0")
    );
    assert_eq!(
        run(&node, &["version", "--json"]).json()["release"],
        "9.0.0"
    );
    assert_eq!(
        node.status().await["worker_pid"],
        worker,
        "nothing has restarted"
    );

    // The new launcher tests the next release, whose successor closes the way back without an
    // order.
    update(&node, "9.1.0").await;
    update(&node, "9.2.0").await;
    assert_eq!(launcher(&node), "9.1.0");
    call(&node.owner(), "POST", "/v1/update/rollback", &[], "").await;
    assert_eq!(ends(&node, &["finished"]).await["release"], "9.1.0");

    node.kill();
    let mut node = machine(dir.path()).await;
    assert_eq!(
        (
            launcher(&node).as_str(),
            run(&node, &["brand-new"]).out.trim()
        ),
        ("9.1.0", "of 9.1.0")
    );
    assert!(
        !node.status().await["alarms"]
            .to_string()
            .contains("program_outdated")
    );
    assert!(node.stop().success());

    // Somebody else's directory brings no commands.
    damage::copy(&node.data, &dir.path().join("copy"));
    assert_eq!(
        support::ringfort_in(dir.path(), &["brand-new", "--data", "copy"]).code,
        64
    );
    assert_eq!(
        support::ringfort_in(dir.path(), &["brand-new", "--data=data"]).code,
        0
    );
}

async fn update_and_finish(node: &Node, name: &str) {
    update(node, name).await;
    call(&node.owner(), "POST", "/v1/update/finish", &[], "").await;
    until("the new command", async || {
        run(node, &["brand-new"]).out.contains(name)
    })
    .await;
}

#[tokio::test]
async fn a_damaged_slot_is_named_and_takes_no_command_with_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = machine(dir.path()).await;
    update_and_finish(&node, "9.0.0").await;
    node.stop();

    fs::write(
        node.data.join("slots/9.0.0/ringfort"),
        "#!/bin/sh\nkill -SEGV $$\n",
    )
    .unwrap();
    let mut damaged = Node::spawn_saying(&node.data, &[], &[], &["--listen", "http://127.0.0.1:0"]);
    until("the cause", async || {
        damaged.log().contains("install release 9.0.0 by hand")
    })
    .await;
    damaged.kill();
    assert_eq!(run(&node, &["version", "--json"]).json()["release"], OWN);
}

#[tokio::test]
async fn a_launcher_that_cannot_be_replaced_is_named_and_keeps_running() {
    let dir = tempfile::tempdir().unwrap();
    let node = machine(dir.path()).await;
    update(&node, "9.0.0").await;

    fs::set_permissions(
        node.data.join("slots/9.0.0/ringfort"),
        Permissions::from_mode(0o600),
    )
    .unwrap();
    call(&node.owner(), "POST", "/v1/update/finish", &[], "").await;
    let names_the_step = async || {
        call(&node.owner(), "GET", "/settings/updates", &[], "")
            .await
            .text()
            .contains("program file")
    };
    until("the alarm", names_the_step).await;
    assert_eq!(
        (launcher(&node).as_str(), run(&node, &["brand-new"]).code),
        (OWN, 64)
    );
}

/// A copy of this build in `bin`, and a directory `keys` with the vendor's key.
struct Installation(tempfile::TempDir);

impl Installation {
    fn new() -> Self {
        let installation = Self(tempfile::tempdir().unwrap());
        for name in ["bin", "keys"] {
            fs::create_dir(installation.path(name)).unwrap();
        }
        // By another process, because a child of this one could inherit the open file, and keep it
        // from being executed.
        assert!(
            Command::new("cp")
                .arg(BINARY)
                .arg(installation.path("bin"))
                .status()
                .unwrap()
                .success()
        );

        trusted(&installation.path("keys"));
        installation.set_mode("keys", 0o755);
        installation.set_mode("keys/vendor.pub", 0o644);
        installation
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn set_mode(&self, name: &str, mode: u32) {
        fs::set_permissions(self.path(name), Permissions::from_mode(mode)).unwrap();
    }

    /// Writes `signed.tar.gz` and the unsigned `packed.tar.gz`. Their program leaves the file
    /// `ran`.
    fn sign(&self, name: &str) {
        release(
            self.0.path(),
            name,
            &format!("touch {}", self.path("ran").display()),
        );
    }

    fn replace_by(&self, archive: &str) -> Ended {
        let mut command = Command::new(self.path("bin/ringfort"));
        command
            .arg("replace-program")
            .args([archive, "keys"].map(|name| self.path(name)));
        command.env("RUNTIME_DIRECTORY", self.0.path());
        support::ended(command)
    }

    #[track_caller]
    fn assert_refuses(&self, archive: &str, cause: &str) {
        let ended = self.replace_by(archive);
        assert!(ended.code != 0, "{ended:?}");
        assert!(
            fs::read_to_string(self.path("failure"))
                .unwrap()
                .contains(cause),
            "{ended:?}"
        );

        let size = |path: &Path| path.metadata().unwrap().len();
        assert_eq!(size(&self.path("bin/ringfort")), size(Path::new(BINARY)));
        assert!(!self.path("ran").exists());
    }
}

/// A launcher's own file is gone when it hands over, if that was the slot of the release before.
#[tokio::test]
async fn the_commands_follow_although_the_file_of_the_launcher_is_gone() {
    let installation = Installation::new();
    let [program, moved, keys] =
        ["bin/ringfort", "bin/moved", "keys/vendor.pub"].map(|name| installation.path(name));
    let in_front = [
        "sh",
        "-c",
        r#"shift; exec "$0" "$@""#,
        program.to_str().unwrap(),
    ];
    let environment = [
        ("RINGFORT_UPDATE_KEYS", keys.to_str().unwrap()),
        ("RINGFORT_TEST_PROBATION", "1"),
    ];
    let node = Node::start_with(&installation.path("data"), &in_front, &environment).await;
    update(&node, "9.0.0").await;

    fs::hard_link(&program, &moved).unwrap();
    fs::remove_file(&program).unwrap();
    fs::hard_link(&moved, &program).unwrap();
    call(&node.owner(), "POST", "/v1/update/finish", &[], "").await;
    until("the new launcher", async || {
        node.log().contains("has taken over")
    })
    .await;

    let ended = Command::new(program)
        .args(["brand-new", "--data"])
        .arg(&node.data)
        .output()
        .unwrap();
    assert_eq!(ended.stdout, b"of 9.0.0\n", "{ended:?}");
}

#[test]
fn only_a_newer_release_with_a_protected_key_replaces_the_installed_program() {
    let installation = Installation::new();
    installation.sign(OWN);
    installation.assert_refuses("signed.tar.gz", "is not newer");

    installation.sign("9.0.0");
    installation.assert_refuses("packed.tar.gz", "it is not signed");
    assert!(
        Command::new("mkfifo")
            .arg(installation.path("pipe"))
            .status()
            .unwrap()
            .success()
    );
    installation.assert_refuses("pipe", "no regular file");

    for (name, open, closed) in [("keys", 0o777, 0o755), ("keys/vendor.pub", 0o664, 0o644)] {
        installation.set_mode(name, open);
        installation.assert_refuses("signed.tar.gz", "another user than root can change");
        installation.set_mode(name, closed);
    }

    let other = encode_verifying_key(&SigningKey::from_bytes(&[8; 32]).verifying_key());
    fs::write(installation.path("keys/vendor.pub"), other).unwrap();
    installation.assert_refuses("signed.tar.gz", "no key that this machine trusts");

    trusted(&installation.path("keys"));
    // As a power cut leaves it.
    fs::create_dir_all(installation.path("bin/.ringfort-update/upload")).unwrap();
    let ended = installation.replace_by("signed.tar.gz");
    assert_eq!(ended.code, 0, "{ended:?}");

    let version = Command::new(installation.path("bin/ringfort"))
        .arg("version")
        .output()
        .unwrap();
    assert!(version.stdout.starts_with(b"ringfort 9.0.0"), "{version:?}");
    assert_eq!(fs::read_dir(installation.path("bin")).unwrap().count(), 1);
    assert!(!installation.path("failure").exists());
}

mod root {
    use super::{Installation, call, chown, machine, run, until, update};

    #[tokio::test]
    async fn root_runs_no_slot_of_another_user() {
        let dir = tempfile::tempdir().unwrap();
        let mut node = machine(dir.path()).await;
        update(&node, "9.0.0").await;
        call(&node.owner(), "POST", "/v1/update/finish", &[], "").await;
        until("the new command", async || {
            run(&node, &["brand-new"]).code == 0
        })
        .await;
        node.stop();

        for name in ["", "slots", "slots/9.0.0"] {
            chown(node.data.join(name), Some(12345), None).unwrap();
            assert_eq!(
                [run(&node, &["brand-new"]).code, run(&node, &["run"]).code],
                [64, 77],
                "{name}"
            );
            chown(node.data.join(name), Some(0), None).unwrap();
        }
    }

    #[test]
    fn root_trusts_no_key_of_another_user() {
        let installation = Installation::new();
        installation.sign("9.0.0");

        chown(installation.path("keys/vendor.pub"), Some(12345), None).unwrap();
        installation.assert_refuses("signed.tar.gz", "another user than root can change");
    }
}
