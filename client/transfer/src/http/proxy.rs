//! Chooses the proxy for a server from the variables of curl, and by its rules.
//!
//! `ureq` takes any of the variables for any scheme. The matcher of `hyper-util` knows no ports and no blanks as
//! separators, and its `*` matches no address.
//!
//! Source: <https://curl.se/libcurl/c/CURLOPT_NOPROXY.html>

use std::net::IpAddr;

use ipnet::IpNet;
use ureq::{Proxy, ProxyProtocol};

use crate::monitor::Monitor;

/// Returns the proxy, and the name of its variable. `variable` returns a value that is not empty.
pub fn choose(
    monitor: &Monitor,
    scheme: &str,
    host: &str,
    port: u16,
    variable: impl Fn(&str) -> Option<String>,
) -> Option<(Proxy, String)> {
    let find = |name: &str| {
        [name.to_owned(), name.to_uppercase()].into_iter().find_map(|name| Some((variable(&name)?, name)))
    };
    let (url, name) = find(&format!("{scheme}_proxy")).or_else(|| find("all_proxy"))?;
    let exceptions = find("no_proxy").unwrap_or_default().0.to_lowercase();
    let host = host.trim_matches(['[', ']']).trim_end_matches('.').to_lowercase();
    if exceptions.split([',', ' ', '\t', '\n']).any(|entry| matches(entry, &host, port)) {
        return None;
    }
    let is_usable = |proxy: &Proxy| matches!(proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https);
    let proxy = Proxy::new(url.trim()).ok().filter(is_usable).and_then(|proxy| with_tunnel(&proxy));
    if proxy.is_none() {
        // The value may have a password.
        monitor.warn(format_args!("{name} names no HTTP proxy, so {host} is reached without one"));
    }
    Some((proxy?, name))
}

/// Without a tunnel, an answer of the proxy such as 404 would pass for one of the server.
fn with_tunnel(proxy: &Proxy) -> Option<Proxy> {
    let mut same = Proxy::builder(proxy.protocol()).host(proxy.host()).port(proxy.port()).force_tunnel(true);
    if let Some(name) = proxy.username() {
        same = same.username(name).password(proxy.password().unwrap_or_default());
    }
    same.build().ok()
}

/// Whether an entry of `no_proxy` covers a server.
fn matches(entry: &str, host: &str, port: u16) -> bool {
    // An IPv6 address has a port only behind brackets.
    let with_port = entry.rsplit_once(':').filter(|(name, _)| name.ends_with(']') || !name.contains(':'));
    if with_port.is_some_and(|(_, own)| own.parse() != Ok(port)) {
        return false;
    }
    let name = with_port.map_or(entry, |(name, _)| name).replace(['[', ']'], "");
    let address = host.parse::<IpAddr>().ok();
    if let Some(range) = name.parse::<IpNet>().ok().or_else(|| name.parse::<IpAddr>().ok().map(IpNet::from)) {
        return address.is_some_and(|address| range.contains(&address));
    }
    // Beyond curl, release 0.3.0 took `*.example.org`, `10.0.*` and `10.0.`.
    if let Some(end) = name.strip_prefix('*') {
        return host.ends_with(end);
    }
    if name
        .strip_suffix('*')
        .or(name.ends_with('.').then_some(&name))
        .is_some_and(|start| host.starts_with(start))
    {
        return true;
    }
    let domain = name.trim_matches('.');
    let is_below = |rest: &str| rest.is_empty() || rest.ends_with('.');
    address.is_none() && !domain.is_empty() && host.strip_suffix(domain).is_some_and(is_below)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tunnel_keeps_the_address_and_the_password_of_its_proxy() {
        let proxy = with_tunnel(&Proxy::new("https://anna:a%40b@[fd00::1]:3128").unwrap()).unwrap();
        assert_eq!((proxy.protocol(), proxy.host(), proxy.port()), (ProxyProtocol::Https, "[fd00::1]", 3128));
        assert_eq!(
            (proxy.username(), proxy.password(), proxy.force_tunnel()),
            (Some("anna"), Some("a@b"), true)
        );
    }

    fn chosen(scheme: &str, host: &str, variables: &[(&str, &str)]) -> Option<String> {
        let variable = |name: &str| variables.iter().find(|one| one.0 == name).map(|one| one.1.to_owned());
        choose(&Monitor::default(), scheme, host, 9000, variable).map(|(_, name)| name)
    }

    #[test]
    fn each_scheme_has_its_own_variables() {
        let all = ["http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY", "https_proxy"]
            .map(|name| (name, "p:3128"));
        for first in 0..4 {
            assert_eq!(chosen("http", "s3", &all[first..]).as_deref(), Some(all[first].0));
        }
        assert_eq!(chosen("http", "s3", &all[4..]), None);
        assert_eq!(chosen("https", "s3", &all).as_deref(), Some("https_proxy"));
        assert_eq!(chosen("https", "s3", &all[..2]), None);
        assert_eq!(chosen("https", "s3", &[("all_proxy", "socks5://p")]), None);
    }

    #[test]
    fn no_proxy_has_names_ranges_and_ports() {
        let is_direct =
            |host, list| chosen("http", host, &[("http_proxy", "p:3128"), ("NO_PROXY", list)]).is_none();
        for (host, covering, others) in [
            (
                "10.0.1.1",
                &["*", "10.0.0.0/16", "a, 10.0.1.1", "a 10.0.1.1 b", "10.0.1.1:9000", "10.0.*", "10.0."][..],
                &[",", " ", "10.0.0.0/24", "10.0.1.1:80", "1.1", "10.0.1.10", "::/0"][..],
            ),
            (
                "[fd00::1]",
                &["*", "fd00::/8", "fd00:0::1", "[fd00::1]", "[fd00::1]:9000"],
                &["fd00::2", "[fd00::1]:80"],
            ),
            (
                "s3.example.org",
                &[
                    "a,*",
                    "example.org",
                    ".Example.org",
                    ".s3.example.org",
                    "example.org.",
                    "*.org",
                    "org:9000",
                ],
                &["ample.org", "s3", ".", "example.org:443", "0.0.0.0/0"],
            ),
        ] {
            covering.iter().for_each(|list| assert!(is_direct(host, *list), "{list} lacks {host}"));
            others.iter().for_each(|list| assert!(!is_direct(host, *list), "{list} has {host}"));
        }
    }
}
