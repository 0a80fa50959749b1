//! Third-party servers that run beside a node.

use std::path::Path;
use std::process::{Child, Command};

use crate::support::cluster::free_ports;
use crate::support::{eventually, spawn_logged};

/// A server of the site. Killed when dropped.
pub struct Daemon(pub Child);

impl Drop for Daemon {
    fn drop(&mut self) {
        let _gone = self.0.kill();
        let _reaped = self.0.wait();
    }
}

/// nginx as a reverse proxy.
pub struct Proxy {
    pub url: String,
    _nginx: Daemon,
}

impl Proxy {
    /// With `proxy_pass` and its defaults.
    pub async fn start(dir: &Path, to: &str) -> Self {
        let port = free_ports(1);
        let server =
            format!("server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass {to}; }} }}");
        Self::start_with(dir, &format!("http://127.0.0.1:{port}"), &server).await
    }

    /// With these directives in its `http` block. They must listen on loopback at the port of
    /// `url`.
    pub async fn start_with(dir: &Path, url: &str, directives: &str) -> Self {
        let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|kind| format!("{kind}_temp_path {kind};"))
            .concat();
        let config = format!(
            "daemon off; master_process off; pid nginx.pid; events {{}} http {{ access_log off; {paths} {directives} }}"
        );
        std::fs::write(dir.join("nginx.conf"), config).unwrap();

        let mut command = Command::new("/usr/sbin/nginx");
        command
            .args(["-e", "stderr", "-c", "nginx.conf", "-p"])
            .arg(dir);
        let log = dir.join("nginx.log");
        let mut nginx = Daemon(spawn_logged(command, &log));

        let port: u16 = url.rsplit(':').next().unwrap().parse().unwrap();
        eventually("nginx", async || {
            assert!(
                nginx.0.try_wait().unwrap().is_none(),
                "{}",
                std::fs::read_to_string(&log).unwrap()
            );
            std::net::TcpStream::connect(("127.0.0.1", port)).ok()
        })
        .await;
        Self {
            url: url.to_owned(),
            _nginx: nginx,
        }
    }
}
