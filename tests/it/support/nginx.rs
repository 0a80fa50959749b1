//! A real nginx on loopback that serves one directory. Below `/private/` it wants a token.

use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use crate::support::cluster::free_ports;
use crate::support::{eventually, spawn_logged};

pub const TOKEN: &str = "a-long-token-of-the-feed-0123";

pub struct Nginx {
    dir: tempfile::TempDir,
    port: u16,
    child: Child,
}

impl Nginx {
    pub async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let port = free_ports(1);
        let temp = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|kind| format!("{kind}_temp_path temp;"))
            .concat();
        let config = format!(
            r#"daemon off; master_process off; pid pid; error_log stderr; events {{}}
            http {{ {temp} access_log access.log; server {{ listen 127.0.0.1:{port}; root www;
                location /private/ {{ if ($http_authorization != "Bearer {TOKEN}") {{ return 401; }} }}
                location /moved {{ return 302 http://192.0.2.1/elsewhere; }}
                location /private/moved {{ return 302 ../private/s.csv; }}
                location /circle {{ return 307 /circle; }}
            }} }}"#
        );
        std::fs::create_dir_all(dir.path().join("www/private")).unwrap();
        std::fs::write(dir.path().join("nginx.conf"), config).unwrap();
        // Debian keeps it off the PATH of a user.
        let mut command = Command::new(if Path::new("/usr/sbin/nginx").exists() {
            "/usr/sbin/nginx"
        } else {
            "nginx"
        });
        command
            .args(["-e", "stderr", "-c", "nginx.conf", "-p"])
            .arg(dir.path());
        let nginx = Self {
            child: spawn_logged(command, &dir.path().join("log")),
            dir,
            port,
        };
        eventually("nginx", async || {
            tokio::net::TcpStream::connect(("127.0.0.1", port))
                .await
                .ok()
        })
        .await;
        nginx
    }

    pub fn root(&self) -> PathBuf {
        self.dir.path().join("www")
    }

    pub fn url(&self, name: &str) -> String {
        format!("http://127.0.0.1:{}/{name}", self.port)
    }

    pub fn serve(&self, name: &str, content: impl AsRef<[u8]>) {
        std::fs::write(self.dir.path().join("next"), content).unwrap();
        std::fs::rename(self.dir.path().join("next"), self.root().join(name)).unwrap();
    }

    pub fn requests(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("access.log")).unwrap()
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        let _gone = self.child.kill();
        let _reaped = self.child.wait();
    }
}
