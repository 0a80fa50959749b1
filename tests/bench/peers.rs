//! The servers that Ringfort is compared with. etcd and Redis confirm a write when two of three
//! disks have it.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use ringfort_bench::Channel;
use tokio::net::TcpStream;

use crate::clients::{Certificate, Redis, VALUE_BYTES};
use crate::process::{Processes, free_ports};

pub struct Peer {
    pub processes: Processes,
    pub ports: Vec<u16>,
}

pub async fn etcd() -> Peer {
    let mut processes = Processes::new();
    let mut ports = free_ports(6);
    let url = |at: usize| format!("http://127.0.0.1:{}", ports[at]);
    let all = [0, 1, 2]
        .map(|at| format!("e{at}={}", url(3 + at)))
        .join(",");
    for at in 0..3 {
        let client = url(at);
        let peer = url(3 + at);
        let line = format!(
            "--name e{at} --data-dir e{at} --initial-cluster {all} --listen-client-urls {client} --advertise-client-urls {client} \
             --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} --logger zap --log-level error --quota-backend-bytes 8000000000"
        );
        processes.spawn(processes.command("etcd", &line));
    }
    ports.truncate(3);
    for port in &ports {
        processes
            .until("etcd", async || {
                Channel::open(*port).await?.put("ready", b"").await
            })
            .await;
    }
    Peer { processes, ports }
}

/// Its one port is that of the primary.
pub async fn redis() -> Peer {
    let mut processes = Processes::new();
    let mut ports = free_ports(3);
    for port in &ports {
        let role = if *port == ports[0] {
            String::new()
        } else {
            format!("--replicaof 127.0.0.1 {}", ports[0])
        };
        fs::create_dir(processes.dir().join(port.to_string())).unwrap();
        let line = format!(
            "--bind 127.0.0.1 --port {port} --dir {port} --appendonly yes --appendfsync always --repl-diskless-sync-delay 0 {role}"
        );
        let mut command = processes.command("redis-server", &line);
        command.args(["--save", ""]);
        processes.spawn(command);
    }
    ports.truncate(1);
    processes
        .until("Redis", async || {
            Redis::open(ports[0]).await?.set("ready", b"", 2).await
        })
        .await;
    Peer { processes, ports }
}

/// Serves its directory, which has the file `value`, with a worker for each core.
pub async fn nginx(tls: Option<&Certificate>) -> Peer {
    nginx_with(tls, "location /image { sendfile on; }").await
}

/// Like [`nginx`], with these directives in its `server` block.
pub async fn nginx_with(tls: Option<&Certificate>, directives: &str) -> Peer {
    let mut processes = Processes::new();
    let ports = free_ports(1);
    let dir = processes.dir().to_owned();
    // Its workers are not root.
    fs::set_permissions(&dir, Permissions::from_mode(0o711)).unwrap();
    fs::write(dir.join("value"), [b'x'; VALUE_BYTES]).unwrap();
    let secure = tls
        .map(|tls| tls.write(&dir))
        .map_or_else(String::new, |(certificate, key)| {
            format!(
                "ssl; ssl_protocols TLSv1.3; ssl_certificate {}; ssl_certificate_key {}",
                certificate.display(),
                key.display()
            )
        });
    let port = ports[0];
    let dir = dir.display();
    let configuration = format!(
        "daemon off; worker_processes auto; error_log stderr; pid nginx.pid; events {{ worker_connections 19000; }}
         http {{ access_log off; keepalive_requests 1000000000; keepalive_timeout 600; open_file_cache max=16;
           client_body_temp_path b; proxy_temp_path p; fastcgi_temp_path f; uwsgi_temp_path u; scgi_temp_path s;
           server {{ listen 127.0.0.1:{port} {secure}; root {dir}; {directives} }} }}"
    );
    fs::write(processes.dir().join("nginx.conf"), configuration).unwrap();
    processes.spawn(processes.command("nginx", &format!("-p {dir} -c nginx.conf")));
    processes
        .until("nginx", async || {
            TcpStream::connect(("127.0.0.1", port)).await.ok()
        })
        .await;
    Peer { processes, ports }
}

/// Runs one ES module.
pub async fn workerd(code: &str) -> Peer {
    let mut processes = Processes::new();
    let ports = free_ports(1);
    let port = ports[0];
    let configuration = format!(
        r#"using Workerd = import "/workerd/workerd.capnp";
           const app :Workerd.Worker = (modules = [(name = "app.js", esModule = embed "app.js")], compatibilityDate = "2026-12-01");
           const config :Workerd.Config = (
             services = [(name = "app", worker = .app)],
             sockets = [(name = "http", address = "127.0.0.1:{port}", http = (), service = "app")]);"#
    );
    fs::write(processes.dir().join("app.js"), code).unwrap();
    fs::write(processes.dir().join("config.capnp"), configuration).unwrap();
    processes.spawn(processes.command("workerd", "serve config.capnp"));
    processes
        .until("workerd", async || {
            TcpStream::connect(("127.0.0.1", port)).await.ok()
        })
        .await;
    Peer { processes, ports }
}
