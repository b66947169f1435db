//! Decides which IP addresses the broker may push to. Nothing here opens a connection or resolves a name.
//!
//! An IPv6 address that carries an IPv4 address may be delivered to that address by a translator or a tunnel, so both
//! must pass.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::LazyLock;

use ipnet::IpNet;

/// The addresses that an origin may have.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
pub(super) enum Reach {
    /// The origin is listed, so any address is allowed unless it is link-local. Clouds serve credentials there.
    Listed,
    /// Only the wildcard allows the origin, so its address must be public.
    Public,
}

/// A kind of address that is not public.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
enum Range {
    Loopback,
    Private,
    Shared,
    LinkLocal,
    Multicast,
    Reserved,
}

/// The special-purpose networks. The first match decides, and `None` means public.
const NETWORKS: [(&str, Option<Range>); 29] = [
    ("0.0.0.0/8", Some(Range::Reserved)),
    ("10.0.0.0/8", Some(Range::Private)),
    ("100.64.0.0/10", Some(Range::Shared)),
    ("127.0.0.0/8", Some(Range::Loopback)),
    // Azure's address for the services of a machine's host.
    ("168.63.129.16/32", Some(Range::Reserved)),
    ("169.254.0.0/16", Some(Range::LinkLocal)),
    ("172.16.0.0/12", Some(Range::Private)),
    ("192.0.0.0/24", Some(Range::Reserved)),
    ("192.0.2.0/24", Some(Range::Reserved)),
    ("192.88.99.0/24", Some(Range::Reserved)),
    ("192.168.0.0/16", Some(Range::Private)),
    ("198.18.0.0/15", Some(Range::Reserved)),
    ("198.51.100.0/24", Some(Range::Reserved)),
    ("203.0.113.0/24", Some(Range::Reserved)),
    ("224.0.0.0/4", Some(Range::Multicast)),
    ("240.0.0.0/4", Some(Range::Reserved)),
    ("0.0.0.0/0", None),
    ("::1/128", Some(Range::Loopback)),
    // A mapped or NAT64 address is as public as the IPv4 address in it.
    ("::ffff:0:0/96", None),
    ("64:ff9b::/96", None),
    ("2001::/23", Some(Range::Reserved)),
    ("2001:db8::/32", Some(Range::Reserved)),
    ("3fff::/20", Some(Range::Reserved)),
    ("2000::/3", None),
    ("fc00::/7", Some(Range::Private)),
    ("fe80::/10", Some(Range::LinkLocal)),
    ("fec0::/10", Some(Range::Private)),
    ("ff00::/8", Some(Range::Multicast)),
    ("::/0", Some(Range::Reserved)),
];

static PARSED: LazyLock<[(IpNet, Option<Range>); NETWORKS.len()]> = LazyLock::new(|| {
    NETWORKS.map(|(text, range)| (text.parse().expect("the networks are constant"), range))
});

impl Reach {
    /// Checks one address. The error completes a sentence such as "the host has ...", and omits the address.
    pub fn check(self, address: IpAddr) -> Result<(), String> {
        let kind = match (range_of(address), self) {
            (Some(Range::LinkLocal), _) => {
                return Err("a link-local address, which `push.allow` can never allow".to_owned());
            }
            (None, _) | (_, Self::Listed) => return Ok(()),
            (Some(Range::Loopback), _) => "loopback",
            (Some(Range::Private), _) => "private",
            (Some(Range::Shared), _) => "shared",
            (Some(Range::Multicast), _) => "multicast",
            (Some(Range::Reserved), _) => "reserved",
        };
        Err(format!(
            "a {kind} address, but https://* allows only public ones; list the origin in the broker's `push.allow`"
        ))
    }
}

/// Returns the range of an address or of one that it carries, or `None` if all are public. Link-local comes first.
fn range_of(address: IpAddr) -> Option<Range> {
    let carried = match address {
        IpAddr::V4(_) => Vec::new(),
        IpAddr::V6(address) => carried_by(address),
    };
    let all = std::iter::once(address).chain(carried.into_iter().map(IpAddr::V4));
    let ranges = all.filter_map(|address| {
        let found = PARSED.iter().find(|(network, _)| network.contains(&address));
        found.and_then(|(_, range)| *range)
    });
    ranges.min_by_key(|range| *range != Range::LinkLocal)
}

/// Returns the IPv4 addresses that an IPv6 address may stand for.
fn carried_by(address: Ipv6Addr) -> Vec<Ipv4Addr> {
    let octets = address.octets();
    let at = |positions: [usize; 4]| Ipv4Addr::from(positions.map(|position| octets[position]));
    let last = at([12, 13, 14, 15]);
    let mut carried = match address.segments() {
        // Compatible, mapped, translated, and NAT64 with the well-known prefix.
        [0, 0, 0, 0, 0, 0 | 0xffff, ..]
        | [0, 0, 0, 0, 0xffff, 0, ..]
        | [0x64, 0xff9b, 0, 0, 0, 0, ..] => vec![last],
        // NAT64 with a local prefix of 48, 56, 64 or 96 bits. The address skips octet 8.
        [0x64, 0xff9b, 1, ..] => {
            let shorter = [[6, 7, 9, 10], [7, 9, 10, 11], [9, 10, 11, 12]];
            shorter.into_iter().map(at).chain([last]).collect()
        }
        // 6to4.
        [0x2002, ..] => vec![at([2, 3, 4, 5])],
        // Teredo has its server's address, and its client's with every bit inverted.
        [0x2001, 0, ..] => vec![at([4, 5, 6, 7]), !last],
        _ => Vec::new(),
    };
    // ISATAP works under any prefix.
    if let [.., 0 | 0x200, 0x5efe, _, _] = address.segments() {
        carried.push(last);
    }
    carried
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first and last address of each network, and under `None` their public neighbors.
    const EDGES: [(Option<Range>, &str); 7] = [
        (Some(Range::Loopback), "127.0.0.0 127.255.255.255 ::1"),
        (
            Some(Range::Private),
            "10.0.0.0 10.255.255.255 172.16.0.0 172.31.255.255 192.168.0.0 192.168.255.255 \
             fc00:: fdff:ffff::1 fec0:: feff::1",
        ),
        (Some(Range::Shared), "100.64.0.0 100.127.255.255"),
        (Some(Range::LinkLocal), "169.254.0.0 169.254.255.255 fe80:: febf:ffff::1"),
        (Some(Range::Multicast), "224.0.0.0 239.255.255.255 ff00:: ff02::1 ffff::1"),
        (
            Some(Range::Reserved),
            "0.0.0.0 0.255.255.255 168.63.129.16 192.0.0.0 192.0.0.255 192.0.2.0 192.0.2.255 192.88.99.0 \
             192.88.99.255 198.18.0.0 198.19.255.255 198.51.100.0 198.51.100.255 203.0.113.0 203.0.113.255 \
             240.0.0.0 255.255.255.255 :: 100::1 1fff:ffff::1 2001:2::1 2001:1ff:ffff::1 2001:db8:: \
             2001:db8:ffff::1 3fff:: 3fff:fff::1 4000:: 5f00::1 fbff::1 fe7f::1",
        ),
        (
            None,
            "1.0.0.0 9.255.255.255 11.0.0.0 100.63.255.255 100.128.0.0 126.255.255.255 128.0.0.0 \
             169.253.255.255 169.255.0.0 172.15.255.255 172.32.0.0 192.0.1.0 192.0.3.0 192.167.255.255 \
             192.169.0.0 198.17.255.255 198.20.0.0 203.0.114.0 223.255.255.255 2000:: 2001:200:: \
             2001:db9:: 2606:4700::a00:1 3fff:1000::",
        ),
    ];

    fn edges() -> impl Iterator<Item = (Option<Range>, IpAddr)> {
        EDGES.into_iter().flat_map(|(range, addresses)| {
            let addresses = addresses.split_whitespace();
            addresses.map(move |text| (range, text.parse().unwrap()))
        })
    }

    #[test]
    fn the_wildcard_allows_only_public_addresses_and_nothing_allows_link_local_ones() {
        for (range, address) in edges() {
            assert_eq!(range_of(address), range, "{address}");
            assert_eq!(Reach::Public.check(address).is_ok(), range.is_none());
            let is_link_local = range == Some(Range::LinkLocal);
            assert_eq!(Reach::Listed.check(address).is_err(), is_link_local);
        }
    }

    #[test]
    fn no_form_of_ipv6_hides_an_ipv4_address() {
        for (range, address) in edges() {
            let IpAddr::V4(v4) = address else { continue };
            let [a, b, c, d] = v4.octets().map(|octet| format!("{octet:02x}"));
            let transparent = [
                format!("::ffff:{v4}"),
                format!("64:ff9b::{v4}"),
                format!("2002:{a}{b}:{c}{d}::1"),
                format!("2606:4700::5efe:{v4}"),
                format!("2606:4700::200:5efe:{v4}"),
            ];
            for text in transparent {
                assert_eq!(range_of(text.parse().unwrap()), range, "{text}");
            }
            let never_public = [
                format!("::{v4}"),
                format!("::ffff:0:{v4}"),
                format!("64:ff9b:1::{v4}"),
                format!("64:ff9b:1:{a}{b}:{c}:{d}00::"),
                format!("64:ff9b:1:{a}:{b}:{c}{d}::"),
                format!("64:ff9b:1:0:{a}:{b}{c}:{d}00:0"),
                format!("2001:0:{a}{b}:{c}{d}::1"),
                format!("2001:0:101:101::{}", !v4),
            ];
            for text in never_public {
                let expected = range.filter(|range| *range == Range::LinkLocal);
                let expected = expected.or(Some(Range::Reserved));
                assert_eq!(range_of(text.parse().unwrap()), expected, "{text}");
            }
        }
    }
}
