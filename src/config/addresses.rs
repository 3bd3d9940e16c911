//! Bind addresses, in the syntax of Redis's `bind` setting.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Maximum number of addresses in one setting, as in Redis.
const ADDRESSES_MAX: usize = 16;

/// A non-empty list of addresses to listen on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Addresses {
    first: Address,
    remaining: Vec<Address>,
}

/// One address to listen on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Address {
    /// The IP address. `0.0.0.0` means all IPv4 interfaces, and `::` all IPv6 interfaces.
    pub ip: IpAddr,
    /// Whether the address is skipped if this machine does not have it. In the setting, such an address has a
    /// `-` prefix.
    pub is_optional: bool,
}

impl Default for Addresses {
    /// All interfaces, as in Redis: `* -::*`.
    fn default() -> Addresses {
        let any_v6 = Address { ip: Ipv6Addr::UNSPECIFIED.into(), is_optional: true };
        Addresses { remaining: vec![any_v6], ..IpAddr::from(Ipv4Addr::UNSPECIFIED).into() }
    }
}

impl From<IpAddr> for Addresses {
    fn from(ip: IpAddr) -> Addresses {
        Addresses { first: Address { ip, is_optional: false }, remaining: Vec::new() }
    }
}

impl Addresses {
    /// Parses a list separated by spaces or commas. Each entry is an IP address, `*`, `::*` or `localhost`; a
    /// `-` prefix marks it as optional.
    pub fn parse(text: &str) -> Option<Addresses> {
        let entries = text.split([' ', ',']).filter(|entry| !entry.is_empty());
        let mut parsed_addresses = entries.map(Address::parse).collect::<Option<Vec<_>>>()?.into_iter();
        let addresses = Addresses { first: parsed_addresses.next()?, remaining: parsed_addresses.collect() };
        (addresses.remaining.len() < ADDRESSES_MAX).then_some(addresses)
    }

    /// Iterates over the addresses in order.
    pub fn iter(&self) -> impl Iterator<Item = Address> {
        std::iter::once(self.first).chain(self.remaining.iter().copied())
    }

    /// Whether all addresses are loopback addresses.
    pub fn are_loopback(&self) -> bool {
        self.iter().all(|address| is_loopback(address.ip))
    }

    /// The address for remote machines to connect to: the first non-loopback address, or else the first
    /// address.
    pub fn remote_ip(&self) -> IpAddr {
        self.iter().find(|address| !is_loopback(address.ip)).unwrap_or(self.first).ip
    }

    /// The address for local programs to connect to: a loopback address if the list contains one or contains
    /// a wildcard such as `*`, and otherwise the first address.
    pub fn local_ip(&self) -> IpAddr {
        let loopback = self.iter().find_map(|address| match address.ip {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Some(Ipv4Addr::LOCALHOST.into()),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Some(Ipv6Addr::LOCALHOST.into()),
            ip => Some(ip).filter(|ip| is_loopback(*ip)),
        });
        loopback.unwrap_or(self.first.ip)
    }
}

impl Address {
    fn parse(text: &str) -> Option<Address> {
        let (text, is_optional) = text.strip_prefix('-').map_or((text, false), |text| (text, true));
        let ip = match text {
            "*" => Ipv4Addr::UNSPECIFIED.into(),
            "::*" => Ipv6Addr::UNSPECIFIED.into(),
            "localhost" => Ipv4Addr::LOCALHOST.into(),
            _ => text.parse().ok()?,
        };
        Some(Address { ip, is_optional })
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_optional { "-" } else { "" })?;
        match self.ip {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => f.write_str("*"),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => f.write_str("::*"),
            ip => ip.fmt(f),
        }
    }
}

impl fmt::Display for Addresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.first.fmt(f)?;
        self.remaining.iter().try_for_each(|address| write!(f, " {address}"))
    }
}

/// Whether `address` is a loopback address, including an IPv4-mapped IPv6 one.
pub fn is_loopback(address: IpAddr) -> bool {
    address.to_canonical().is_loopback()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Addresses {
        Addresses::parse(text).unwrap()
    }

    #[test]
    fn addresses_round_trip_in_redis_syntax() {
        for (text, expected) in [
            ("127.0.0.1 ::1", "127.0.0.1 ::1"),
            ("127.0.0.1 -::1", "127.0.0.1 -::1"),
            ("* -::*", "* -::*"),
            ("0.0.0.0", "*"),
            ("localhost,10.0.0.1", "127.0.0.1 10.0.0.1"),
        ] {
            assert_eq!(parse(text).to_string(), expected);
            assert_eq!(parse(expected), parse(text));
        }
        assert_eq!(Addresses::default(), parse("* -::*"));
        for text in ["", " ", "-", "example.org", "127.0.0.1 x", &"::1 ".repeat(17)] {
            assert_eq!(Addresses::parse(text), None, "{text}");
        }
    }

    #[test]
    fn remote_ip_prefers_a_non_loopback_address_and_local_ip_prefers_a_loopback_address() {
        for (text, remote_ip, local_ip) in [
            ("127.0.0.1 10.0.0.1", "10.0.0.1", "127.0.0.1"),
            ("10.0.0.1 ::1", "10.0.0.1", "::1"),
            ("127.0.0.1 ::1", "127.0.0.1", "127.0.0.1"),
            ("* -::*", "0.0.0.0", "127.0.0.1"),
            ("10.0.0.1", "10.0.0.1", "10.0.0.1"),
        ] {
            let addresses = parse(text);
            assert_eq!(
                (addresses.remote_ip().to_string(), addresses.local_ip().to_string()),
                (remote_ip.into(), local_ip.into())
            );
        }
        assert!(parse("127.0.0.2 ::1").are_loopback() && !parse("127.0.0.1 *").are_loopback());
    }
}
