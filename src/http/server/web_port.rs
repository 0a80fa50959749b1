//! Keeps the listeners of the app's pages on the port in the setting `web_port`. A port that is
//! taken raises an alarm, and stops nothing else.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::{Server, inherit_or_bind};
use crate::conversation::stop_requested;
use crate::tls::Tls;
use ringfort_base::listen::Listen;
use ringfort_base::sort;
use ringfort_node::Node;
use ringfort_runtime::addresses::{WebListener, WebListeners};
use ringfort_runtime::worker;

const RETRY_INTERVAL: Duration = Duration::from_secs(2);

pub(super) type OpenSockets = Arc<Mutex<Vec<Arc<TcpListener>>>>;

/// The web port cannot be opened.
#[derive(Debug, thiserror::Error)]
#[error("it cannot listen on port {port}: {source}{}", advice(.source))]
struct WebPortError {
    port: u16,
    source: io::Error,
}

pub(super) struct WebPort {
    node: Node,
    server: Server,
    /// The addresses of the console's listeners. Each gets a listener for the pages on the same IP
    /// address.
    consoles: Vec<(SocketAddr, Option<Tls>)>,
    sockets: OpenSockets,
    accepting: Vec<JoinHandle<()>>,
    /// Ends the listeners of the current port, and their connections.
    stop: Option<watch::Sender<bool>>,
}

impl WebPort {
    /// Starts to listen on the web port, if one is set. Returns `None` for the rescue console.
    pub(super) fn open(
        server: &Server,
        listeners: &[(TcpListener, Option<Tls>)],
        sockets: OpenSockets,
        inherited: Vec<std::net::TcpListener>,
    ) -> Option<Self> {
        let node = server.node.clone()?;

        // Listeners that overlap cannot share a port, so prefer the wider one, and then HTTPS.
        let mut candidates = Vec::from_iter(
            listeners
                .iter()
                .filter_map(|(listener, tls)| Some((listener.local_addr().ok()?, tls.clone()))),
        );
        sort::by_key(&mut candidates, |(at, tls)| {
            (
                !at.ip().is_unspecified(),
                at.ip().is_loopback(),
                tls.is_none(),
                at.is_ipv4(),
            )
        });

        let mut consoles = Vec::<(SocketAddr, _)>::new();
        for (address, tls) in candidates {
            if !consoles
                .iter()
                .any(|(chosen, _)| covers(chosen.ip(), address.ip()))
            {
                consoles.push((address, tls));
            }
        }

        let server = Server {
            served: Arc::new(server.served.for_web_port()),
            ..server.clone()
        };
        let mut web_port = Self {
            node,
            server,
            consoles,
            sockets,
            accepting: Vec::new(),
            stop: None,
        };
        web_port.listen(inherited);
        Some(web_port)
    }

    pub(super) async fn run(mut self) {
        let mut settings = self.node.configuration.watch();
        settings.mark_changed();
        loop {
            let WebListeners { port, problem, .. } = self.node.addresses.web.borrow().clone();
            tokio::select! {
                () = stop_requested(&mut self.server.stop) => return self.close().await,
                Ok(()) = settings.changed() => {}
                () = tokio::time::sleep(RETRY_INTERVAL), if problem.is_some() => {}
            }

            if problem.is_some() || self.node.configuration.now().web.port != port {
                self.close().await;
                self.listen(Vec::new());
            }
        }
    }

    fn listen(&mut self, inherited: Vec<std::net::TcpListener>) {
        let port = self.node.configuration.now().web.port;
        let state = match port
            .map(|port| self.bind_and_accept(port, inherited))
            .transpose()
        {
            Ok(bound) => WebListeners {
                port,
                bound: bound.unwrap_or_default(),
                problem: None,
            },
            Err(error) => WebListeners {
                port,
                bound: Vec::new(),
                problem: Some(error.to_string()),
            },
        };
        self.node.addresses.web.send_replace(state);
    }

    /// Serves on all addresses, or on none.
    fn bind_and_accept(
        &mut self,
        port: u16,
        mut inherited: Vec<std::net::TcpListener>,
    ) -> Result<Vec<WebListener>, WebPortError> {
        let failed = |source| WebPortError { port, source };
        let mut bound = Vec::new();
        let mut sockets = Vec::new();
        for (console, tls) in &self.consoles {
            let mut address = *console;
            address.set_port(port);

            let socket = inherit_or_bind(address, &mut inherited).map_err(failed)?;
            let address = socket.local_addr().map_err(failed)?;
            bound.push(WebListener {
                listen: Listen {
                    address,
                    tls: tls.is_some(),
                },
                console_port: console.port(),
            });
            sockets.push(Arc::new(socket));
        }

        let stop = self.stop.insert(watch::Sender::new(false));
        for (socket, (_, tls)) in sockets.iter().cloned().zip(self.consoles.clone()) {
            let server = Server {
                stop: stop.subscribe(),
                ..self.server.clone()
            };
            let accept = move || server.clone().accept_tcp(Arc::clone(&socket), tls.clone());
            self.accepting.push(worker::keep("accept", accept));
        }

        tracing::info!(port, "serving the app's pages");
        *self.sockets.lock() = sockets;
        Ok(bound)
    }

    async fn close(&mut self) {
        if let Some(stop) = self.stop.take() {
            stop.send_replace(true);
        }
        self.sockets.lock().clear();
        for task in std::mem::take(&mut self.accepting) {
            let _ended = task.await;
        }
    }
}

/// Whether a listener on `wide` also gets the connections for `other`. A listener on all IPv6
/// addresses also gets those for IPv4.
fn covers(wide: IpAddr, other: IpAddr) -> bool {
    wide == other || (wide.is_unspecified() && (wide.is_ipv6() || other.is_ipv4()))
}

fn advice(error: &io::Error) -> &'static str {
    if error.kind() == io::ErrorKind::PermissionDenied {
        "; below 1024, the service needs CAP_NET_BIND_SERVICE"
    } else {
        ""
    }
}
