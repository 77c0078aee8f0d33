//! One probe of a TCP port, on a new connection. `xsan_protocol::probe` has its bytes.
//!
//! Invariant: a probe fails only if the kernel lacks an acknowledgement, a wrong answer arrives, or an announced echo does not.
//! The peer's kernel acknowledges packets however busy its process is. So load fails only a probe whose server stalls
//! between announcement and echo, and a verdict needs several failures in a row.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use xsan_common::net::sockets::unacknowledged_bytes;
use xsan_control_core::links::prober::Outcome;
use xsan_control_core::timing::PROBE_WAIT;
use xsan_protocol::probe::{ASKS_ECHO, BYTES_MAX, ECHO_FOLLOWS, END, GREETING};
use xsan_protocol::proto::LinkFault;

use super::Measured;

/// Without an answer, the probe looks for the acknowledgement this often. The demotion of a hung member waits for it.
const ANSWER_WAIT: Duration = Duration::from_millis(200);

/// Returns `None` if this host is short of sockets or memory.
pub(super) async fn probe(source: IpAddr, address: SocketAddr) -> Option<Measured> {
    let is_local = |error: &io::Error| {
        let short = [libc::EMFILE, libc::ENFILE, libc::ENOBUFS, libc::ENOMEM, libc::EADDRINUSE];
        error.raw_os_error().is_some_and(|number| short.contains(&number))
    };
    match timeout(PROBE_WAIT, xsan_rpc::connect(Some(source), address)).await {
        Ok(Ok(stream)) => exchange(stream).await.ok(),
        Ok(Err(error)) if is_local(&error) => None,
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => {
            Some(Measured::failed(LinkFault::Refused))
        }
        Ok(Err(_)) | Err(_) => Some(Measured::failed(LinkFault::Silent)),
    }
}

async fn exchange(mut stream: TcpStream) -> io::Result<Measured> {
    // A reset leaves no socket in TIME_WAIT.
    stream.set_zero_linger()?;
    let packet_bytes = info(&stream)?.tcpi_snd_mss;
    let mut packet = vec![0; (packet_bytes as usize).clamp(2, BYTES_MAX - GREETING.len())];
    packet[0] = ASKS_ECHO;
    *packet.last_mut().expect("it has a byte") = END;
    let mut answer = [0; GREETING.len()];
    let socket = stream.as_raw_fd();
    let talk = async {
        stream.write_all(&GREETING).await?;
        stream.write_all(&packet).await?;
        stream.read_exact(&mut answer).await
    };
    let is_acknowledged = async {
        for _ in 0..PROBE_WAIT.as_millis() / ANSWER_WAIT.as_millis() {
            sleep(ANSWER_WAIT).await;
            if unacknowledged_bytes(socket)? == 0 {
                return io::Result::Ok(true);
            }
        }
        Ok(false)
    };
    let (has_answer, has_arrived) = tokio::select! {
        biased;
        talked = talk => (talked.is_ok(), true),
        has_arrived = is_acknowledged => (false, has_arrived?),
    };
    let lacks_echo =
        has_answer && answer == GREETING && lacks_echo(&mut stream, GREETING.len() + packet.len()).await;
    let info = info(&stream)?;
    let outcome = match has_answer {
        true if answer != GREETING => Outcome::Failed(LinkFault::Foreign),
        _ if !has_arrived || lacks_echo => Outcome::Failed(LinkFault::Large),
        // A server that has closed the connection, or is slow, was reached.
        _ if info.tcpi_total_retrans > 0 => Outcome::Retransmitted,
        _ => Outcome::Passed,
    };
    Ok(Measured { outcome, round_trip_us: info.tcpi_rtt.max(1), packet_bytes })
}

/// Whether the server has announced an echo of `bytes` with its greeting, which does not arrive.
async fn lacks_echo(stream: &mut TcpStream, bytes: usize) -> bool {
    let mut rest = [0; ECHO_FOLLOWS.len() - GREETING.len()];
    stream.try_read(&mut rest).is_ok()
        && ECHO_FOLLOWS.ends_with(&rest)
        && timeout(PROBE_WAIT, stream.read_exact(&mut vec![0; bytes])).await.is_err()
}

fn info(stream: &TcpStream) -> io::Result<libc::tcp_info> {
    // SAFETY: all zeroes is a valid tcp_info.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: both pointers are valid for the call, and `length` is the size of `info`.
    let result = unsafe {
        libc::getsockopt(
            stream.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut length,
        )
    };
    if result == 0 { Ok(info) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    async fn outcome(address: SocketAddr) -> Outcome {
        probe(address.ip(), address).await.expect("the host has sockets").outcome
    }

    /// The listener never accepts, like a process that hangs.
    #[tokio::test]
    async fn a_port_passes_although_its_process_does_not_answer() -> io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        assert_eq!(outcome(address).await, Outcome::Passed);
        drop(listener);
        assert_eq!(outcome(address).await, Outcome::Failed(LinkFault::Refused));
        Ok(())
    }

    /// A port whose large replies were dropped passed all probes. Its node stayed primary, and reads hung.
    #[tokio::test]
    async fn a_port_fails_if_its_large_packets_do_not_come_back() -> io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        for (knows_echo, arriving, expected) in [
            (true, 2, Outcome::Passed),
            (true, 1, Outcome::Failed(LinkFault::Large)),
            (false, 1, Outcome::Passed),
        ] {
            let serve = async {
                let (mut stream, mut received) = (BufReader::new(listener.accept().await?.0), Vec::new());
                stream.read_until(END, &mut received).await?;
                received[GREETING.len()] *= u8::from(knows_echo);
                for part in &xsan_protocol::probe::answer(&received)[..arriving] {
                    stream.write_all(part).await?;
                }
                io::Result::Ok(stream)
            };
            let (served, outcome) = tokio::join!(serve, outcome(listener.local_addr()?));
            assert_eq!(outcome, expected);
            served?;
        }
        Ok(())
    }

    #[tokio::test]
    async fn another_program_on_the_port_is_recognised() -> io::Result<()> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let serve = async {
            let mut stream = listener.accept().await?.0;
            stream.write_all(b"SSH-2.0-other\r\n").await.map(|()| stream)
        };
        let (served, outcome) = tokio::join!(serve, outcome(listener.local_addr()?));
        assert_eq!(outcome, Outcome::Failed(LinkFault::Foreign));
        served.map(drop)
    }
}
