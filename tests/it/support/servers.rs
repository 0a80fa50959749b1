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

/// nginx with `proxy_pass` and its defaults.
pub struct Proxy {
    pub url: String,
    nginx: Child,
}

impl Proxy {
    pub async fn start(dir: &Path, to: &str) -> Self {
        let address = format!("127.0.0.1:{}", free_ports(1));
        let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|kind| format!("{kind}_temp_path {kind};"))
            .concat();
        let server = format!("server {{ listen {address}; location / {{ proxy_pass {to}; }} }}");
        let config = format!(
            "daemon off; master_process off; pid nginx.pid; events {{}} http {{ access_log off; {paths} {server} }}"
        );
        std::fs::write(dir.join("nginx.conf"), config).unwrap();
        let mut command = Command::new("/usr/sbin/nginx");
        command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(dir);
        let nginx = spawn_logged(command, &dir.join("nginx.log"));
        let proxy = Self { url: format!("http://{address}"), nginx };
        eventually("nginx", async || std::net::TcpStream::connect(&address).ok()).await;
        proxy
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        let _ended = self.nginx.kill().and_then(|()| self.nginx.wait());
    }
}
