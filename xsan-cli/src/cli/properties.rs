//! Options for the properties of volumes. Policies have some of them too.

use clap::ValueEnum;
use xsan_common::config::size::{self, Size};
use xsan_protocol::limits::{REPLICAS_MAX, VOLUME_BYTES_MAX};
use xsan_protocol::proto::{Access as AccessMessage, Durability as Message, LimitsChange};
use xsan_protocol::units::SECTOR_SIZE;
use xsan_transfer::VolumeProperties;

use super::values::rate;

#[derive(Clone, Copy, Debug, clap::Args)]
pub struct LimitOptions {
    /// Operations per second, or off. Each read, write or trim counts as one
    #[arg(long, value_name = "COUNT", value_parser = count_or_off)]
    pub iops_max: Option<u64>,
    /// Operations that may follow at once after a pause, at least those of 50 ms
    #[arg(long, value_name = "COUNT", value_parser = count_or_off)]
    pub iops_burst: Option<u64>,
    /// Operations per second for which rebuilds, scrubs and moves of data make room, or off
    #[arg(long, value_name = "COUNT", value_parser = count_or_off)]
    pub iops_min: Option<u64>,
    /// Data per second, for example 200MB, or off
    #[arg(long, value_name = "SIZE", value_parser = rate_or_off)]
    pub rate_max: Option<u64>,
    /// Data that may follow at once after a pause, at least that of 50 ms
    #[arg(long, value_name = "SIZE", value_parser = rate_or_off)]
    pub rate_burst: Option<u64>,
}

/// Properties of a new volume.
#[derive(Clone, Debug, clap::Args)]
pub struct PropertyOptions {
    /// Number of copies of all data, each on another node
    /// [default: that of the policy, else 3, or 2 until a third failure domain has stores]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=REPLICAS_MAX as i64))]
    pub replica_count: Option<u8>,
    /// Policy that decides about everything that the other options leave open [default: default]
    #[arg(long)]
    pub policy: Option<String>,
    /// Point at which a write counts as complete [default: that of the policy, or on-flush]
    #[arg(long, value_enum, ignore_case = true)]
    pub durability: Option<Durability>,
    /// Which clients may open the volume [default: one-writer; a restore keeps exclusive and shared]
    #[arg(long, value_enum, ignore_case = true)]
    pub access: Option<Access>,
}

impl From<PropertyOptions> for VolumeProperties {
    fn from(PropertyOptions { replica_count, policy, durability, access }: PropertyOptions) -> Self {
        Self {
            replica_count,
            policy,
            durability: durability.map(Durability::message),
            access: access.map(Access::message),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Access {
    /// Any client reads, and one host at a time writes. Hosts with the same name behind ~ in the export count as one
    OneWriter,
    /// Any client. If several hosts write, this is most likely a mistake, and health reports it
    Any,
    /// Any client. Several hosts are meant to write, for example with a cluster file system
    Shared,
    /// Only one owner at a time: a host, or the name behind ~ in the name of the export
    Exclusive,
}

impl Access {
    pub fn number(self) -> i32 {
        self.message().into()
    }

    const fn message(self) -> AccessMessage {
        match self {
            Self::OneWriter => AccessMessage::OneWriter,
            Self::Any => AccessMessage::Any,
            Self::Shared => AccessMessage::Shared,
            Self::Exclusive => AccessMessage::Exclusive,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Durability {
    /// The devices of all replicas have the write. A flush forces it to stable media, as on any disk
    OnFlush,
    /// The write is on stable media of every replica
    EveryWrite,
}

impl Durability {
    pub fn number(self) -> i32 {
        self.message().into()
    }

    const fn message(self) -> Message {
        match self {
            Self::OnFlush => Message::OnFlush,
            Self::EveryWrite => Message::EveryWrite,
        }
    }
}

/// Explains why a text is not a valid size of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum VolumeSizeError {
    #[error(transparent)]
    Size(#[from] size::SizeError),
    #[error("is not more than 0")]
    Zero,
    #[error("is more than {}, the largest volume", Size(VOLUME_BYTES_MAX))]
    TooLarge,
    #[error("has no unit; write 100GB or 100GiB")]
    NoUnit,
}

/// Parses a size, and rounds it up to whole sectors.
pub fn volume_size(text: &str) -> Result<Size, VolumeSizeError> {
    if text.trim_start().starts_with('-') {
        return Err(VolumeSizeError::Zero);
    }
    let sector = u64::from(SECTOR_SIZE);
    match size::parse(text)? {
        0 => Err(VolumeSizeError::Zero),
        bytes if bytes > VOLUME_BYTES_MAX => Err(VolumeSizeError::TooLarge),
        // `--size 100` probably means 100 GB, and not a disk of one sector.
        bytes if bytes < sector && !text.contains(char::is_alphabetic) => Err(VolumeSizeError::NoUnit),
        bytes => Ok(Size(bytes.next_multiple_of(sector))),
    }
}

/// The size that a volume gets, or that it gains.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewSize {
    To(Size),
    By(Size),
}

/// Parses a size such as `200G`, or a growth such as `+10G`.
pub fn new_size(text: &str) -> Result<NewSize, VolumeSizeError> {
    match text.trim_start().strip_prefix('+') {
        Some(growth) => volume_size(growth).map(NewSize::By),
        None => volume_size(text).map(NewSize::To),
    }
}

/// Reports a text that is not a valid number of operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("is not a whole number, for example 5000, or the word off")]
pub struct CountError;

/// Parses a number, or the word `off`, which means zero.
pub fn count_or_off(text: &str) -> Result<u64, CountError> {
    if text.eq_ignore_ascii_case("off") { Ok(0) } else { text.trim().parse().map_err(|_| CountError) }
}

/// Parses a rate in bytes per second, or the word `off`, which means zero.
pub fn rate_or_off(text: &str) -> Result<u64, size::SizeError> {
    if text.eq_ignore_ascii_case("off") { Ok(0) } else { rate(text) }
}

/// Returns the change that the options ask for.
pub fn limits_change(options: LimitOptions) -> LimitsChange {
    let LimitOptions { iops_max, iops_burst, iops_min, rate_max, rate_burst } = options;
    LimitsChange { iops_max, iops_burst, rate_max, rate_burst, iops_min }
}
