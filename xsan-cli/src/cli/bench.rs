//! `xsan-cli bench`: measures the cluster on a scratch volume. `load` sends the requests, and `show` has the text.
//!
//! Invariant: the command writes only to the volume that it has created, and deletes it also after an error or a signal.

use std::time::Duration;

use clap::ValueEnum;
use xsan_client::view::bench::{Around, BenchView, CaseView, Work, round_trip_us};
use xsan_client::view::json;
use xsan_client::{ControlClient, once_closed};
use xsan_common::config::size::{Amount, Size};
use xsan_common::host::random;
use xsan_common::logging::output::note;
use xsan_protocol::error::Code;
use xsan_protocol::limits::REPLICAS_MAX;
use xsan_protocol::proto::Volume;
use xsan_transfer::VolumeProperties;

use super::properties::volume_size;
use super::values::interval;
use super::{has_user, require, signals};
use crate::failure::{About, Failure, Shown};
use crate::measure::Sample;
use crate::text::count;
use load::Load;

mod load;
mod show;

pub const HELP: &str = "Examples:\n  xsan-cli bench\n  xsan-cli bench --policy fast --size 16GiB --time 30s\n  \
    xsan-cli bench --depth 1,32,256\n  \
    xsan-cli --address 10.0.0.2 bench --cases write-1,read-1\n\n\
    It creates a volume, fills it, runs each case, and deletes the volume. Other clients are slower meanwhile.\n\
    The requests go over NBD to the node that answers, so run it on that node.";

/// The names of scratch volumes begin with this.
const PREFIX: &str = "xsan-bench-";
const MIB: u64 = 1 << 20;

#[derive(Clone, Debug, clap::Args)]
pub struct BenchOptions {
    /// Size of the scratch volume. It may take at most half of the free space
    #[arg(long, value_parser = scratch_size, default_value = "1GiB", allow_hyphen_values = true)]
    size: Size,
    /// Duration of each case
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = interval)]
    time: Duration,
    /// Cases to run, separated by commas [default: all]
    #[arg(long, value_enum, ignore_case = true, value_delimiter = ',')]
    cases: Vec<Case>,
    /// Instead of the cases, run random reads and writes of 4 KiB with each of these numbers of requests in flight
    #[arg(long, value_name = "COUNT", value_delimiter = ',', conflicts_with = "cases", value_parser = clap::value_parser!(u16).range(1..=4096))]
    depth: Vec<u16>,
    /// Number of connections among which the requests are divided. Each one is served by one shard, and carries up to 256
    #[arg(long, value_name = "COUNT", default_value = "2", value_parser = clap::value_parser!(u8).range(1..=32))]
    connections: u8,
    /// Policy of the scratch volume [default: default]
    #[arg(long)]
    policy: Option<String>,
    /// Number of copies of the scratch volume [default: that of the policy]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u8).range(1..=REPLICAS_MAX as i64))]
    replica_count: Option<u8>,
    /// Do not ask on a terminal if the cluster has other clients
    #[arg(long, short)]
    yes: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Case {
    /// Random reads of 4 KiB, one at a time
    #[value(name = "read-1")]
    Read1,
    /// Random reads of 4 KiB, 32 at a time
    #[value(name = "read-32")]
    Read32,
    /// Sequential reads of 1 MiB, 8 at a time
    ReadLarge,
    /// Random writes of 4 KiB, one at a time
    #[value(name = "write-1")]
    Write1,
    /// The same, each with a flush
    WriteFlush,
    /// Random writes of 4 KiB, 32 at a time
    #[value(name = "write-32")]
    Write32,
    /// 70 % reads and 30 % writes of 4 KiB, 8 at a time
    Mixed,
    /// Sequential writes of 1 MiB, 8 at a time
    WriteLarge,
}

/// The name of a case, its work, the bytes of a request, and the number of requests in flight.
type Shape = (&'static str, Work, usize, usize);

impl BenchOptions {
    fn shapes(&self) -> Vec<Shape> {
        if self.depth.is_empty() {
            let cases = Case::value_variants()
                .iter()
                .filter(|case| self.cases.is_empty() || self.cases.contains(case));
            return cases.map(|case| case.shape()).collect();
        }
        let of_kind = |(name, work)| {
            self.depth
                .iter()
                .map(move |depth| (&*format!("{name}-{depth}").leak(), work, 4096, usize::from(*depth)))
        };
        [("read", Work::Read), ("write", Work::Write)].into_iter().flat_map(of_kind).collect()
    }
}

impl Case {
    const fn shape(self) -> Shape {
        match self {
            Self::Read1 => ("read-1", Work::Read, 4096, 1),
            Self::Read32 => ("read-32", Work::Read, 4096, 32),
            Self::ReadLarge => ("read-large", Work::Read, MIB as usize, 8),
            Self::Write1 => ("write-1", Work::Write, 4096, 1),
            Self::WriteFlush => ("write-flush", Work::FlushedWrite, 4096, 1),
            Self::Write32 => ("write-32", Work::Write, 4096, 32),
            Self::Mixed => ("mixed", Work::Mixed, 4096, 8),
            Self::WriteLarge => ("write-large", Work::Write, MIB as usize, 8),
        }
    }
}

fn scratch_size(text: &str) -> Result<Size, String> {
    match volume_size(text).map_err(|error| error.to_string())? {
        Size(bytes) if bytes < 16 * MIB => Err("is too small; the least is 16MiB".to_owned()),
        Size(bytes) => Ok(Size(bytes - bytes % MIB)),
    }
}

pub async fn run(client: &ControlClient, options: BenchOptions, as_json: bool) -> Result<Shown, Failure> {
    check_before(client, &options).await?;
    let mut cancellations = signals::cancellations().map_err(Failure::System)?;
    let name = format!("{PREFIX}{:08x}", random::number() as u32);
    let properties = VolumeProperties {
        replica_count: options.replica_count,
        policy: options.policy.clone(),
        ..VolumeProperties::default()
    };
    let mut load = Load::new(options.size.0);
    let measured = match client.create_volume(properties.request(&name, options.size.0)).await {
        Ok(volume) => cancellations.unless_cancelled(measure(client, &volume, &options, &mut load)).await,
        // The volume may exist even so.
        Err(error) if error.is_uncertain() => Err(error).about("volume", &name),
        Err(error) => return Err(error).about("volume", &name),
    };
    let delete = async {
        load.close().await;
        let delete = || once_closed(|| client.delete_volume_now(&name));
        match delete().await {
            // A gateway that has restarted counts this process as an absent client.
            Err(error) if error.code() == Code::VolumeAttached => {
                once_closed(|| client.take_over_volume(&name, "")).await.about("volume", &name)?;
                delete().await
            }
            result => result,
        }
        .about("volume", &name)
    };
    let left = cancellations.unless_cancelled(delete).await.err().map(|failure| failure.code());
    let left = left.filter(|code| *code != Code::VolumeNotFound);
    if let Some(code) = left {
        let number = code.number();
        note(format_args!(
            "volume {name} may be left (error {number}); delete it with: xsan-cli volume delete {name} --now"
        ));
    }
    let view = measured?;
    Ok(Shown { text: if as_json { json(view) } else { show::text(&view) }, exit_code: left.is_some().into() })
}

/// Refuses a policy that does not exist, and asks before it disturbs other clients.
async fn check_before(client: &ControlClient, options: &BenchOptions) -> Result<(), Failure> {
    if let Some(name) = &options.policy
        && !client
            .list_policies()
            .await?
            .iter()
            .any(|one| one.policy.as_ref().is_some_and(|policy| policy.name == *name))
    {
        return Err(Failure::PolicyNotFound { name: name.clone() });
    }
    let mut attached = 0_u64;
    for status in client.list_volumes().await? {
        let name = status.volume.unwrap_or_default().name;
        if !status.attached.is_empty() {
            attached += 1;
        } else if name.starts_with(PREFIX) {
            note(format_args!(
                "volume {name} may be left from an earlier run; delete it with: xsan-cli volume delete {name} --now"
            ));
        }
    }
    if attached > 0 && has_user(options.yes) {
        require(&format!(
            "Clients use {}, and will be slower during the run. Continue?",
            count(attached, "volume")
        ))?;
    }
    Ok(())
}

/// Refuses a volume that would take more than half of the space that other clients still have.
async fn check_space(client: &ControlClient, volume: &Volume, replica_count: u32) -> Result<(), Failure> {
    let status = client.cluster_status().await?;
    let of_all = status.capacity_bytes.saturating_sub(status.used_bytes) / u64::from(replica_count.max(1));
    let is_alike = |layout: &str| layout.starts_with(&format!("{replica_count} replica"));
    let usable = status.usable.iter().filter(|space| is_alike(&space.layout));
    let free = usable.map(|space| space.free_bytes).fold(of_all, u64::min);
    if volume.size_bytes <= free / 2 {
        return Ok(());
    }
    Err(Failure::Host {
        code: Code::StorageFull,
        object: "the scratch volume".to_owned(),
        message: format!("{} is more than half of the free {}", Amount(volume.size_bytes), Amount(free)),
        remedy: "choose a smaller --size".to_owned(),
    })
}

async fn measure(
    client: &ControlClient,
    volume: &Volume,
    options: &BenchOptions,
    load: &mut Load,
) -> Result<BenchView, Failure> {
    let replica_count = client.get_volume(&volume.name).await.about("volume", &volume.name)?.replica_count;
    check_space(client, volume, replica_count).await?;
    let round_trip_us = match client.check_network(None).await {
        Err(error) if matches!(error.code(), Code::Unsupported | Code::UpgradeUnfinished) => None,
        reply => round_trip_us(&reply?),
    };
    let replica_us = f64::from(round_trip_us.filter(|_| replica_count > 1).unwrap_or(0));
    let gateway = load.open(client, &volume.name, options.connections).await?;
    load.fill().await?;
    let mut cases = Vec::new();
    for shape @ (_, work, bytes, depth) in options.shapes() {
        let before = Sample::take(client, None).await?;
        let measured = load.run(shape.0, (work, bytes, depth), options.time).await?;
        let after = Sample::take(client, None).await?;
        let around = Around { before: &before.nodes, after: &after.nodes, seconds: measured.seconds };
        cases.push(CaseView::of(shape, measured, (volume, replica_us), around));
        let state = client.get_volume(&volume.name).await.about("volume", &volume.name)?.state;
        if state != "healthy" {
            let case = shape.0;
            note(format_args!(
                "the volume was {state} after {case}, so its figures are not typical; run xsan-cli health"
            ));
        }
    }
    let (volume, size_bytes) = (volume.name.clone(), volume.size_bytes);
    Ok(BenchView { volume, size_bytes, replica_count, gateway, round_trip_us, cases })
}
