//! Finds the process at the other end of a TCP connection, if it runs on this host.
//!
//! `clients` uses it to see when a client has ended. Without the process, a client is known by its owner only.
//! That is the case for the processes of other users, unless the node runs as root.
//!
//! Source: <https://docs.kernel.org/networking/proc_net_tcp.html>.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::timeout;

/// A search reads the descriptors of many processes. So few run at a time, and an open waits only this long for one.
const SEARCH_WAIT: Duration = Duration::from_millis(500);
static SEARCHES: Semaphore = Semaphore::const_new(2);

/// An address and a port, with IPv4 in its own form.
type End = (IpAddr, u16);

/// `tcp_ends`: the address of the client, then that of the gateway.
pub async fn process_of(tcp_ends: &[String]) -> Option<u32> {
    let end = |text: &String| text.parse().ok().map(|one: SocketAddr| (one.ip().to_canonical(), one.port()));
    let [client, gateway] = tcp_ends else { return None };
    let (client, gateway) = (end(client)?, end(gateway)?);
    if !client.0.is_loopback() && client.0 != gateway.0 {
        return None;
    }
    let search = async {
        let permit = SEARCHES.acquire().await.ok()?;
        let found = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            holder_of(&socket_between(client, gateway)?)
        });
        found.await.ok()?
    };
    timeout(SEARCH_WAIT, search).await.ok()?
}

/// Returns the name that `/proc` gives the descriptors of the client's socket.
fn socket_between(client: End, gateway: End) -> Option<String> {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].into_iter().filter_map(|path| File::open(path).ok());
    tables.flat_map(|table| BufReader::new(table).lines().map_while(Result::ok)).find_map(|line| {
        let mut fields = line.split_whitespace().skip(1);
        let is_meant = parse_end(fields.next()?)? == client && parse_end(fields.next()?)? == gateway;
        fields.nth(6).filter(|_| is_meant).map(|inode| format!("socket:[{inode}]"))
    })
}

/// Parses `0100007F:2A39`. The address consists of 32-bit words in the byte order of the host.
fn parse_end(text: &str) -> Option<End> {
    let (words, port) = text.split_once(':')?;
    let mut bytes = Vec::new();
    for start in (0..words.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(words.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(four) => IpAddr::from(four),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?),
    };
    Some((address.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}

/// Begins with the newest processes: a client has usually just started.
fn holder_of(socket: &str) -> Option<u32> {
    let entries = fs::read_dir("/proc").ok()?.flatten();
    let mut pids: Vec<u32> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    pids.sort_unstable();
    pids.into_iter().rev().find(|pid| xsan_common::host::process::has_open(*pid, socket))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_connection_leads_to_its_process_until_it_is_closed() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let gateway = listener.local_addr().unwrap();
        let stream = TcpStream::connect(gateway).unwrap();
        let [client, gateway] = [stream.local_addr().unwrap(), gateway].map(|one| (one.ip(), one.port()));
        let socket = socket_between(client, gateway).unwrap();
        assert_eq!(holder_of(&socket), Some(std::process::id()));
        assert_eq!(socket_between(client, (gateway.0, 0)), None);
        drop(stream);
        assert_eq!(holder_of(&socket), None);
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn addresses_of_both_families_are_parsed() {
        let end = |address: &str| Some((address.parse().unwrap(), 10809));
        assert_eq!(parse_end("0000000000000000FFFF00000100007F:2A39"), end("127.0.0.1"));
        assert_eq!(parse_end("00000000000000000000000001000000:2A39"), end("::1"));
        assert_eq!(parse_end("local_address"), None);
    }
}
