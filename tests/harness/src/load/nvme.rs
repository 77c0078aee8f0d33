//! A small NVMe host, which blocks. It can send what Linux never would, and hold back what Linux sends at once.
//!
//! It does not authenticate. The guest of `guests::host` has the real driver.

use std::io::{self, BufReader, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use xsan_protocol::checksum::crc32c;
use xsan_protocol::nvme::PORT;

use crate::cluster::{Cluster, SETTLE_DEADLINE};
use crate::support::wait::{Look, until};

const CAPSULE_DATA_MAX: usize = 16 * 1024;
/// Data that is asked for goes in PDUs of this size.
const PDU_DATA_MAX: usize = 128 * 1024;
const FABRICS: u8 = 0x7f;

pub mod status {
    pub const INVALID_NAMESPACE: u16 = 0x0b;
    pub const WRITE_PROTECTED: u16 = 0x20;
    pub const DATA_DAMAGED: u16 = 0x22;
    pub const OUT_OF_RANGE: u16 = 0x80;
    pub const CAPACITY_EXCEEDED: u16 = 0x81;
    pub const NOT_READY: u16 = 0x82;
    pub const CONFLICT: u16 = 0x83;
    pub const BUSY: u16 = 0x181;
    pub const INVALID_HOST: u16 = 0x184;
    pub const AUTHENTICATION_REQUIRED: u16 = 0x191;
    pub const WRITE_FAULT: u16 = 0x280;
    pub const REPEAT: u16 = 0x300;
    pub const INACCESSIBLE: u16 = 0x302;
}

#[derive(Debug, thiserror::Error)]
pub enum NvmeError {
    #[error("the command has failed with status {0:#x}")]
    Status(u16),
    #[error("the connection has ended: {0}")]
    Closed(#[from] io::Error),
}

/// The status of a command. `None`: its connection has ended.
pub fn status_of<T>(result: Result<T, NvmeError>) -> Option<u16> {
    match result {
        Ok(_) => Some(0),
        Err(NvmeError::Status(status)) => Some(status),
        Err(NvmeError::Closed(_)) => None,
    }
}

/// A command with its dwords from 10 on.
pub fn command(opcode: u8, namespace: u32, words: &[u32]) -> [u8; 64] {
    let mut bytes = [0; 64];
    (bytes[0], bytes[1]) = (opcode, 0x40);
    bytes[4..8].copy_from_slice(&namespace.to_le_bytes());
    bytes[40..].chunks_mut(4).zip(words).for_each(|(to, word)| to.copy_from_slice(&word.to_le_bytes()));
    bytes
}

/// A command about a range of bytes.
pub fn ranged(opcode: u8, namespace: u32, offset: u64, length: usize) -> [u8; 64] {
    command(opcode, namespace, &[(offset >> 9) as u32, (offset >> 41) as u32, (length as u32 >> 9) - 1])
}

/// A host as `xsan-cli nvme host add` has made it.
#[derive(Clone, Debug, Default)]
pub struct Identity {
    pub name: String,
    pub nqn: String,
    pub subsystem: String,
    /// 0: it sends no keep-alives.
    pub keep_alive_ms: u32,
    pub has_digests: bool,
    /// Its controllers connect again after a failure, and so do not ask for the effects of commands.
    pub reconnects: bool,
    /// It never asks for the state of a path.
    pub lacks_multipath: bool,
    /// The address from which it connects. `None`: the kernel chooses.
    pub address: Option<IpAddr>,
    /// It lists its namespaces before its first I/O queue.
    pub is_spdk: bool,
    /// A part of its Host Identifier.
    pub process: u8,
}

impl Identity {
    pub fn add(cluster: &Cluster, name: &str) -> Result<Self> {
        let nqn = format!("nqn.2026-01.test.xsan:{name}");
        let added = cluster.cli_json(&[
            "nvme",
            "host",
            "add",
            name,
            "--nqn",
            &nqn,
            "--no-secret",
            "--network",
            "0.0.0.0/0",
        ])?;
        let subsystem = added["subsystem"].as_str().unwrap_or_default().to_owned();
        Ok(Self { name: name.to_owned(), nqn, subsystem, has_digests: true, ..Self::default() })
    }

    /// Returns the number of the namespace.
    pub fn export(&self, cluster: &Cluster, volume: &str) -> Result<u32> {
        let export = cluster.cli_json(&["nvme", "export", volume, "--host", &self.name])?;
        Ok(export["namespace"].as_u64().unwrap_or_default() as u32)
    }
}

pub fn gateway(cluster: &Cluster, index: usize) -> SocketAddr {
    SocketAddr::new(cluster.node(index).nbd.ip(), PORT)
}

fn connect_from(own: IpAddr, to: SocketAddr) -> io::Result<TcpStream> {
    let socket =
        rustix::net::socket_with(AddressFamily::INET, SocketType::STREAM, SocketFlags::CLOEXEC, None)?;
    rustix::net::bind(&socket, &SocketAddr::new(own, 0))?;
    rustix::net::connect(&socket, &to)?;
    Ok(socket.into())
}

pub struct Queue {
    stream: BufReader<TcpStream>,
    has_digests: bool,
    /// The next data gets a wrong digest.
    pub damages_data: bool,
}

impl Queue {
    /// Opens a connection, without a connect command.
    pub fn open(address: SocketAddr, has_digests: bool) -> io::Result<Self> {
        Self::greet(TcpStream::connect(address)?, has_digests)
    }

    fn greet(mut stream: TcpStream, has_digests: bool) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(Duration::from_secs(60)))?;
        let mut greeting = [0; 128];
        (greeting[2], greeting[4], greeting[11]) = (128, 128, 3 * u8::from(has_digests));
        stream.write_all(&greeting)?;
        stream.read_exact(&mut greeting)?;
        Ok(Self { stream: BufReader::new(stream), has_digests, damages_data: false })
    }

    /// Returns the result of the connect command too.
    pub fn connect(
        address: SocketAddr,
        host: &Identity,
        queue: u16,
        controller: u16,
    ) -> Result<(Self, u32), NvmeError> {
        let stream =
            host.address.map_or_else(|| TcpStream::connect(address), |own| connect_from(own, address))?;
        let (mut this, mut data) = (Self::greet(stream, host.has_digests)?, vec![0; 1024]);
        data[4] = host.process;
        data[..4].copy_from_slice(&crc32c(host.nqn.as_bytes()).to_le_bytes());
        data[16..18].copy_from_slice(&controller.to_le_bytes());
        data[256..][..host.subsystem.len()].copy_from_slice(host.subsystem.as_bytes());
        data[512..][..host.nqn.len()].copy_from_slice(host.nqn.as_bytes());
        let (result, _) =
            this.call(command(FABRICS, 1, &[u32::from(queue) << 16, 31, host.keep_alive_ms]), &data, 0)?;
        Ok((this, result))
    }

    pub fn send_raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.get_mut().write_all(bytes)
    }

    /// Reads until the gateway closes the connection.
    pub fn read_to_end(&mut self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        match self.stream.read_to_end(&mut bytes) {
            Err(error) if error.kind() != io::ErrorKind::ConnectionReset => Err(error),
            _ => Ok(bytes),
        }
    }

    fn send_pdu(&mut self, kind: u8, fields: &[u8], data: &[u8]) -> io::Result<()> {
        let (has_digest, head) = (self.has_digests && !data.is_empty(), 8 + fields.len());
        let data_at = head + 4 * usize::from(self.has_digests);
        let mut pdu = vec![
            kind,
            u8::from(self.has_digests) | u8::from(has_digest) << 1,
            head as u8,
            if data.is_empty() { 0 } else { data_at as u8 },
        ];
        pdu.extend(((data_at + data.len() + 4 * usize::from(has_digest)) as u32).to_le_bytes());
        pdu.extend(fields);
        if self.has_digests {
            pdu.extend(crc32c(&pdu).to_le_bytes());
        }
        pdu.extend(data);
        if has_digest {
            pdu.extend((crc32c(data) ^ u32::from(std::mem::take(&mut self.damages_data))).to_le_bytes());
        }
        self.send_raw(&pdu)
    }

    /// Sends a command with data for the gateway, or with `room` for data from it.
    pub fn send(&mut self, mut command: [u8; 64], data: &[u8], room: usize) -> io::Result<()> {
        let is_inline = (1..=CAPSULE_DATA_MAX).contains(&data.len());
        command[32..36].copy_from_slice(&(data.len().max(room) as u32).to_le_bytes());
        command[39] = if is_inline { 0x01 } else { 0x5a };
        self.send_pdu(4, &command, if is_inline { data } else { &[] })
    }

    /// Waits for the next completion, and gives the gateway the `data` that it asks for. Returns the result and the data.
    pub fn finish(&mut self, data: &[u8]) -> Result<(u32, Vec<u8>), NvmeError> {
        let mut received = Vec::new();
        loop {
            let mut head = [0; 24];
            self.stream.read_exact(&mut head)?;
            let word = |at: usize| u32::from_le_bytes(std::array::from_fn(|index| head[at + index]));
            let mut rest = vec![0; word(4) as usize - head.len()];
            self.stream.read_exact(&mut rest)?;
            assert!(
                !self.has_digests || head[0] == 3 || rest[..4] == crc32c(&head).to_le_bytes(),
                "a head has a wrong digest"
            );
            match head[0] {
                5 if word(20) >> 17 & 0x7ff == 0 => return Ok((word(8), received)),
                5 => return Err(NvmeError::Status((word(20) >> 17 & 0x7ff) as u16)),
                7 => {
                    let (content, digest) =
                        rest[usize::from(head[3]) - head.len()..].split_at(word(16) as usize);
                    assert!(
                        !self.has_digests || digest == crc32c(content).to_le_bytes(),
                        "data has a wrong digest"
                    );
                    received.extend(content);
                }
                9 => {
                    for (part, offset) in data.chunks(PDU_DATA_MAX).zip((0u32..).step_by(PDU_DATA_MAX)) {
                        self.send_pdu(
                            6,
                            [word(8), offset, part.len() as u32, 0].map(u32::to_le_bytes).as_flattened(),
                            part,
                        )?;
                    }
                }
                kind => {
                    return Err(io::Error::other(format!("the gateway has sent a PDU of type {kind}")).into());
                }
            }
        }
    }

    pub fn call(&mut self, command: [u8; 64], data: &[u8], room: usize) -> Result<(u32, Vec<u8>), NvmeError> {
        self.send(command, data, room)?;
        self.finish(data)
    }

    pub fn read(&mut self, namespace: u32, offset: u64, length: usize) -> Result<Vec<u8>, NvmeError> {
        Ok(self.call(ranged(2, namespace, offset, length), &[], length)?.1)
    }

    pub fn write(&mut self, namespace: u32, offset: u64, data: &[u8]) -> Result<(), NvmeError> {
        self.call(ranged(1, namespace, offset, data.len()), data, 0).map(drop)
    }

    pub fn flush(&mut self, namespace: u32) -> Result<(), NvmeError> {
        self.call(command(0, namespace, &[]), &[], 0).map(drop)
    }
}

/// One path of a host.
pub struct Controller {
    pub admin: Queue,
    pub io: Queue,
    pub id: u16,
}

impl Controller {
    pub fn connect(address: SocketAddr, host: &Identity) -> Result<Self> {
        let (mut admin, id) = Queue::connect(address, host, 0, u16::MAX)?;
        admin.call(command(FABRICS, 0, &[0, 0x14, 0x46_0001]), &[], 0)?;
        if !host.reconnects {
            admin.call(command(2, 0, &[5 | 1023 << 16]), &[], 4096)?;
        }
        if host.is_spdk {
            admin.call(command(6, 0, &[2]), &[], 4096)?;
        } else if !host.lacks_multipath {
            admin.call(command(2, 0, &[0x0c | 11 << 16]), &[], 48)?;
        }
        Ok(Self { admin, io: Queue::connect(address, host, 1, id as u16)?.0, id: id as u16 })
    }

    /// Connects the first path of a host, and waits until it serves.
    pub fn active(address: SocketAddr, host: &Identity) -> Result<Self> {
        let mut controller = Self::connect(address, host)?;
        controller.wait_active().map(|()| controller)
    }

    pub fn log_page(&mut self, id: u8, length: usize) -> Result<Vec<u8>, NvmeError> {
        Ok(self
            .admin
            .call(command(2, u32::MAX, &[u32::from(id) | (length as u32 / 4 - 1) << 16]), &[], length)?
            .1)
    }

    pub fn is_active(&mut self) -> Result<bool> {
        match self.log_page(0x0c, 48)?[32] {
            1 => Ok(true),
            3 => Ok(false),
            state => bail!("the path has the ANA state {state}"),
        }
    }

    pub fn wait_active(&mut self) -> Result<()> {
        until("an active path", SETTLE_DEADLINE, || {
            Ok(if self.is_active()? { Look::Done(()) } else { Look::NotYet("it is inaccessible".into()) })
        })
    }

    pub fn namespaces(&mut self) -> Result<Vec<u32>> {
        let (_, list) = self.admin.call(command(6, 0, &[2]), &[], 4096)?;
        ensure!(list.len() == 4096);
        Ok(list.as_chunks().0.iter().map(|id| u32::from_le_bytes(*id)).take_while(|id| *id != 0).collect())
    }
}
