//! Chooses the address that this node advertises.
//!
//! Unless the configuration fixes it, the node starts with a guess, and replaces it with the address that a member
//! observes and can dial back.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use nydus_registry::http::Reach;

/// Addresses reserved for documentation (RFC 5737, RFC 3849), which only a default route covers.
const DEFAULT_ROUTE_PROBES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
];

/// The configuration's constraint on the advertised address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Addressing {
    /// `swarm.advertise`, or a specific address in `swarm.listen`.
    Fixed,
    /// Any IPv4 address of this node.
    Ipv4,
    /// Any address of this node.
    DualStack,
}

impl Addressing {
    pub(crate) fn of(listen: SocketAddr, advertise: Option<SocketAddr>) -> Self {
        match listen.ip() {
            ip if advertise.is_some() || !ip.is_unspecified() => Self::Fixed,
            IpAddr::V4(_) => Self::Ipv4,
            IpAddr::V6(_) => Self::DualStack,
        }
    }

    /// Whether a member of this address family can reach this node.
    pub(crate) fn serves(self, ip: IpAddr) -> bool {
        self != Self::Ipv4 || ip.is_ipv4()
    }

    /// Returns the source address of the default route, else an interface address, else loopback.
    pub(super) fn guess(self) -> IpAddr {
        let routed = DEFAULT_ROUTE_PROBES.into_iter().filter_map(source_towards);
        let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
        let mut all = routed.chain(interfaces.iter().map(if_addrs::Interface::ip));
        let usable = |ip: &IpAddr| self.serves(*ip) && !ip.is_loopback() && Reach::NotLinkLocal.covers(*ip);
        all.find(usable).unwrap_or(Ipv4Addr::LOCALHOST.into())
    }

    /// Returns the addresses to offer for a dial-back, best first. `own` is the current one, which is kept if members
    /// have `confirmed` it; `seen` is what the member that dials observes.
    pub(super) fn offers(self, own: SocketAddr, confirmed: bool, seen: IpAddr) -> Vec<SocketAddr> {
        let seen = SocketAddr::new(seen.to_canonical(), own.port());
        if self == Self::Fixed || seen.ip().is_loopback() || seen == own {
            vec![own]
        } else if own.ip().is_loopback() {
            vec![seen]
        } else if confirmed {
            vec![own, seen]
        } else {
            vec![seen, own]
        }
    }
}

/// Returns the source address for packets to `ip`; none without a route.
pub(super) fn source_towards(ip: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = if ip.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    // Connecting a UDP socket only consults the routing table; nothing is sent.
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((ip, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Turns `[::ffff:a.b.c.d]`, as a dual-stack socket reports IPv4 peers, into `a.b.c.d`.
pub(crate) fn canonical(mut address: SocketAddr) -> SocketAddr {
    address.set_ip(address.ip().to_canonical());
    address
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn observed_address_is_offered_first_unless_confirmed() {
        use Addressing::{DualStack, Fixed, Ipv4};
        for (addressing, own, confirmed, seen, offers) in [
            (Fixed, "10.0.0.1:7", false, "10.1.0.1", "[10.0.0.1:7]"),
            (Ipv4, "10.0.0.1:7", false, "10.1.0.1", "[10.1.0.1:7, 10.0.0.1:7]"),
            (Ipv4, "10.0.0.1:7", false, "127.0.0.1", "[10.0.0.1:7]"),
            (Ipv4, "127.0.0.1:7", true, "10.1.0.1", "[10.1.0.1:7]"),
            (DualStack, "10.0.0.1:7", false, "::ffff:10.0.0.1", "[10.0.0.1:7]"),
            (DualStack, "10.0.0.1:7", true, "fd00::1", "[10.0.0.1:7, [fd00::1]:7]"),
        ] {
            let found = addressing.offers(own.parse().unwrap(), confirmed, seen.parse().unwrap());
            assert_eq!(format!("{found:?}"), offers);
        }
    }
}
