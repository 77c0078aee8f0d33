//! Questions to the hosts and exports of NVMe, and the forms of its names and secrets.
//!
//! `nvme.proto` and `cluster.proto` declare the messages. The control plane changes them, and gateways act on them.
//!
//! Source: NVM Express Base Specification 2.0, "NVMe Qualified Names", "Reservations" and "Secret Representation".

mod paths;

use std::collections::BTreeSet;
use std::net::IpAddr;

pub use self::paths::Arrival;
use crate::checksum::crc64;
use crate::ids::{FencingToken, NodeId};
use crate::map::{ClusterMap, Volume};
use crate::proto::{NvmeExport, NvmeGateway, NvmeHost, NvmeNamespace, NvmePortal, NvmeRegistrant, NvmeTable};

pub const PORT: u16 = 4420;
pub const DISCOVERY_PORT: u16 = 8009;
pub const DISCOVERY_NQN: &str = "nqn.2014-08.org.nvmexpress.discovery";
pub const NQN_BYTES_MAX: usize = 223;
pub const UUID_BYTES: usize = 16;
/// The gateways that a host should connect to.
pub const PATHS: usize = 3;

/// The names of the reservation types 1 to 6.
const RESERVATIONS: [&str; 6] = [
    "write-exclusive",
    "exclusive-access",
    "write-exclusive-registrants-only",
    "exclusive-access-registrants-only",
    "write-exclusive-all-registrants",
    "exclusive-access-all-registrants",
];

/// The name of a reservation type. `None`: the number is none.
pub fn reservation_name(kind: u32) -> Option<&'static str> {
    RESERVATIONS.get(kind.checked_sub(1)? as usize).copied()
}

/// The use of a namespace that its reservation allows a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Use {
    Nothing,
    Read,
    Write,
}

impl NvmeNamespace {
    pub fn export(&self, host: u32) -> Option<&NvmeExport> {
        self.exports.iter().find(|export| export.host == host)
    }

    /// The UUID that the host of an export sees. Linux refuses a second number with the UUID of an earlier one.
    pub fn uuid_of(&self, export: &NvmeExport) -> [u8; UUID_BYTES] {
        let mut uuid = [0; UUID_BYTES];
        uuid.iter_mut().zip(&self.uuid).for_each(|(to, from)| *to = *from);
        uuid[UUID_BYTES - 4..].copy_from_slice(&export.number.to_be_bytes());
        uuid
    }

    pub fn registrant(&self, host: u32) -> Option<&NvmeRegistrant> {
        self.registrants.iter().find(|registrant| registrant.host == host)
    }

    /// Whether every registrant holds the reservation.
    pub const fn is_held_by_all(&self) -> bool {
        self.reservation >= 5
    }

    pub fn is_held_by(&self, host: u32) -> bool {
        self.holder == host || self.is_held_by_all() && self.registrant(host).is_some()
    }

    pub fn allows(&self, host: u32) -> Use {
        let admits_registrants = self.reservation >= 3;
        if self.reservation == 0
            || self.holder == host
            || admits_registrants && self.registrant(host).is_some()
        {
            Use::Write
        } else if self.reservation.is_multiple_of(2) {
            Use::Nothing
        } else {
            Use::Read
        }
    }
}

impl NvmeExport {
    pub const fn has_path(&self) -> bool {
        self.serial != 0
    }

    pub fn without_path(&self) -> Self {
        let Self { host, read_only, is_used, lost_in, number, was_writable, is_migrating, .. } = *self;
        Self { host, read_only, is_used, lost_in, number, was_writable, is_migrating, ..Self::default() }
    }

    /// The token of its path, once no earlier path can write any more.
    pub fn usable_token(&self, map: &ClusterMap) -> Option<FencingToken> {
        let is_known = self.since <= map.nvme_known.0 || crate::mutation::Mutation::PathUnconfirmed.is_on();
        (self.has_path() && is_known).then_some(FencingToken(self.token))
    }
}

impl Volume {
    pub fn exports(&self) -> &[NvmeExport] {
        self.nvme.as_ref().map_or(&[], |namespace| &namespace.exports)
    }

    /// The fencing tokens of the active paths of its hosts.
    pub fn path_tokens(&self) -> impl Iterator<Item = FencingToken> {
        self.exports().iter().filter(|export| export.has_path()).map(|export| FencingToken(export.token))
    }

    pub fn has_path_at(&self, node: NodeId) -> bool {
        self.exports().iter().any(|export| export.has_path() && export.node == node.0)
    }
}

impl NvmeHost {
    /// The owner of the volumes that its paths attach.
    pub fn owner(&self) -> String {
        format!("nvme:{}", self.id)
    }

    /// Whether it has an active controller that may serve.
    pub const fn is_served(&self, map: &ClusterMap) -> bool {
        self.active.is_some() && self.active_since <= map.nvme_known.0
    }
}

impl NvmeTable {
    pub fn host(&self, id: u32) -> Option<&NvmeHost> {
        self.hosts.binary_search_by_key(&id, |host| host.id).ok().map(|index| &self.hosts[index])
    }

    pub fn host_named(&self, name: &str) -> Option<&NvmeHost> {
        self.hosts.iter().find(|host| host.name == name)
    }

    pub fn host_with(&self, nqn: &str) -> Option<&NvmeHost> {
        self.hosts.iter().find(|host| host.nqn == nqn)
    }

    pub fn gateway(&self, node: NodeId) -> Option<&NvmeGateway> {
        self.gateways.iter().find(|gateway| gateway.node == node.0)
    }

    /// The gateways for a host, in as many failure domains as possible. Other nodes rarely change the choice.
    ///
    /// - `own`: the address of the host. A node with that address comes first.
    /// - `via`: the client address of a node that the host has reached. It then gets such addresses.
    pub fn portals(
        &self,
        map: &ClusterMap,
        host: u32,
        own: Option<IpAddr>,
        via: Option<IpAddr>,
    ) -> Vec<NvmePortal> {
        let open = self.gateways.iter().filter(|gateway| gateway.port != 0);
        let mut left = Vec::from_iter(open.filter_map(|one| Some((map.nodes.get(&NodeId(one.node))?, one))));
        left.sort_by_cached_key(|(node, _)| {
            let is_own = own.is_some_and(|own| node.address == own || node.client_addresses.contains(&own));
            (!is_own, rank(host, node.id))
        });
        let (mut portals, mut domains) = (Vec::new(), BTreeSet::new());
        while portals.len() < PATHS && !left.is_empty() {
            let apart = left.iter().position(|(node, _)| !domains.contains(&node.failure_domain));
            let (node, gateway) = left.remove(apart.unwrap_or(0));
            domains.insert(&node.failure_domain);
            let address = via.and_then(|via| node.client_address_near(via)).unwrap_or(node.address);
            portals.push(NvmePortal {
                node: node.name.clone(),
                address: address.to_string(),
                port: gateway.port,
                discovery_port: gateway.discovery_port,
            });
        }
        portals
    }
}

/// Spreads the hosts over the nodes. A CRC is linear, so it alone would give all hosts nearly the same order.
fn rank(host: u32, node: NodeId) -> u64 {
    crc64(&[host.to_le_bytes(), node.0.to_le_bytes()].concat()).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Whether a text can be the NQN of a host. Linux takes its options apart at commas.
pub fn is_nqn(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_graphic() && byte != b',';
    text.len() <= NQN_BYTES_MAX
        && text.strip_prefix("nqn.").is_some_and(|rest| !rest.is_empty())
        && text.bytes().all(is_plain)
}

/// Makes a UUID of version 4 from random bytes.
pub const fn uuid_from(mut bytes: [u8; UUID_BYTES]) -> [u8; UUID_BYTES] {
    bytes[6] = bytes[6] & 0x0f | 0x40;
    bytes[8] = bytes[8] & 0x3f | 0x80;
    bytes
}

pub fn uuid_text(uuid: &[u8]) -> String {
    let with_dash = |(index, byte): (usize, &u8)| {
        format!("{}{byte:02x}", if matches!(index, 4 | 6 | 8 | 10) { "-" } else { "" })
    };
    uuid.iter().enumerate().map(with_dash).collect()
}

pub fn nqn_of(uuid: &[u8]) -> String {
    format!("nqn.2014-08.org.nvmexpress:uuid:{}", uuid_text(uuid))
}

/// A secret of DH-HMAC-CHAP.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    pub key: Vec<u8>,
    /// The hash that binds the key to an NQN: 1 to 3 for SHA-256 to SHA-512. 0: the key is used as it is.
    pub transform: u8,
}

impl Secret {
    /// Reads the form of `nvme gen-dhchap-key`. `None`: the text has another form, or a wrong checksum.
    pub fn parse(text: &str) -> Option<Self> {
        let (transform, encoded) = text.strip_prefix("DHHC-1:0")?.strip_suffix(':')?.split_once(':')?;
        let transform = ["0", "1", "2", "3"].iter().position(|known| *known == transform)? as u8;
        let bytes = base64_simd::STANDARD.decode_to_vec(encoded).ok()?;
        let (key, crc) = bytes.split_last_chunk()?;
        let is_valid =
            [32, 48, 64].contains(&key.len()) && u32::from_le_bytes(*crc) == crc_fast::crc32_iso_hdlc(key);
        is_valid.then(|| Self { key: key.to_vec(), transform })
    }

    pub fn text(&self) -> String {
        let bytes = [&self.key[..], &crc_fast::crc32_iso_hdlc(&self.key).to_le_bytes()].concat();
        format!("DHHC-1:0{}:{}:", self.transform, base64_simd::STANDARD.encode_to_string(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::Node;

    /// Made by `nvme gen-dhchap-key --secret 00…1f`.
    const OF_NVME_CLI: &str = "DHHC-1:00:AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh+KfiaR:";

    #[test]
    fn a_secret_has_the_form_of_nvme_cli() {
        let secret = Secret { key: (0..32).collect(), transform: 0 };
        assert_eq!(secret.text(), OF_NVME_CLI);
        assert!(Secret::parse(OF_NVME_CLI) == Some(secret));
        for (from, to) in [("AAEC", "AAED"), (":00:", ":04:"), ("R:", "R"), ("DHHC-1", "DHHC-2")] {
            assert!(Secret::parse(&OF_NVME_CLI.replace(from, to)).is_none(), "{to}");
        }
    }

    #[test]
    fn each_reservation_type_allows_the_uses_of_the_specification() {
        let uses = |reservation| {
            let registrant = |host| NvmeRegistrant { host, ..NvmeRegistrant::default() };
            let (holder, registrants) =
                (u32::from((1..5).contains(&reservation)), vec![registrant(1), registrant(2)]);
            let namespace = NvmeNamespace { reservation, holder, registrants, ..NvmeNamespace::default() };
            [1, 2, 3].map(|host| ["-", "r", "w"][namespace.allows(host) as usize]).concat()
        };
        assert_eq!([0, 1, 2, 3, 4, 5, 6].map(uses), ["www", "wrr", "w--", "wwr", "ww-", "wwr", "ww-"]);
    }

    #[test]
    fn hosts_get_three_domains_with_their_own_node_first_and_spread_over_all_nodes() {
        let (mut map, mut table) = (ClusterMap::default(), NvmeTable::default());
        for id in 1..=8 {
            let node = Node {
                id: NodeId(id),
                name: id.to_string(),
                address: [10, 0, 0, id as u8].into(),
                client_addresses: vec![[10, 1, 0, id as u8].into()],
                control_port: 1,
                failure_domain: (id % 4).to_string(),
                voter: false,
                data: None,
            };
            map.nodes.insert(node.id, node);
            table.gateways.push(NvmeGateway { node: id, port: PORT.into(), ..NvmeGateway::default() });
        }
        let mut firsts = [0; 8];
        for host in 1..=800 {
            let nodes =
                table.portals(&map, host, None, None).into_iter().map(|one| one.node.parse().unwrap());
            let nodes: Vec<usize> = nodes.collect();
            assert_eq!(BTreeSet::from_iter(nodes.iter().map(|node| node % 4)).len(), PATHS);
            firsts[nodes[0] - 1] += 1;
        }
        assert!(firsts.iter().all(|count| (50..=150).contains(count)), "{firsts:?}");
        let own = table.portals(&map, 1, Some([10, 1, 0, 5].into()), Some([10, 1, 0, 2].into()));
        assert_eq!(own[0].address, "10.1.0.5");
    }
}
