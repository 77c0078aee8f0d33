//! The matrix of half-broken networks. Each cell has a cluster of its own, with clients on every node.
//!
//! A cell names in advance the clients that must go on. It checks their waits and bytes, the finding of `health`,
//! and that the cluster heals by itself. The process tests run a sample of the cells, and the soak runs all.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::switch::{Link, Ports};
use crate::cluster::node::NodeOptions;
use crate::cluster::{Cluster, RESYNC_DEADLINE, SETTLE_DEADLINE};
use crate::load::paced::{Experience, PacedClient};
use crate::support::wait::{Look, until};

/// The promised waits: of a volume, of a volume if the leader changes, and of a bucket.
const STALL_MAX: Duration = Duration::from_secs(10);
const STALL_WITH_ELECTION_MAX: Duration = Duration::from_secs(15);
const BUCKET_STALL_MAX: Duration = Duration::from_secs(25);
/// A fault lasts at least this long. By then the cluster has made all its decisions.
const HELD_MIN: Duration = Duration::from_secs(12);
/// A link that flaps is down and up for these times, in turns.
const FLAPS: [Duration; 2] = [Duration::from_secs(4), Duration::from_secs(3)];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    Three,
    Five,
    /// Two nodes with disks and two replicas, and a third node without disks.
    Witness,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    Closed(Ports),
    /// All packets are lost.
    Cut,
    /// The hosts have an MTU of 9000, and the switch has 1500.
    Mtu,
    /// A fifth of the packets is lost.
    Loss,
    Flapping,
}

/// The direction of the packets that suffer, seen from the victim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    In,
    Out,
    Both,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cell {
    pub shape: Shape,
    pub fault: Fault,
    pub way: Way,
    /// Only the link to one peer suffers.
    pub is_to_one: bool,
    pub victim_leads: bool,
}

impl fmt::Display for Cell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fault = match self.fault {
            Fault::Closed(ports) => format!("{ports:?}"),
            other => format!("{other:?}"),
        };
        let (peers, role) = (
            if self.is_to_one { "one" } else { "all" },
            if self.victim_leads { "leader" } else { "follower" },
        );
        f.write_str(&format!("{:?}-{fault}-{:?}-{peers}-{role}", self.shape, self.way).to_lowercase())
    }
}

/// The longest waits of the clients that had to go on.
#[derive(Clone, Copy, Debug, Default)]
pub struct Stalls {
    pub volume: Duration,
    pub bucket: Duration,
    pub has_new_leader: bool,
}

impl Cell {
    pub fn all() -> Vec<Self> {
        let ports = [Ports::Control, Ports::Beats, Ports::Data, Ports::Objects].map(Fault::Closed);
        let directed = ports
            .into_iter()
            .chain([Fault::Cut, Fault::Mtu])
            .flat_map(|one| [Way::In, Way::Out, Way::Both].map(|way| (one, way)));
        let mut cells = Vec::new();
        for (fault, way) in directed.chain([Fault::Loss, Fault::Flapping].map(|one| (one, Way::Both))) {
            for shape in [Shape::Three, Shape::Five, Shape::Witness] {
                let ends = [(false, false), (false, true), (true, false), (true, true)];
                cells.extend(ends.map(|(is_to_one, victim_leads)| Self {
                    shape,
                    fault,
                    way,
                    is_to_one,
                    victim_leads,
                }));
            }
        }
        cells
    }

    /// The cell with this name, as `Display` writes it.
    pub fn named(name: &str) -> Result<Self> {
        Self::all()
            .into_iter()
            .find(|cell| cell.to_string() == name)
            .with_context(|| format!("no cell is named {name}"))
    }

    /// The victim, its one peer, and a bystander. The first node leads.
    const fn roles(self) -> [usize; 3] {
        if self.victim_leads { [0, 1, 2] } else { [2, 1, 0] }
    }

    /// The choices of nodes whose clients may fail. The clients of all other nodes must go on.
    fn excused(self) -> Vec<Option<usize>> {
        let [victim, peer, _] = self.roles();
        match (self.is_to_one, self.shape) {
            (false, _) => vec![Some(victim)],
            (true, Shape::Witness) => vec![Some(victim), Some(peer)],
            // A third replica reaches both ends.
            (true, _) => vec![None],
        }
    }

    /// The finding that must name the victim, and a part of its message.
    const fn finding(self) -> (&'static str, &'static str) {
        match (self.fault, self.way, self.is_to_one) {
            (Fault::Cut | Fault::Flapping, Way::Out | Way::Both, false) => ("NODE_DOWN", "no heartbeat"),
            (Fault::Closed(Ports::Control), ..) => ("LINK_BROKEN", "on TCP 8080"),
            (Fault::Closed(Ports::Data), ..) => ("LINK_BROKEN", "on TCP 9100"),
            (Fault::Closed(Ports::Objects), ..) => ("LINK_BROKEN", "on TCP 9001"),
            (Fault::Closed(Ports::Beats) | Fault::Cut | Fault::Flapping, ..) => ("LINK_BROKEN", "UDP 8080"),
            (Fault::Mtu, ..) => ("LINK_BROKEN", "small packets pass, large ones do not"),
            (Fault::Loss, ..) => ("LINK_BROKEN", "many packets are lost"),
        }
    }

    fn start(self) -> Result<(Cluster, Vec<PacedClient>)> {
        let (count, replicas) = match self.shape {
            Shape::Three => (3, 3),
            Shape::Five => (5, 3),
            Shape::Witness => (3, 2),
        };
        let without_stores = (self.shape == Shape::Witness).then_some(self.roles()[2]);
        let options = NodeOptions { file_size: "256MiB".into(), without_stores, ..NodeOptions::default() };
        let cluster = Cluster::start_switched(count, options, 67)?;
        cluster.run("cluster set link-trust-delay 5s")?;
        cluster.run(&format!("policy create p --replica-count {replicas}"))?;
        cluster.run(&format!(
            "volume create --name v --size {} --policy p --access shared",
            PacedClient::volume_size(count)
        ))?;
        cluster.run("bucket create bucket --policy p")?;
        until("all gateways", SETTLE_DEADLINE, || {
            let serves =
                |node| std::net::TcpStream::connect(crate::load::objects::address(&cluster, node)).is_ok();
            Ok(if (0..count).all(serves) { Look::Done(()) } else { Look::NotYet(String::new()) })
        })?;
        cluster.wait_healthy(RESYNC_DEADLINE)?;
        let start = |node| {
            [("v", false), ("bucket", true)].map(|(name, is)| PacedClient::start(&cluster, node, name, is))
        };
        let clients = (0..count).flat_map(start).collect::<Result<Vec<_>>>()?;
        wait_for_laps(&clients, &[None])?;
        Ok((cluster, clients))
    }

    fn set_links(self, cluster: &Cluster, is_broken: bool) {
        let ([victim, peer, _], healthy) = (self.roles(), Link::default());
        let link = match self.fault {
            _ if !is_broken => healthy,
            Fault::Closed(ports) => Link { closed: Some(ports), ..healthy },
            Fault::Cut | Fault::Flapping => Link::CUT,
            Fault::Mtu => Link { mtu: Some(1500), ..healthy },
            Fault::Loss => Link::lossy(20),
        };
        for other in
            (0..cluster.nodes().len()).filter(|other| *other != victim && (!self.is_to_one || *other == peer))
        {
            cluster.switch().set(other, victim, if self.way == Way::Out { healthy } else { link });
            cluster.switch().set(victim, other, if self.way == Way::In { healthy } else { link });
        }
    }

    /// Runs the cell. A failure keeps the logs of its cluster.
    pub fn run(self) -> Result<Stalls> {
        let (mut cluster, clients) = self.start()?;
        let stalls = self.break_and_heal(&mut cluster, clients).inspect_err(|_| cluster.keep_logs())?;
        cluster.stop().map(|()| stalls)
    }

    fn break_and_heal(self, cluster: &mut Cluster, clients: Vec<PacedClient>) -> Result<Stalls> {
        let term = cluster.status()?.raft_term;
        ensure!(cluster.leader()? == 0, "the leader has changed without a fault");
        let bystander = self.roles()[2];
        (0..cluster.nodes().len()).filter(|node| *node != bystander).for_each(|node| cluster.avoid(node));
        let is_over = AtomicBool::new(false);
        self.set_links(cluster, true);
        thread::scope(|scope| {
            if self.fault == Fault::Flapping {
                scope.spawn(|| {
                    for turn in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                        self.set_links(cluster, turn % 2 == 0);
                        thread::sleep(FLAPS[turn % 2]);
                    }
                });
            }
            let checked = self.check_during_fault(cluster, &clients);
            is_over.store(true, Ordering::Relaxed);
            checked
        })?;
        let has_new_leader = cluster.status()?.raft_term != term;
        cluster.heal();
        for code in ["LINK_BROKEN", "LINK_DISTRUSTED", "NODE_ISOLATED", "REQUESTS_WAITING"] {
            cluster.wait_finding(code, "", false)?;
        }
        cluster.wait_healthy(RESYNC_DEADLINE)?;
        wait_for_laps(&clients, &[None])?;
        let finish = |client: PacedClient| Ok((client.node, client.is_bucket, client.finish(cluster)?));
        self.judge(&clients.into_iter().map(finish).collect::<Result<Vec<_>>>()?, has_new_leader)
    }

    fn check_during_fault(self, cluster: &Cluster, clients: &[PacedClient]) -> Result<()> {
        let (began, (code, text), victim) =
            (Instant::now(), self.finding(), &cluster.node(self.roles()[0]).name);
        // A snapshot waits for all nodes. It may fail until the cluster has adapted.
        cluster.cli(&["snapshot", "create", "v@early"])?;
        cluster.wait_status(&format!("{code} with {text:?} for {victim}"), RESYNC_DEADLINE, |status| {
            let texts = status
                .findings
                .iter()
                .filter(|one| one.code == code)
                .map(|one| format!("{} {}", one.object, one.message));
            texts.into_iter().any(|one| one.contains(text) && one.contains(victim))
        })?;
        thread::sleep(HELD_MIN.saturating_sub(began.elapsed()));
        wait_for_laps(clients, &self.excused())?;
        if self.excused() == [None] {
            cluster.wait_status("all copies", RESYNC_DEADLINE, |status| {
                status.groups.is_some_and(|groups| groups.healthy == groups.total)
            })?;
        }
        if self.excused() == [None] && self.fault != Fault::Flapping {
            let bridge = &cluster.node(self.roles()[2]).name;
            let answer = cluster.cli(&["node", "safe-to-stop", bridge])?;
            ensure!(answer.exit_code == Some(1), "both ends of the link may need {bridge}: {answer:?}");
        }
        Ok(())
    }

    fn judge(self, seen: &[(usize, bool, Experience)], has_new_leader: bool) -> Result<Stalls> {
        let volume_max = if has_new_leader { STALL_WITH_ELECTION_MAX } else { STALL_MAX };
        let others = |excused: Option<usize>| seen.iter().filter(move |(node, ..)| Some(*node) != excused);
        let is_served = |(_, is_bucket, one): &(usize, bool, Experience)| {
            one.errors.is_empty() && one.stall <= if *is_bucket { BUCKET_STALL_MAX } else { volume_max }
        };
        let brief = |(node, is_bucket, one): &(usize, bool, Experience)| {
            format!(
                "\nnode {node}, bucket {is_bucket}: waited {:?}, error {:?}",
                one.stall,
                one.errors.first()
            )
        };
        let excused = self.excused().into_iter().filter(|excused| others(*excused).all(is_served));
        let longest = |excused, wanted| {
            others(excused).filter(|one| one.1 == wanted).map(|one| one.2.stall).max().unwrap_or_default()
        };
        let stalls = excused.map(|excused| Stalls {
            volume: longest(excused, false),
            bucket: longest(excused, true),
            has_new_leader,
        });
        stalls.min_by_key(|stalls| stalls.volume).with_context(|| {
            format!(
                "clients have failed or waited too long; new leader: {has_new_leader}{}",
                String::from_iter(seen.iter().map(brief))
            )
        })
    }
}

/// Waits until all clients have used all their values, except those of one of the `excused` choices.
fn wait_for_laps(clients: &[PacedClient], excused: &[Option<usize>]) -> Result<()> {
    let before = Vec::from_iter(clients.iter().map(PacedClient::rounds));
    until("the clients to go on", RESYNC_DEADLINE, || {
        let late = clients.iter().zip(&before).filter(|(client, rounds)| !client.has_lapped(**rounds));
        let late = Vec::from_iter(late.map(|(client, _)| (client.node, client.is_bucket)));
        let is_done = excused.iter().any(|excused| late.iter().all(|(node, _)| Some(*node) == *excused));
        Ok(if is_done { Look::Done(()) } else { Look::NotYet(format!("(node, bucket) {late:?}")) })
    })
}
