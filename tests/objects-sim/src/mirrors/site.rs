//! One site: the shipped cluster state, and a model of the data plane that keeps pages by the layers of that state.

use std::collections::BTreeMap;

use xsan_control_core::sample;
use xsan_control_core::state::ClusterState;
use xsan_control_core::state::command::{Command, Open, Reply};
use xsan_protocol::ids::{FencingToken, Layer, Lineage, NodeId, VolumeId};
use xsan_protocol::map::Volume;
use xsan_protocol::proto::{Mirror, MirrorPoint};

use crate::random::Random;

pub const MIRROR: u64 = 7;
pub const NAMES: [&str; 2] = ["a", "b"];
pub const NODES: [u32; 2] = [1, 2];
pub const PAGES: u64 = 3;
const CLIENT: &str = "guest";

/// The pages of each member. A page holds the number of its last write.
pub type Content = BTreeMap<u64, [u64; PAGES as usize]>;
type Place = (Lineage, Layer, u64);

pub struct Site {
    pub state: ClusterState,
    pub is_up: bool,
    name: &'static str,
    /// Those with which the client has opened volumes.
    tokens: BTreeMap<VolumeId, FencingToken>,
    pages: BTreeMap<Place, u64>,
    /// The flushed value of each page that was written since.
    unflushed: BTreeMap<Place, Option<u64>>,
}

impl Site {
    pub fn new(index: usize) -> Self {
        let state = sample::site(NAMES[1 - index]);
        Self {
            state,
            is_up: true,
            name: NAMES[index],
            tokens: BTreeMap::new(),
            pages: BTreeMap::new(),
            unflushed: BTreeMap::new(),
        }
    }

    pub fn mirror(&self) -> Option<&Mirror> {
        self.state.mirrors().with_id(MIRROR)
    }

    pub fn term(&self) -> u64 {
        self.mirror().map_or(0, |mirror| mirror.term)
    }

    pub fn describe(&self) -> String {
        format!(
            "{} {} {}",
            self.name,
            self.mirror().map_or("new", |mirror| mirror.role().name()),
            self.term()
        )
    }

    /// Returns the message of a refusal.
    pub fn apply(&mut self, command: &Command) -> Result<Reply, String> {
        match self
            .state
            .apply_checked(command)
            .unwrap_or_else(|broken| panic!("after {command:?}: {broken}"))
            .0
        {
            Reply::Refused(refusal) => Err(refusal.message),
            reply => Ok(reply),
        }
    }

    pub fn read(&self, state: &ClusterState, volume: &Volume, page: u64) -> u64 {
        let parent = |layer: &Layer| state.map().layers.get(&(volume.lineage, *layer)).copied().flatten();
        let mut layers = std::iter::successors(Some(volume.top), parent);
        layers.find_map(|layer| self.pages.get(&(volume.lineage, layer, page))).map_or(0, |value| *value)
    }

    fn content_of(&self, state: &ClusterState, members: impl Iterator<Item = (u64, u32)>) -> Content {
        let pages = |id| {
            std::array::from_fn(|page| self.read(state, &state.map().volumes[&VolumeId(id)], page as u64))
        };
        members.map(|(member, id)| (member, pages(id))).collect()
    }

    /// The content that the mirror's volumes have in `state`.
    pub fn content(&self, state: &ClusterState) -> Content {
        let members = state.mirrors().with_id(MIRROR).into_iter().flat_map(|mirror| &mirror.members);
        self.content_of(
            state,
            members.filter(|member| !member.has_left).map(|member| (member.id, member.volumes[0])),
        )
    }

    pub fn content_in(&self, point: &MirrorPoint) -> Content {
        self.content_of(&self.state, point.copies.iter().map(|copy| (copy.member, copy.snapshots[0])))
    }

    /// Returns the token of the node's attachment. `None`: the open waits. `Err`: it was refused.
    pub fn open(&mut self, name: &str, node: u32, owner: &str) -> Result<Option<FencingToken>, String> {
        let open = Open {
            volume: name.into(),
            node,
            incarnation: node.into(),
            owner: owner.into(),
            is_local: false,
        };
        Ok(match self.apply(&Command::Open(open))? {
            Reply::Volume(volume) => volume.token_for(NodeId(node)),
            _ => None,
        })
    }

    /// Returns whether the token was valid.
    pub fn write(&mut self, volume: VolumeId, token: FencingToken, page: u64, value: u64) -> bool {
        let volume = self.state.map().volumes.get(&volume).filter(|volume| volume.tokens.contains(&token));
        let Some(place) = volume.map(|volume| (volume.lineage, volume.top, page)) else { return false };
        let old = self.pages.insert(place, value);
        self.unflushed.entry(place).or_insert(old);
        true
    }

    pub fn flush(&mut self, volume: VolumeId) {
        let lineage = self.state.map().volumes.get(&volume).map(|volume| volume.lineage);
        self.unflushed.retain(|place, _| Some(place.0) != lineage);
    }

    pub fn lose_power(&mut self, random: &Random) {
        self.is_up = false;
        for (place, old) in std::mem::take(&mut self.unflushed).into_iter().filter(|_| random.one_in(2)) {
            match old {
                Some(old) => self.pages.insert(place, old),
                None => self.pages.remove(&place),
            };
        }
    }

    /// A client tries to write and flush a page of some member, whatever the site's role.
    pub fn write_as_client(&mut self, value: u64, random: &Random) {
        let Some(members) = self.mirror().map(|mirror| &mirror.members).filter(|all| !all.is_empty()) else {
            return;
        };
        let id = VolumeId(random.pick(members).volumes[0]);
        if !self.is_open(id) {
            let token = self.open(&self.state.map().volumes[&id].name.clone(), 1, CLIENT).ok().flatten();
            self.tokens.extend(token.map(|token| (id, token)));
        }
        if self.is_open(id) {
            self.write(id, self.tokens[&id], random.below(PAGES), value);
            self.flush(id);
        }
    }

    fn is_open(&self, id: VolumeId) -> bool {
        self.tokens.get(&id).is_some_and(|token| self.state.map().volumes[&id].tokens.contains(token))
    }

    /// Whether the client has a member open, or could open one.
    pub fn is_writable(&self) -> bool {
        let members = self.mirror().into_iter().flat_map(|mirror| &mirror.members);
        let may_open = |id| self.state.check_may_open(&self.state.map().volumes[&id], CLIENT).is_ok();
        members.map(|member| VolumeId(member.volumes[0])).any(|id| self.is_open(id) || may_open(id))
    }
}
