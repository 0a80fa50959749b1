//! Reads this machine's addresses from `/proc/net`, because libc's `getifaddrs` would need
//! `unsafe`. If a file is missing, as in gVisor or a chroot without `/proc`, the source address of
//! the default route is used instead.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

/// The IPv6 address flags "temporary", "deprecated" and "tentative" (`linux/if_addr.h`). Peers
/// should not use an address that has one of them.
const UNSTABLE_FLAGS: u32 = 0x01 | 0x20 | 0x40;

/// The name prefixes of container bridges. A bridge's address should not be announced to peers,
/// because many machines have the same address. The default route alone cannot identify the right
/// address, because not every machine has such a route.
const CONTAINER_BRIDGE_PREFIXES: [&str; 7] = [
    "cni", "docker", "incusbr", "lxcbr", "lxdbr", "podman", "virbr",
];

/// Arbitrary remote addresses, used to ask the kernel for the source address of the default route.
/// They are reserved for documentation (RFC 5737, RFC 3849), and no packet is sent to them.
const PROBE_IPV4: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
const PROBE_IPV6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1));

/// The addresses at which other machines may reach this one, sorted. Loopback, link-local and
/// temporary addresses are omitted.
pub fn addresses() -> Vec<IpAddr> {
    let read_text = |path: &str| std::fs::read_to_string(path).ok();
    let ipv4_addresses = read_text("/proc/net/fib_trie")
        .map(|text| parse_ipv4(&text).map(IpAddr::from).collect::<Vec<_>>());
    let ipv6_addresses = read_text("/proc/net/if_inet6")
        .map(|text| parse_ipv6(&text).map(IpAddr::from).collect::<Vec<_>>());

    let mut all_ips =
        ipv4_addresses.unwrap_or_else(|| source_address(PROBE_IPV4).into_iter().collect());
    all_ips
        .extend(ipv6_addresses.unwrap_or_else(|| source_address(PROBE_IPV6).into_iter().collect()));
    all_ips.sort_unstable();
    all_ips.dedup();
    all_ips
}

/// The addresses that this machine announces to its peers. If the source address of the default
/// route is among them, it comes first. `floating_ips` lists the addresses that can move between
/// the nodes of the cluster.
pub fn addresses_to_announce(floating_ips: &[IpAddr]) -> Vec<IpAddr> {
    let default_route_ips = Vec::from_iter(
        [PROBE_IPV4, PROBE_IPV6]
            .into_iter()
            .filter_map(source_address),
    );
    let all_ips = addresses();
    let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
    select_announced(all_ips, &default_route_ips, floating_ips, &routes)
}

/// Selects the addresses to announce. Addresses in `floating_ips` are used only if there is no
/// ordinary address, and container bridge addresses only as a last resort. `routes` is the text of
/// `/proc/net/route`.
fn select_announced(
    mut all_ips: Vec<IpAddr>,
    default_route_ips: &[IpAddr],
    floating_ips: &[IpAddr],
    routes: &str,
) -> Vec<IpAddr> {
    let penalty = |ip: &IpAddr| {
        (
            !default_route_ips.contains(ip) && is_on_container_bridge(*ip, routes),
            floating_ips.contains(ip),
        )
    };
    let penalty_min = all_ips.iter().map(penalty).min();

    all_ips.retain(|ip| Some(penalty(ip)) == penalty_min);
    all_ips.sort_by_key(|ip| !default_route_ips.contains(ip));
    all_ips
}

/// Whether `ip` is in a network that is routed to a container bridge. Each line of `routes` has the
/// columns device, destination, five others, and mask. The addresses are hexadecimal, in the
/// machine's byte order.
fn is_on_container_bridge(ip: IpAddr, routes: &str) -> bool {
    let IpAddr::V4(ip) = ip else { return false };
    let is_bridge = |device: &str| {
        let is_docker_network = device
            .strip_prefix("br-")
            .is_some_and(|id| id.len() == 12 && u64::from_str_radix(id, 16).is_ok());
        is_docker_network
            || CONTAINER_BRIDGE_PREFIXES
                .iter()
                .any(|prefix| device.starts_with(prefix))
    };

    let is_bridge_route_to_ip = |route: &str| {
        let mut columns = route.split_whitespace();
        if !is_bridge(columns.next()?) {
            return None;
        }
        let [network, mask] =
            [columns.next()?, columns.nth(5)?].map(|hex| u32::from_str_radix(hex, 16).ok());
        Some(u32::from_ne_bytes(ip.octets()) & mask? == network?)
    };
    routes
        .lines()
        .any(|route| is_bridge_route_to_ip(route) == Some(true))
}

/// The source address for packets to `destination`. Connecting a UDP socket makes the kernel select
/// the source address, without sending a packet (see `man 7 udp`).
fn source_address(destination: IpAddr) -> Option<IpAddr> {
    let unspecified_ip = if destination.is_ipv4() {
        IpAddr::from(Ipv4Addr::UNSPECIFIED)
    } else {
        IpAddr::from(Ipv6Addr::UNSPECIFIED)
    };
    let socket = UdpSocket::bind(SocketAddr::new(unspecified_ip, 0)).ok()?;
    // The port does not matter.
    socket.connect(SocketAddr::new(destination, 9)).ok()?;

    let source = socket.local_addr().ok()?.ip();
    let is_link_local = match source {
        IpAddr::V4(source) => source.is_link_local(),
        IpAddr::V6(source) => source.is_unicast_link_local(),
    };
    (!is_link_local && !source.is_unspecified()).then_some(source)
}

/// Parses `/proc/net/fib_trie`, where a local address is a line such as `|-- 10.0.0.5` followed by
/// `/32 host LOCAL`.
fn parse_ipv4(fib_trie: &str) -> impl Iterator<Item = Ipv4Addr> {
    let lines = fib_trie.lines().map(str::trim_start);
    let local_line_pairs = lines
        .clone()
        .zip(lines.skip(1))
        .filter(|(_, next_line)| next_line.starts_with("/32 host LOCAL"));
    let local_addresses = local_line_pairs
        .filter_map(|(line, _)| line.strip_prefix("|-- ")?.parse::<Ipv4Addr>().ok());
    local_addresses.filter(|address| !address.is_loopback() && !address.is_link_local())
}

/// Parses `/proc/net/if_inet6`. The columns are address (32 hex digits), device number, prefix
/// length, scope, flags and device.
fn parse_ipv6(if_inet6: &str) -> impl Iterator<Item = Ipv6Addr> {
    if_inet6.lines().filter_map(|line| {
        let mut columns = line.split_whitespace();
        let address = Ipv6Addr::from(u128::from_str_radix(columns.next()?, 16).ok()?);
        let flags = u32::from_str_radix(columns.nth(3)?, 16).ok()?;
        let is_reachable = !address.is_loopback()
            && !address.is_unicast_link_local()
            && flags & UNSTABLE_FLAGS == 0;
        is_reachable.then_some(address)
    })
}

#[cfg(test)]
mod tests {
    use super::{parse_ipv4, parse_ipv6, select_announced, source_address};

    #[test]
    fn default_route_address_comes_first_and_bridge_and_floating_addresses_are_omitted() {
        let all_ips = ["10.0.0.5", "172.17.0.1", "192.168.7.10", "192.168.7.11"]
            .map(|ip| ip.parse().unwrap());
        let [secondary, docker, floating, primary] = all_ips;
        let routes = "Iface Destination\ndocker0 000011AC 00000000 0001 0 0 0 0000FFFF 0 0 0\n";

        assert_eq!(
            select_announced(all_ips.to_vec(), &[primary], &[floating], routes),
            [primary, secondary]
        );
        assert_eq!(
            select_announced(vec![docker, floating, primary], &[], &[floating], routes),
            [primary]
        );
        assert_eq!(
            select_announced(vec![floating, primary], &[floating], &[floating], routes),
            [primary]
        );
        assert_eq!(
            select_announced(vec![docker, primary], &[], &[primary], routes),
            [primary]
        );
    }

    #[test]
    fn source_address_is_found_without_proc_files() {
        assert_eq!(
            source_address([127, 0, 0, 9].into()),
            Some([127, 0, 0, 1].into())
        );
        // A machine may have no IPv6 at all.
        let ipv6_source = source_address(std::net::Ipv6Addr::LOCALHOST.into());
        assert!(
            ipv6_source.is_none_or(|source| source.is_loopback()),
            "{ipv6_source:?}"
        );
    }

    #[test]
    fn parsing_proc_files_yields_only_addresses_that_peers_can_use() {
        let fib_trie = "Main:\n  +-- 0.0.0.0/0 3 0 5\n     |-- 0.0.0.0\n        /0 universe UNICAST\n     +-- 10.0.0.0/24 2 0 2\n        |-- 10.0.0.0\n           /24 link UNICAST\n        |-- 10.0.0.5\n           /32 host LOCAL\n        |-- 10.0.0.255\n           /32 link BROADCAST\n        |-- 127.0.0.1\n           /32 host LOCAL\n        |-- 169.254.1.1\n           /32 host LOCAL\n";
        assert_eq!(
            parse_ipv4(fib_trie)
                .map(|address| address.to_string())
                .collect::<Vec<_>>(),
            ["10.0.0.5"]
        );
        let if_inet6 = "00000000000000000000000000000001 01 80 10 80       lo\nfe80000000000000021122fffe334455 02 40 20 80     eth0\n\
            fd000000000000000000000000000005 02 40 00 80     eth0\nfd000000000000001111222233334444 02 40 00 01     eth0\nshort\n";
        assert_eq!(
            parse_ipv6(if_inet6)
                .map(|address| address.to_string())
                .collect::<Vec<_>>(),
            ["fd00::5"]
        );
        assert_eq!(
            (parse_ipv4("").count(), parse_ipv6("zz 1 2 3 4").count()),
            (0, 0)
        );
    }
}
