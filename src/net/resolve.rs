//! Resolves host names. libc's resolver is avoided, because it loads the host's name service (NSS)
//! modules even in a static binary. IP addresses, `localhost` and names in `/etc/hosts` are
//! resolved without DNS, because the DNS server may be down or not configured.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use hickory_resolver::proto::op::Query;
use hickory_resolver::proto::rr::{Name, RecordType};
use hickory_resolver::{Hosts, TokioResolver};

#[derive(Debug, thiserror::Error)]
#[error("the name {name} cannot be resolved: {reason}")]
pub struct ResolveError {
    pub name: String,
    pub reason: String,
}

/// Splits `host:port`. An IPv6 address keeps its brackets, which [`resolve`] accepts.
pub(crate) fn split_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host, port.parse().ok()?))
}

/// Resolves `host`. Returns at least one address, in order of preference.
pub async fn resolve(host: &str, port: u16) -> Result<Vec<SocketAddr>, ResolveError> {
    let unbracketed_host = host.trim_start_matches('[').trim_end_matches(']');
    if let Ok(address) = unbracketed_host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    if unbracketed_host.eq_ignore_ascii_case("localhost") {
        return Ok(vec![SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port)]);
    }

    let hosts_file_addresses = match Hosts::from_system() {
        Ok(hosts) => lookup_in_hosts(&hosts, unbracketed_host),
        Err(_unreadable) => Vec::new(),
    };
    if !hosts_file_addresses.is_empty() {
        return Ok(hosts_file_addresses
            .into_iter()
            .map(|address| SocketAddr::new(address, port))
            .collect());
    }

    let resolve_error = |reason: String| ResolveError {
        name: host.to_owned(),
        reason,
    };
    let builder =
        TokioResolver::builder_tokio().map_err(|error| resolve_error(error.to_string()))?;
    let resolver = builder
        .build()
        .map_err(|error| resolve_error(error.to_string()))?;
    let dns_addresses = resolver
        .lookup_ip(unbracketed_host)
        .await
        .map_err(|error| resolve_error(error.to_string()))?;

    let addresses: Vec<_> = dns_addresses
        .iter()
        .map(|address| SocketAddr::new(address, port))
        .collect();
    if addresses.is_empty() {
        Err(resolve_error("it has no address".to_owned()))
    } else {
        Ok(addresses)
    }
}

/// The DNS servers that [`resolve`] queries. The list is empty if the system's resolver
/// configuration cannot be read. This function blocks.
pub fn dns_servers() -> Vec<SocketAddr> {
    let Ok((config, _)) = hickory_resolver::system_conf::read_system_conf() else {
        return Vec::new();
    };
    config
        .name_servers()
        .iter()
        .map(|server| SocketAddr::new(server.ip, 53))
        .collect()
}

/// Looks up a name in the hosts file. `TokioResolver` is not used for this, because it cannot be
/// created without a configured DNS server. It would also query DNS for a name that the file lists
/// for only one of IPv4 and IPv6.
fn lookup_in_hosts(hosts: &Hosts, name: &str) -> Vec<IpAddr> {
    let Ok(name) = Name::from_utf8(name) else {
        return Vec::new();
    };

    let lookups = [RecordType::A, RecordType::AAAA]
        .map(|record_type| hosts.lookup_static_host(&Query::query(name.clone(), record_type)));
    lookups
        .iter()
        .flatten()
        .flat_map(|lookup| lookup.answers())
        .filter_map(|record| record.data.ip_addr())
        .collect()
}

#[cfg(test)]
mod tests {
    use hickory_resolver::Hosts;

    use super::lookup_in_hosts;

    #[test]
    fn names_and_aliases_are_resolved_from_the_hosts_file() {
        let mut hosts = Hosts::default();
        let hosts_text = "192.0.2.2 box2.example box2 # the second\n2001:db8::3 Box3\n192.0.2.4 box4\n2001:db8::4 box4\n";
        hosts.read_hosts_conf(hosts_text.as_bytes()).unwrap();
        let addresses_of = |name: &str| {
            lookup_in_hosts(&hosts, name)
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>()
        };
        assert_eq!(addresses_of("box2"), ["192.0.2.2"]);
        assert_eq!(addresses_of("BOX2.example."), ["192.0.2.2"]);
        assert_eq!(addresses_of("box3"), ["2001:db8::3"]);
        assert_eq!(addresses_of("box4"), ["192.0.2.4", "2001:db8::4"]);
        assert_eq!(
            (
                addresses_of("box5").len(),
                addresses_of("").len(),
                addresses_of("a..b").len()
            ),
            (0, 0, 0)
        );
    }
}
