//! The plans of the liveness mode: one fault of the network that stays, and the clients that must finish in spite of it.

use xsan_dataplane::testing::Random;
use xsan_formats::proto::PortKind;

use super::{BlackoutAt, DEVICE_BYTES, MS, Plan, SECOND, Weights};

/// The packets that a broken link loses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packets {
    Port(PortKind),
    /// The connections to all TCP ports, as behind a firewall.
    Connections,
    All,
    /// All packets, for some seconds at a time.
    Flapping,
    /// Only large ones.
    Large,
}

/// The direction of the fault, seen from its victim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    In,
    Out,
    Both,
}

/// The clients that may fail, or wait for longer than the promised time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Excused {
    None,
    Victim,
    /// Those of the victim or those of its peer, but not both.
    OneEnd,
}

#[derive(Clone, Copy, Debug)]
pub struct Lasting {
    pub packets: Packets,
    pub way: Way,
    /// Only the link to one peer is broken.
    pub is_to_one: bool,
    pub victim_leads: bool,
    /// The last host has no store.
    pub has_witness: bool,
    /// The victim loses its power while the fault lasts. The others must still have a replica of everything.
    pub stops_victim: bool,
    pub trust_delay_ns: u64,
}

impl Lasting {
    pub const fn excused(self, replica_count: u8) -> Excused {
        match (self.is_to_one, replica_count) {
            (false, _) => Excused::Victim,
            // A third member reaches both ends.
            (true, 3) => Excused::None,
            (true, _) => Excused::OneEnd,
        }
    }
}

impl Plan {
    /// Replaces all faults by one that lasts, with a client on each host.
    pub(super) fn make_lasting(&mut self, random: &mut Random) {
        let (nodes, replica_count, has_witness) =
            [(3, 3, false), (3, 3, false), (4, 3, false), (5, 3, false), (3, 2, true), (5, 2, false)]
                [random.index(6)];
        let [control, beats, data] = [PortKind::Control, PortKind::Beats, PortKind::Data].map(Packets::Port);
        let kinds = [
            control,
            beats,
            data,
            data,
            Packets::Connections,
            Packets::All,
            Packets::Flapping,
            Packets::Large,
        ];
        let (packets, is_to_one) = (kinds[random.index(kinds.len())], random.one_in(2));
        self.lasting = Some(Lasting {
            packets,
            way: [Way::In, Way::Out, Way::Both][random.index(3)],
            is_to_one,
            victim_leads: random.one_in(2),
            has_witness,
            stops_victim: !is_to_one && packets != Packets::Flapping && random.one_in(2),
            trust_delay_ns: if packets == Packets::Flapping { 4 * SECOND } else { 30 * SECOND },
        });
        (self.nodes, self.replica_count, self.group_count, self.blocks) = (nodes, replica_count, 16, 8);
        (self.clients, self.readers, self.depth, self.think_ns) = (nodes, 0, 2, 100 * MS);
        (self.device_bytes, self.tight, self.crowded) = (DEVICE_BYTES, false, None);
        (self.opens, self.one_gateway, self.has_home, self.demotes) = (true, false, false, false);
        (self.parts, self.part_ns, self.blackout_at) = (1, 40 * SECOND, BlackoutAt::AnyTime);
        (self.grant_delay_ns, self.commit_delay_ns, self.fault_interval_ns) = (0, 0, 3 * SECOND);
        self.down_out_ns = if random.one_in(4) { 15 * SECOND } else { 600 * SECOND };
        // Snapshots are no faults, but wait for all nodes.
        self.weights = Weights { snapshot: random.below(2), ..Weights::default() };
    }
}
