//! Policies: named properties of volumes.
//!
//! The control plane keeps them, and gives their values to volumes and pools.

use crate::cold::{COLD_AFTER_MS_DEFAULT, ErasureCode};
use crate::map::{Durability, Limits};
use crate::proto;

/// The devices that should hold the replicas of a pool.
///
/// Other devices are used while too few of these exist or have room.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Media {
    #[default]
    Any,
    Ssd,
    Hdd,
}

impl Media {
    /// Returns `None` if only a newer release knows the number.
    pub fn from_message(number: i32) -> Option<Self> {
        Some(match proto::Media::try_from(number).ok()? {
            proto::Media::Any => Self::Any,
            proto::Media::Ssd => Self::Ssd,
            proto::Media::Hdd => Self::Hdd,
        })
    }

    pub const fn to_message(self) -> i32 {
        match self {
            Self::Any => proto::Media::Any as i32,
            Self::Ssd => proto::Media::Ssd as i32,
            Self::Hdd => proto::Media::Hdd as i32,
        }
    }

    /// The name in commands, in JSON, and in `Store::media`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Any => "any",
            Self::Ssd => "ssd",
            Self::Hdd => "hdd",
        }
    }

    /// Whether a store belongs to these devices. `media` is its `Store::media`.
    pub fn includes(self, media: &str) -> bool {
        self == Self::Any || self.name() == media
    }
}

/// Which replicas of a group are apart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Spread {
    /// Each replica is in another failure domain.
    #[default]
    Domains,
    /// Each replica is on another node. Failure domains do not matter.
    Nodes,
}

impl Spread {
    /// Returns `None` if only a newer release knows the number.
    pub fn from_message(number: i32) -> Option<Self> {
        Some(match proto::Spread::try_from(number).ok()? {
            proto::Spread::Domains => Self::Domains,
            proto::Spread::Nodes => Self::Nodes,
        })
    }

    pub const fn to_message(self) -> i32 {
        match self {
            Self::Domains => proto::Spread::Domains as i32,
            Self::Nodes => proto::Spread::Nodes as i32,
        }
    }
}

/// Where the primaries of a volume are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Locality {
    /// On all nodes.
    #[default]
    Any,
    /// On the node whose clients write to the volume: see [`Pool::home`](crate::map::Pool::home).
    Home,
    /// Like `Home` for a volume without clones whose clients run on that node. Otherwise like `Any`.
    Auto,
}

impl Locality {
    pub const ALL: [Self; 3] = [Self::Any, Self::Home, Self::Auto];

    /// Returns `None` if only a newer release knows the number.
    pub fn from_message(number: i32) -> Option<Self> {
        Some(match proto::Locality::try_from(number).ok()? {
            proto::Locality::Any => Self::Any,
            proto::Locality::Home => Self::Home,
            proto::Locality::Auto => Self::Auto,
        })
    }

    pub const fn to_message(self) -> i32 {
        match self {
            Self::Any => proto::Locality::Any as i32,
            Self::Home => proto::Locality::Home as i32,
            Self::Auto => proto::Locality::Auto as i32,
        }
    }

    /// The name in commands and in JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Any => "any",
            Self::Home => "home",
            Self::Auto => "auto",
        }
    }
}

/// How stores compress data that is no longer written. A later one compresses better.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Compression {
    #[default]
    None,
    Lz4,
    Zstd,
}

impl Compression {
    pub const ALL: [Self; 3] = [Self::None, Self::Lz4, Self::Zstd];

    /// Returns `None` if only a newer release knows the number.
    pub fn from_message(number: i32) -> Option<Self> {
        Self::ALL.into_iter().find(|one| one.to_message() == number)
    }

    pub const fn to_message(self) -> i32 {
        match self {
            Self::None => proto::Compression::None as i32,
            Self::Lz4 => proto::Compression::Lz4 as i32,
            Self::Zstd => proto::Compression::Zstd as i32,
        }
    }

    /// The name in commands and in JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        }
    }
}

/// The share of a volume while a device is the limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Priority {
    Low,
    #[default]
    Normal,
    High,
}

impl Priority {
    pub const ALL: [Self; 3] = [Self::Low, Self::Normal, Self::High];

    /// Returns `None` if only a newer release knows the number.
    pub fn from_message(number: i32) -> Option<Self> {
        Self::ALL.into_iter().find(|one| one.to_message() == number)
    }

    pub const fn to_message(self) -> i32 {
        match self {
            Self::Low => proto::Priority::Low as i32,
            Self::Normal => proto::Priority::Normal as i32,
            Self::High => proto::Priority::High as i32,
        }
    }

    /// The name in commands and in JSON.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Low => "low",
            Self::Normal => "normal",
            Self::High => "high",
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Policy {
    pub name: String,
    /// 0: the default replica count of the node that is asked for the volume.
    pub replica_count: u8,
    /// 0: follows from the replica count.
    pub min_replicas: u8,
    pub durability: Durability,
    pub media: Media,
    pub spread: Spread,
    pub locality: Locality,
    pub limits: Limits,
    /// The schedule of snapshots, the shortest period first.
    pub snapshots: Vec<proto::SnapshotRule>,
    pub compression: Compression,
    /// Only encrypted stores hold the replicas.
    pub encrypted: bool,
    pub priority: Priority,
    /// The code of cold data: one of [`ErasureCode::ALL`].
    pub erasure: Option<ErasureCode>,
    /// The devices for cold data. `Any`: those of `media`, so there are no tiers.
    pub cold_media: Media,
    /// 0: [`COLD_AFTER_MS_DEFAULT`].
    pub cold_after_ms: u64,
    /// See [`Pool::rooms`](crate::map::Pool::rooms).
    pub rooms: Vec<String>,
}

impl Policy {
    /// Whether cold data leaves the replicas.
    pub fn cools(&self) -> bool {
        self.erasure.is_some() || self.cold_media != Media::Any
    }

    /// The time without a write after which data is cold, if the policy lets it cool.
    pub const fn effective_cold_after_ms(&self) -> u64 {
        if self.cold_after_ms == 0 { COLD_AFTER_MS_DEFAULT } else { self.cold_after_ms }
    }

    /// Decodes a policy. Returns `None` if a field has a value that only a newer release knows.
    pub fn from_message(policy: proto::Policy) -> Option<Self> {
        Some(Self {
            name: policy.name,
            replica_count: policy.replica_count.try_into().ok()?,
            min_replicas: policy.min_replicas.try_into().ok()?,
            durability: Durability::from_message(policy.durability)?,
            media: Media::from_message(policy.media)?,
            spread: Spread::from_message(policy.spread)?,
            locality: Locality::from_message(policy.locality)?,
            limits: policy.limits.map(Limits::from).unwrap_or_default(),
            snapshots: policy.snapshots,
            compression: Compression::from_message(policy.compression)?,
            encrypted: policy.encrypted,
            priority: Priority::from_message(policy.priority)?,
            erasure: match policy.erasure {
                Some(code) => Some(ErasureCode::from_message(code)?),
                None => None,
            },
            cold_media: Media::from_message(policy.cold_media)?,
            cold_after_ms: policy.cold_after_ms,
            rooms: policy.rooms,
        })
    }
}

impl From<&Policy> for proto::Policy {
    fn from(policy: &Policy) -> Self {
        Self {
            name: policy.name.clone(),
            replica_count: u32::from(policy.replica_count),
            min_replicas: u32::from(policy.min_replicas),
            durability: policy.durability.to_message(),
            media: policy.media.to_message(),
            spread: policy.spread.to_message(),
            locality: policy.locality.to_message(),
            limits: Some(policy.limits.into()),
            snapshots: policy.snapshots.clone(),
            compression: policy.compression.to_message(),
            encrypted: policy.encrypted,
            priority: policy.priority.to_message(),
            erasure: policy.erasure.map(ErasureCode::to_message),
            cold_media: policy.cold_media.to_message(),
            cold_after_ms: policy.cold_after_ms,
            rooms: policy.rooms.clone(),
        }
    }
}
