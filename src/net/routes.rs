//! Finds the network interface through which the kernel routes packets to an address. Error
//! messages name the interface, so that an operator can notice when a VPN or a wrong route diverts
//! the traffic.

use std::fs::File;
use std::io::Read as _;
use std::net::{IpAddr, Ipv4Addr};

/// The read limit for the routing table: a thousand lines of 128 bytes.
const ROUTES_BYTES_MAX: u64 = 128 * 1024;

/// The kernel's main table of IPv4 routes.
const ROUTE_TABLE_PATH: &str = "/proc/net/route";
/// `RTF_UP` in `linux/route.h`.
const ROUTE_UP_FLAG: u32 = 1;

/// The network interface through which an IPv4 address is routed. Only the main routing table is
/// consulted, so policy rules for particular sources or users are ignored.
pub fn interface_to(address: IpAddr) -> Option<String> {
    let IpAddr::V4(address) = address.to_canonical() else {
        return None;
    };

    let mut table = String::new();
    File::open(ROUTE_TABLE_PATH)
        .ok()?
        .take(ROUTES_BYTES_MAX)
        .read_to_string(&mut table)
        .ok()?;
    select_interface(&table, address).map(ToOwned::to_owned)
}

/// Selects the interface for `address` from the text of the routing table. The table has a header
/// line, and its columns are interface, destination, gateway, flags, reference count, use count,
/// metric, mask and more. Addresses are in native byte order. The longest prefix wins, then the
/// lowest metric.
fn select_interface(table: &str, address: Ipv4Addr) -> Option<&str> {
    let address = u32::from_ne_bytes(address.octets());
    let matching_routes = table.lines().skip(1).filter_map(|line| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let hex_column = |index: usize| u32::from_str_radix(columns.get(index)?, 16).ok();
        let destination = hex_column(1)?;
        let flags = hex_column(3)?;
        let mask = hex_column(7)?;
        let metric: u32 = columns.get(6)?.parse().ok()?;

        if flags & ROUTE_UP_FLAG == 0 || address & mask != destination {
            return None;
        }
        Some((*columns.first()?, mask.count_ones(), metric))
    });

    matching_routes
        .max_by_key(|(_, prefix_len, metric)| (*prefix_len, std::cmp::Reverse(*metric)))
        .map(|(interface, ..)| interface)
}

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::select_interface;

    #[test]
    fn the_active_route_with_the_longest_prefix_and_then_lowest_metric_wins() {
        let table = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
                     eth0\t00000000\t0100000A\t0003\t0\t0\t100\t00000000\t0\t0\t0\n\
                     eth1\t00000000\t0100000A\t0003\t0\t0\t50\t00000000\t0\t0\t0\n\
                     eth0\t0000000A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n\
                     vpn0\t0300000A\t00000000\t0005\t0\t0\t0\tFFFFFFFF\t0\t0\t0\n\
                     old0\t0400000A\t00000000\t0000\t0\t0\t0\tFFFFFFFF\t0\t0\t0\n";
        let interface_for_host =
            |last_octet: u8| select_interface(table, [10, 0, 0, last_octet].into());
        assert_eq!(
            (
                interface_for_host(2),
                interface_for_host(3),
                interface_for_host(4)
            ),
            (Some("eth0"), Some("vpn0"), Some("eth0"))
        );
        assert_eq!(select_interface(table, [192, 0, 2, 1].into()), Some("eth1"));
        assert_eq!(
            (
                select_interface("", [10, 0, 0, 2].into()),
                select_interface("a b\nc", [10, 0, 0, 2].into())
            ),
            (None, None)
        );
    }
}
