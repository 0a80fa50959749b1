//! Three etcd members with their default settings.

use std::process::{Child, Command};

use ringfort_bench::{Channel, number_at};

use crate::support::cluster::free_ports;
use crate::support::{eventually, spawn_logged};

pub struct Etcd {
    members: Vec<Child>,
    pub ports: [u16; 3],
    _dir: tempfile::TempDir,
}

impl Etcd {
    pub async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let first = free_ports(6);
        let url = |offset: u16| format!("http://127.0.0.1:{}", first + offset);
        let all = [0, 1, 2]
            .map(|at| format!("e{at}={}", url(3 + at)))
            .join(",");
        let members = [0, 1, 2].map(|at| {
            let mut command = Command::new("etcd");
            let name = format!("e{at}");
            command
                .args([
                    "--name",
                    &name,
                    "--data-dir",
                    &name,
                    "--initial-cluster",
                    &all,
                ])
                .current_dir(dir.path());
            command.args([
                "--listen-client-urls",
                &url(at),
                "--advertise-client-urls",
                &url(at),
            ]);
            command.args([
                "--listen-peer-urls",
                &url(3 + at),
                "--initial-advertise-peer-urls",
                &url(3 + at),
            ]);
            command.args(["--logger", "zap", "--log-level", "error"]);
            spawn_logged(command, &dir.path().join("log"))
        });
        let etcd = Self {
            members: members.into(),
            ports: [first, first + 1, first + 2],
            _dir: dir,
        };
        for port in etcd.ports {
            eventually("a write to etcd", async || {
                Channel::open(port).await?.put("ready", b"").await
            })
            .await;
        }
        etcd
    }

    pub async fn leader(&self) -> usize {
        eventually("etcd's leader", async || {
            for (at, port) in self.ports.into_iter().enumerate() {
                let status = Channel::open(port)
                    .await?
                    .call("Maintenance/Status", &[])
                    .await?;
                if number_at(&status, &[1, 2]) == number_at(&status, &[4]) {
                    return Some(at);
                }
            }
            None
        })
        .await
    }

    pub fn kill(&mut self, member: usize) {
        drop((self.members[member].kill(), self.members[member].wait()));
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        (0..3).for_each(|member| self.kill(member));
    }
}
