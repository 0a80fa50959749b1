//! Root never runs, and never writes through, what the service's user can change.

use std::fs;
use std::os::unix::fs::{PermissionsExt, lchown, symlink};
use std::path::Path;
use std::time::Instant;

use crate::support::{Node, TIMEOUT, ringfort_in};

fn give_to_service(path: &Path) {
    lchown(path, Some(12_345), Some(12_345)).unwrap();
}

/// Needs root: it gives files to another user.
#[test]
fn root_starts_no_release_that_another_user_can_change() {
    for foreign in [
        "",
        "slots",
        "slots/99.0.0",
        "slots/99.0.0/ringfort",
        "journal",
        "ringfort.toml",
        "../link",
    ] {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let link = dir.path().join("link");
        let ran = dir.path().join("ran");
        let program = data.join("slots/99.0.0/ringfort");
        fs::create_dir_all(data.join("slots/99.0.0")).unwrap();
        fs::create_dir(data.join("journal")).unwrap();
        fs::write(data.join("ringfort.toml"), "log = 'info'").unwrap();
        fs::write(data.join("slots/state.json"), r#"{"current": "99.0.0"}"#).unwrap();
        fs::write(&program, format!("#!/bin/sh\ntouch {}\n", ran.display())).unwrap();
        fs::set_permissions(&program, fs::Permissions::from_mode(0o700)).unwrap();
        symlink(&data, &link).unwrap();
        give_to_service(&data.join(foreign));
        let mut node = Node::spawn(&link, &[], &[]);
        let code = node
            .wait_until(Instant::now() + TIMEOUT)
            .and_then(|status| status.code());
        assert_eq!(
            (ran.exists(), code),
            (false, Some(77)),
            "{foreign}: {}",
            node.log()
        );
        assert!(node.log().contains("user 12345"), "{}", node.log());
    }
}

/// Needs root: it gives files to another user.
#[test]
fn no_command_of_root_writes_in_a_directory_of_the_service() {
    let commands: [&[&str]; 5] = [
        &["dev", "--import", "b=missing.csv:id"],
        &["doctor"],
        &["recover", "control"],
        &["run", "--listen", "http://127.0.0.1:0"],
        &["rescue"],
    ];
    // The second is a volume of root's in which the service made its directories.
    for foreign in ["", "identity"] {
        for words in commands {
            let dir = tempfile::tempdir().unwrap();
            let data = dir.path().join("data");
            let outside = dir.path().join("outside");
            fs::create_dir_all(data.join("identity")).unwrap();
            symlink(&outside, data.join("LOCK")).unwrap();
            give_to_service(&data.join(foreign));
            let ended = ringfort_in(dir.path(), &[words, &["--data", "data"]].concat());
            assert_eq!(
                (outside.exists(), fs::read_dir(&data).unwrap().count()),
                (false, 2),
                "{words:?}: {ended:?}"
            );
            // `rescue` only reads.
            assert_eq!(
                ended.err.contains("belongs to user 12345"),
                words != ["rescue"],
                "{words:?}: {ended:?}"
            );
        }
    }
}
