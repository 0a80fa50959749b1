//! The client libraries of `clients/`: their own tests, and their packages with the examples of
//! their READMEs.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::support::cluster::{Cluster, free_ports};
use crate::support::manual::code_blocks;
use crate::support::{BINARY, ended, python};

const CLIENTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/clients");

/// Runs a script with `$PYTHON`, `$CLIENTS` and the binary, and returns what it printed.
fn shell(dir: &Path, script: &str, cluster: Option<&Cluster>) -> String {
    let mut shell = Command::new("bash");
    shell
        .args(["-euc", script])
        .current_dir(dir)
        .env("PYTHON", python().get_program())
        .env("CLIENTS", CLIENTS);
    shell
        .env("RINGFORT_BINARY", BINARY)
        .env("PORT", free_ports(18).to_string())
        .env("PYTHONDONTWRITEBYTECODE", "1");
    if let Some(cluster) = cluster {
        shell
            .env("RINGFORT_URL", &cluster.urls()[0])
            .env("RINGFORT_TOKEN", cluster.token());
    }
    let ran = ended(shell);
    assert_eq!(ran.code, 0, "{}\n{}", ran.out, ran.err);
    ran.out
}

fn examples(readme: &str, language: &str) -> Vec<String> {
    let readme = fs::read_to_string(Path::new(CLIENTS).join(readme)).unwrap();
    code_blocks(&readme, language)
        .into_iter()
        .map(str::to_owned)
        .collect()
}

#[test]
fn the_python_client_passes_its_tests() {
    shell(
        &Path::new(CLIENTS).join("python"),
        "PYTHONPATH=src $PYTHON -m unittest discover -v tests",
        None,
    );
}

#[tokio::test]
async fn the_python_client_installs_as_a_wheel_and_from_git_and_its_readme_runs() {
    let dir = tempfile::tempdir().unwrap();
    let examples = examples("python/README.md", "python");
    fs::write(dir.path().join("first.py"), &examples[0]).unwrap();
    fs::write(dir.path().join("all.py"), examples.concat()).unwrap();
    let install = r#"
        mkdir -p repository/clients && cp -r "$CLIENTS/python" repository/clients
        (cd repository && git init -q && git add . && git -c user.name=test -c user.email=test@example.org commit -qm Add)
        $PYTHON -m pip wheel -q --no-deps ./repository/clients/python
        $PYTHON -m pip install -q --target wheel ringfort-*.whl
        $PYTHON -m pip install -q --target git "git+file://$PWD/repository#subdirectory=clients/python"
        test -e wheel/ringfort/py.typed"#;
    shell(dir.path(), install, None);
    let cluster = Cluster::start(3).await;
    // Without the interpreter's own packages, so that a dependency that is not declared is missed.
    let out = shell(
        dir.path(),
        "PYTHONPATH=git $PYTHON -S first.py; PYTHONPATH=wheel $PYTHON -S all.py",
        Some(&cluster),
    );
    let room = "{'celsius': 21.5}";
    let printed = format!(
        "{room}\n{room}\nroom-7 {room}\n['room-7']\n{{'tags': ['vip'], 'visits': 1}}\n100\nhall-1 {{'celsius': 19}}\nhello\n\
         [('room-7/panel-1', {{'firmware': '2.1'}})]\n{room}\n70.7\n{{'cents': 31}} {{'cents': 34}}\n"
    );
    assert!(out.starts_with(&printed), "{out}");
}

/// One test, because packing builds the files anew that the others load.
#[tokio::test]
async fn the_javascript_client_passes_its_tests_in_node_and_chromium_and_its_readme_runs_from_the_tarball()
 {
    let dir = tempfile::tempdir().unwrap();
    let out = shell(
        dir.path(),
        r#"cd "$CLIENTS/js" && { [ -d node_modules ] || npm ci --silent; } && npm test"#,
        None,
    );
    assert_eq!(
        out.matches("ok: a watch, a topic and a presence outlive their node")
            .count(),
        2,
        "{out}"
    );

    fs::write(
        dir.path().join("all.mjs"),
        examples("js/README.md", "js").concat(),
    )
    .unwrap();
    let script = r#"
        here=$PWD && (cd "$CLIENTS/js" && npm pack --silent --pack-destination "$here" >/dev/null)
        echo '{}' >package.json && npm install --silent --offline ./ringfort-*.tgz
        test "$(ls node_modules)" = ringfort -a -e node_modules/ringfort/dist/index.d.ts
        NO_COLOR=1 node all.mjs"#;
    let printed = "{ celsius: 21.5 }\nroom-7 { celsius: 21.5 }\nroom-8 { celsius: 19 }\nroom-7\n\
                   { tags: [ 'vip' ], visits: 1 }\n{ cents: 31 } { cents: 34 }\nhello\nroom-7/panel-1 { firmware: '2.1' }\n";
    assert_eq!(
        shell(dir.path(), script, Some(&Cluster::start(3).await)),
        printed
    );
}
