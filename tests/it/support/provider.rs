//! An OpenID provider: `oidc-provider` from npm. `browser/provider/provider.js` describes the plans
//! that it takes.

use std::io::{BufRead, BufReader, Lines, Write};
use std::process::{ChildStdout, Command, Stdio};

use serde_json::Value;

use crate::support::servers::Daemon;

/// Its end must be escaped on the way to the provider (RFC 6749, 2.3.1).
pub const SECRET: &str = "s3cret-of-the-client+/:%~";

pub struct Provider {
    process: Daemon,
    output: Lines<BufReader<ChildStdout>>,
    pub issuer: String,
}

impl Provider {
    /// It sends browsers back only to the consoles at these URLs.
    pub fn spawn(consoles: &[String]) -> Self {
        let dir = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/browser/provider");
        let install = [
            "package.json",
            "-c",
            "[ -d node_modules ] || npm ci --silent",
        ];
        assert!(
            Command::new("flock")
                .args(install)
                .current_dir(dir)
                .status()
                .unwrap()
                .success()
        );

        let mut command = Command::new("node");
        command.args(["provider.js", SECRET]).args(
            consoles
                .iter()
                .map(|url| format!("{url}/sign-in/oidc/callback")),
        );
        command
            .current_dir(dir)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut process = Daemon(command.spawn().unwrap());

        let mut output = BufReader::new(process.0.stdout.take().unwrap()).lines();
        let issuer = output.next().unwrap().unwrap();
        Self {
            process,
            output,
            issuer,
        }
    }

    /// Sets the plan for the next sign-ins.
    pub fn prepare(&mut self, plan: &Value) {
        writeln!(self.process.0.stdin.as_ref().unwrap(), "{plan}").unwrap();
        assert_eq!(self.output.next().unwrap().unwrap(), "ready");
    }
}
