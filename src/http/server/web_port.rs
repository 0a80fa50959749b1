//! Listens on the web port (the setting `web_port`), which serves the pages of the deployed app,
//! and rebinds when that setting changes. If the port is in use, an alarm is raised and the node
//! keeps running.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::{Server, inherit_or_bind};
use crate::conversation::wait_for_stop;
use crate::tls::Tls;
use ringfort_base::listen::Listen;
use ringfort_base::sort;
use ringfort_node::Node;
use ringfort_runtime::addresses::{WebListener, WebListeners};
use ringfort_runtime::worker;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The web port's current listeners. The list is shared with the code that hands sockets over to a
/// replacement process.
pub(super) type WebPortListeners = Arc<Mutex<Vec<Arc<TcpListener>>>>;

/// The web port cannot be opened.
#[derive(Debug, thiserror::Error)]
#[error("it cannot listen on port {port}: {source}{}", permission_hint(.source))]
struct WebPortError {
    port: u16,
    source: io::Error,
}

pub(super) struct WebPort {
    node: Node,
    server: Server,
    /// The addresses of the main listeners, which serve the console and the API. The web port is
    /// opened on the same IP addresses.
    main_addresses: Vec<(SocketAddr, Option<Tls>)>,
    sockets: WebPortListeners,
    accept_tasks: Vec<JoinHandle<()>>,
    /// Signals the listeners of the current port, and their connections, to stop.
    stop: Option<watch::Sender<bool>>,
}

impl WebPort {
    /// Starts to listen on the web port, if one is set. Returns `None` if the server has no running
    /// node, as in rescue mode.
    pub(super) fn open(
        server: &Server,
        listeners: &[(TcpListener, Option<Tls>)],
        sockets: WebPortListeners,
        inherited_listeners: Vec<std::net::TcpListener>,
    ) -> Option<Self> {
        let node = server.node.clone()?;

        // Overlapping addresses, such as `0.0.0.0` and `127.0.0.1`, cannot share a port. So sort
        // the addresses by preference, and then skip each one that an earlier one covers. Wildcard
        // addresses come first and loopback addresses last. Ties go to HTTPS, then to IPv6.
        let mut candidate_addresses = Vec::from_iter(
            listeners
                .iter()
                .filter_map(|(listener, tls)| Some((listener.local_addr().ok()?, tls.clone()))),
        );
        sort::by_key(&mut candidate_addresses, |(address, tls)| {
            (
                !address.ip().is_unspecified(),
                address.ip().is_loopback(),
                tls.is_none(),
                address.is_ipv4(),
            )
        });

        let mut main_addresses = Vec::<(SocketAddr, _)>::new();
        for (address, tls) in candidate_addresses {
            if !main_addresses
                .iter()
                .any(|(chosen_address, _)| listener_covers(chosen_address.ip(), address.ip()))
            {
                main_addresses.push((address, tls));
            }
        }

        let server = Server {
            routes: Arc::new(server.routes.for_web_port()),
            ..server.clone()
        };
        let mut web_port = Self {
            node,
            server,
            main_addresses,
            sockets,
            accept_tasks: Vec::new(),
            stop: None,
        };
        web_port.listen(inherited_listeners);
        Some(web_port)
    }

    pub(super) async fn run(mut self) {
        let mut settings_changes = self.node.configuration.watch();
        settings_changes.mark_changed();
        loop {
            let WebListeners {
                port, bind_error, ..
            } = self.node.addresses.web_listeners.borrow().clone();
            tokio::select! {
                () = wait_for_stop(&mut self.server.stop) => return self.close().await,
                Ok(()) = settings_changes.changed() => {}
                () = tokio::time::sleep(RETRY_INTERVAL), if bind_error.is_some() => {}
            }

            if bind_error.is_some() || self.node.configuration.current().web.port != port {
                self.close().await;
                self.listen(Vec::new());
            }
        }
    }

    fn listen(&mut self, inherited_listeners: Vec<std::net::TcpListener>) {
        let port = self.node.configuration.current().web.port;
        let web_listeners = match port
            .map(|port| self.bind_and_accept(port, inherited_listeners))
            .transpose()
        {
            Ok(bound) => WebListeners {
                port,
                bound_listeners: bound.unwrap_or_default(),
                bind_error: None,
            },
            Err(error) => WebListeners {
                port,
                bound_listeners: Vec::new(),
                bind_error: Some(error.to_string()),
            },
        };
        self.node
            .addresses
            .web_listeners
            .send_replace(web_listeners);
    }

    /// Binds `port` on every address, and starts to accept connections. If any bind fails, no
    /// address is served.
    fn bind_and_accept(
        &mut self,
        port: u16,
        mut inherited_listeners: Vec<std::net::TcpListener>,
    ) -> Result<Vec<WebListener>, WebPortError> {
        let to_port_error = |source| WebPortError { port, source };
        let mut bound_listeners = Vec::new();
        let mut sockets = Vec::new();
        for (main_address, tls) in &self.main_addresses {
            let mut address = *main_address;
            address.set_port(port);

            let socket =
                inherit_or_bind(address, &mut inherited_listeners).map_err(to_port_error)?;
            let address = socket.local_addr().map_err(to_port_error)?;
            bound_listeners.push(WebListener {
                listen: Listen {
                    address,
                    tls: tls.is_some(),
                },
                console_port: main_address.port(),
            });
            sockets.push(Arc::new(socket));
        }

        let stop = self.stop.insert(watch::Sender::new(false));
        for (socket, (_, tls)) in sockets.iter().cloned().zip(self.main_addresses.clone()) {
            let server = Server {
                stop: stop.subscribe(),
                ..self.server.clone()
            };
            let accept = move || server.clone().accept_tcp(Arc::clone(&socket), tls.clone());
            self.accept_tasks
                .push(worker::spawn_supervised("accept", accept));
        }

        tracing::info!(port, "serving the app's pages");
        *self.sockets.lock() = sockets;
        Ok(bound_listeners)
    }

    async fn close(&mut self) {
        if let Some(stop) = self.stop.take() {
            stop.send_replace(true);
        }
        self.sockets.lock().clear();
        for task in std::mem::take(&mut self.accept_tasks) {
            let _ended = task.await;
        }
    }
}

/// Whether a listener on `listener_ip` receives the connections to `target_ip`. The IPv6 wildcard
/// address covers IPv4 too.
fn listener_covers(listener_ip: IpAddr, target_ip: IpAddr) -> bool {
    listener_ip == target_ip
        || (listener_ip.is_unspecified() && (listener_ip.is_ipv6() || target_ip.is_ipv4()))
}

fn permission_hint(error: &io::Error) -> &'static str {
    if error.kind() == io::ErrorKind::PermissionDenied {
        "; below 1024, the service needs CAP_NET_BIND_SERVICE"
    } else {
        ""
    }
}
