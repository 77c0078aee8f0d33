//! `xsan-cli mirror`: its arguments, and the commands that need no failover. `failover` has those, and `show` the texts.

mod failover;
mod show;

use std::time::Duration;

use clap::Subcommand;
use tokio::time::{Instant, sleep};
use xsan_client::view::json;
use xsan_client::view::mirror::MirrorView;
use xsan_client::{ClientError, ControlClient};
use xsan_common::logging::output::note;
use xsan_common::process::exit;
use xsan_protocol::error::Code;
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::proto::change_mirror_request::Change;
use xsan_protocol::proto::{
    CreateMirrorRequest, GetMirrorGuestRequest, MirrorSelection, MirrorSettingsChange, MirrorStatus,
    NamePatterns, StoreKind,
};
use xsan_transfer::disk::rehearse_on_copies;

use super::change::{compare, compare_given};
use super::progress::Progress;
use super::{require, values};
use crate::failure::{About, Failure, Shown};

/// Between these bounds, the pause before the next look is a tenth of the wait so far.
const LOOK_PAUSE_MIN: Duration = Duration::from_millis(10);
const LOOK_PAUSE_MAX: Duration = Duration::from_millis(200);
/// A command stops waiting for a mirror that has had a problem for this long.
const PROBLEM_WAIT: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Subcommand)]
pub enum MirrorCommand {
    /// Keep copies of volumes at a peer. All of one mirror are copied at one point in time
    #[command(
        after_help = "Examples:\n  xsan-cli mirror create db db-data db-log --to site-b --every 1min --late-after 15min --rate 50MiB\n  \
        xsan-cli mirror create web --guest web-1 --to site-b\n  xsan-cli mirror create shared home: --store default --pool vms --to site-b"
    )]
    Create {
        /// Name of the mirror
        name: String,
        #[command(flatten)]
        members: Members,
        /// The peer that gets the copies
        #[arg(long, value_name = "PEER")]
        to: String,
        #[command(flatten)]
        pace: Pace,
    },
    /// List the mirrors, with the age of their newest points
    #[command(after_help = "Example:\n  xsan-cli mirror list")]
    List,
    /// Show a mirror, its members and its points
    #[command(after_help = "Example:\n  xsan-cli mirror status db")]
    Status(Named),
    /// Change the settings of this site. Only the primary sets --every and --rate
    #[command(
        after_help = "Examples:\n  xsan-cli mirror set db --keep 24 --keep-for 1d\n  xsan-cli mirror set db --every 5min --rate off"
    )]
    Set {
        /// Name of the mirror
        name: String,
        #[command(flatten)]
        pace: Pace,
        /// As the standby, keep this many of the newest points [at first: 12]
        #[arg(long, value_name = "COUNT")]
        keep: Option<u32>,
        /// Also keep --keep points that are spread over this time, whatever the primary sends; or off [at first: 1d]
        #[arg(long, value_name = "TIME", value_parser = values::interval_or_off)]
        keep_for: Option<Duration>,
        /// Also keep the first point of each of the last COUNT days that have one, in UTC [at first: 0]
        #[arg(long, value_name = "COUNT")]
        keep_daily: Option<u32>,
        /// The same for weeks
        #[arg(long, value_name = "COUNT")]
        keep_weekly: Option<u32>,
        /// The same for months
        #[arg(long, value_name = "COUNT")]
        keep_monthly: Option<u32>,
    },
    /// Add members, at the primary
    #[command(after_help = "Example:\n  xsan-cli mirror add db db-archive")]
    Add {
        /// Name of the mirror
        name: String,
        #[command(flatten)]
        members: Members,
    },
    /// Take members out, first at the primary and then at the standby. They stay, without the snapshots of their points
    #[command(
        after_help = "Example:\n  xsan-cli mirror remove db db-archive\n\nFor a guest, it takes out only the definition. For --prefix and --all, it takes out only the pattern."
    )]
    Remove {
        /// Name of the mirror
        name: String,
        #[command(flatten)]
        members: Members,
    },
    /// Stop taking and copying points, at either site
    #[command(after_help = "Example:\n  xsan-cli mirror pause db")]
    Pause(Named),
    /// Go on after a pause of this site, or after a loss of data that was accepted
    #[command(after_help = "Example:\n  xsan-cli mirror resume db")]
    Resume(Named),
    /// Take a point now, and wait until the standby has it. At the primary
    #[command(after_help = "Example:\n  xsan-cli mirror sync db")]
    Sync(Named),
    /// Read the newest point at both sites, and compare it. At the standby. It exits with 1 if they differ
    #[command(after_help = "Example:\n  xsan-cli mirror verify db")]
    Verify(Named),
    /// Make copies of a point for a rehearsal, while the mirror goes on. Their names end with -test
    #[command(after_help = "Examples:\n  xsan-cli mirror test db\n  xsan-cli mirror test db --end")]
    Test {
        /// Name of the mirror
        name: String,
        /// The point to copy [default: the newest]
        #[arg(long, conflicts_with = "end")]
        point: Option<String>,
        /// Delete the copies
        #[arg(long)]
        end: bool,
    },
    /// Make this site the primary. Without --force, the other site is stopped first, and no write is lost
    #[command(
        after_help = "Examples:\n  xsan-cli mirror promote db\n  xsan-cli mirror promote db --force\n  \
        xsan-cli mirror promote db --force --point mirror-20261121-043000-7c1e"
    )]
    Promote(failover::PromoteOptions),
    /// Make a diverged site the standby. Its present content stays in snapshots, and only changes are copied
    #[command(after_help = "Examples:\n  xsan-cli mirror rejoin db --dry-run\n  xsan-cli mirror rejoin db")]
    Rejoin {
        /// Name of the mirror
        name: String,
        /// Change nothing. Only show what would happen
        #[arg(long)]
        dry_run: bool,
    },
    /// Print the definition of a guest for libvirt on this host, with the volumes and sockets of this site
    #[command(after_help = "Example:\n  xsan-cli mirror guest web web-1 > web-1.xml\n\n\
        It opens the guest's vhost-user sockets on this host. It refuses a disk that is no member of the mirror.")]
    Guest {
        /// Name of the mirror
        name: String,
        /// Name of the guest
        guest: String,
        /// The point whose definition is meant [default: the newest definition]
        #[arg(long)]
        point: Option<String>,
        /// Leave out these disks, for example vdb
        #[arg(long, value_name = "DISK", value_delimiter = ',')]
        without: Vec<String>,
    },
    /// Delete one point of this site: for example that of a rejoin, or at the primary one that cannot be read
    #[command(after_help = "Example:\n  xsan-cli mirror forget db diverged-20261121-043000-7c1e")]
    Forget {
        /// Name of the mirror
        name: String,
        /// Name of the point
        point: String,
        /// Do not ask
        #[arg(long, short)]
        yes: bool,
    },
    /// Delete this site's side of a mirror, with its points. The volumes stay, and so does the other side
    #[command(after_help = "Examples:\n  xsan-cli mirror delete db\n  xsan-cli mirror delete db --force")]
    Delete {
        /// Name of the mirror
        name: String,
        /// Also at a site that is not the primary. Its volumes then accept clients
        #[arg(long)]
        force: bool,
        /// Do not ask
        #[arg(long, short)]
        yes: bool,
    },
}

#[derive(Clone, Debug, clap::Args)]
pub struct Named {
    /// Name of the mirror
    name: String,
}

#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = true)]
pub struct Members {
    /// Names of volumes. NAME: is a file system
    #[arg(value_name = "VOLUME")]
    volumes: Vec<String>,
    /// A guest of the libvirt on the host of the node that answers: all its disks, and its definition
    #[arg(long = "guest", value_name = "NAME")]
    guests: Vec<String>,
    /// A libvirt pool, with all its present and later files
    #[arg(long = "pool", value_name = "NAME")]
    pools: Vec<String>,
    /// An object store, with all its present and later buckets
    #[arg(long = "store", value_name = "NAME")]
    stores: Vec<String>,
    /// All present and later volumes, file systems and object stores whose names begin with this
    #[arg(long = "prefix", value_name = "TEXT", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    prefixes: Vec<String>,
    /// All present and later volumes, file systems and object stores that no other mirror has
    #[arg(long)]
    all: bool,
}

impl From<Members> for MirrorSelection {
    fn from(members: Members) -> Self {
        let (files, volumes): (Vec<_>, _) =
            members.volumes.into_iter().partition(|name| name.ends_with(':') && !name.contains('/'));
        let file_systems = files.iter().map(|name| name.trim_end_matches(':').to_owned()).collect();
        Self {
            volumes,
            file_systems,
            object_stores: members.stores,
            pools: members.pools,
            guests: members.guests,
            patterns: Some(NamePatterns { prefixes: members.prefixes, all: members.all })
                .filter(|patterns| !patterns.patterns().is_empty()),
        }
    }
}

#[derive(Clone, Debug, clap::Args)]
pub struct Pace {
    /// Time between two points [at first: 5min]
    #[arg(long, value_name = "TIME", value_parser = values::interval)]
    every: Option<Duration>,
    /// health warns when the newest complete point is older [at first: three periods, and at least 15min]
    #[arg(long, value_name = "TIME", value_parser = values::interval)]
    late_after: Option<Duration>,
    /// Most bytes a second on the link, for example 50MiB; or off [at first: off]
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<u64>,
}

fn rate(text: &str) -> Result<u64, xsan_common::config::size::SizeError> {
    if text == "off" { Ok(0) } else { values::rate(text) }
}

pub(super) fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

impl From<Pace> for MirrorSettingsChange {
    fn from(pace: Pace) -> Self {
        let (every_ms, late_after_ms) = (pace.every.map(milliseconds), pace.late_after.map(milliseconds));
        Self { every_ms, late_after_ms, bytes_per_second: pace.rate, ..Self::default() }
    }
}

/// Asks until `is_done` holds. `outlook` completes the message of a wait that is given up.
async fn wait_until(
    client: &ControlClient,
    mut status: MirrorStatus,
    outlook: &str,
    is_done: impl Fn(&MirrorStatus) -> bool,
) -> Result<MirrorStatus, Failure> {
    let (name, mut progress, mut well_at) = (status.name.clone(), Progress::new("copied"), Instant::now());
    let (mut shown, started) = (String::new(), well_at);
    client.learn_addresses().await.about("mirror", &name)?;
    while !is_done(&status) {
        let view = MirrorView::of(&status);
        let stands_still = ["paused", "diverged"].contains(&view.state) && !status.wants_promotion;
        match view
            .problem
            .map(str::to_owned)
            .or_else(|| stands_still.then(|| format!("it is {}", view.state)))
        {
            None => well_at = Instant::now(),
            Some(problem) if well_at.elapsed() >= PROBLEM_WAIT => {
                let message = format!("mirror {name}: {problem}; {outlook}");
                return Err(
                    ClientError::refused(Code::MirrorRefused, format!("mirror {name}"), &message).into()
                );
            }
            Some(problem) if problem != shown => {
                note(format_args!("waiting: {problem}"));
                shown = problem;
            }
            Some(_) => {}
        }
        progress.at(status.percent.unwrap_or_default().into(), Some(100));
        sleep((started.elapsed() / 10).clamp(LOOK_PAUSE_MIN, LOOK_PAUSE_MAX)).await;
        status = client.get_mirror(&name).await.about("mirror", &name)?;
    }
    Ok(status)
}

async fn change(client: &ControlClient, name: &str, change: Change) -> Result<MirrorStatus, Failure> {
    client.change_mirror(name, change).await.about("mirror", name)
}

async fn set_paused(client: &ControlClient, name: &str, is_paused: bool) -> Result<MirrorStatus, Failure> {
    change(
        client,
        name,
        Change::Set(MirrorSettingsChange { is_paused: Some(is_paused), ..Default::default() }),
    )
    .await
}

async fn sync(client: &ControlClient, name: &str) -> Result<MirrorStatus, Failure> {
    let status = change(client, name, Change::Sync(true)).await?;
    let taken =
        wait_until(client, status, "the point is taken when that has ended", |now| !now.is_due).await?;
    let wanted = taken.points.iter().map(|point| (point.term, point.sequence)).max();
    let has_arrived =
        |now: &MirrorStatus| now.newest.as_ref().map(|point| (point.term, point.sequence)) >= wanted;
    wait_until(client, taken, "the point is copied when that has ended", has_arrived).await
}

async fn verify(client: &ControlClient, name: &str, as_json: bool) -> Result<Shown, Failure> {
    let mut status = client.get_mirror(name).await.about("mirror", name)?;
    let status = loop {
        wait_until(client, status, "nothing was compared", |now| now.percent.is_none() || now.is_verifying)
            .await?;
        match client.change_mirror(name, Change::Verify(true)).await {
            Err(error) if error.code() == Code::Busy => {
                status = client.get_mirror(name).await.about("mirror", name)?
            }
            result => break result.about("mirror", name)?,
        }
    };
    let status =
        wait_until(client, status, "the comparison goes on when that has ended", |now| !now.is_verifying)
            .await?;
    let stopped = || {
        ClientError::refused(
            Code::MirrorRefused,
            format!("mirror {name}"),
            &format!(
                "mirror {name}: the comparison has failed, or a pause or failover has ended it; xsan-cli health names damaged points, or repeat it after the next point"
            ),
        )
    };
    let result = status.verification.ok_or_else(stopped)?;
    let text = match result.differing.is_empty() {
        _ if as_json => json(serde_json::json!({ "point": result.point, "differing": result.differing })),
        true => format!("point {} is the same at both sites", result.point),
        false => format!(
            "point {} differs in {}; the next point copies all data",
            result.point,
            result.differing.join(", ")
        ),
    };
    Ok(Shown { text, exit_code: if result.differing.is_empty() { exit::DONE } else { exit::REFUSED } })
}

/// A node of 0.4.0 would ignore the newer options.
async fn require_level(client: &ControlClient, command: &MirrorCommand) -> Result<(), Failure> {
    let (name, is_new) = match command {
        MirrorCommand::Create { name, members, .. }
        | MirrorCommand::Add { name, members }
        | MirrorCommand::Remove { name, members } => (name, members.all || !members.prefixes.is_empty()),
        MirrorCommand::Set { name, keep_daily, keep_weekly, keep_monthly, .. } => {
            (name, keep_daily.or(*keep_weekly).or(*keep_monthly).is_some())
        }
        _ => return Ok(()),
    };
    if is_new {
        client.require_level(FeatureLevel::WHOLE_COPIES, &format!("mirror {name}")).await?;
    }
    Ok(())
}

/// For `--if-absent`: how a mirror differs from these options. It may have further members.
pub fn differences(command: &MirrorCommand, present: &serde_json::Value) -> Vec<String> {
    let MirrorCommand::Create { members, to, pace, .. } = command else { return Vec::new() };
    let pace = MirrorSettingsChange::from(pace.clone());
    let asked = serde_json::json!({
        "peer": to, "every_ms": pace.every_ms, "late_after_ms": pace.late_after_ms, "all": members.all.then_some(true),
    });
    let mut found = compare_given(present, asked);
    if let Some(rate) = pace.bytes_per_second {
        found.extend(compare(
            present,
            &serde_json::json!({ "bytes_per_second": (rate != 0).then_some(rate) }),
        ));
    }
    let own = MirrorSelection::from(members.clone());
    let lists = [
        ("members", "volume", &own.volumes),
        ("members", StoreKind::Files.noun(), &own.file_systems),
        ("members", StoreKind::Objects.noun(), &own.object_stores),
        ("guests", "guest", &own.guests),
        ("pools", "pool", &own.pools),
        ("prefixes", "prefix", &members.prefixes),
    ];
    for (field, kind, names) in lists {
        let has = |name: &str| {
            let mut all = present[field].as_array().into_iter().flatten();
            all.any(|one| {
                one == name || one["name"] == name && one["kind"] == kind && one["has_left"] == false
            })
        };
        found.extend(names.iter().filter(|name| !has(name)).map(|name| format!("it lacks {kind} {name}")));
    }
    found
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: MirrorCommand, as_json: bool) -> Result<Shown, Failure> {
    require_level(client, &command).await?;
    let (status, text): (_, fn(&MirrorView) -> String) = match command {
        MirrorCommand::Create { name, members, to, pace } => {
            let request = CreateMirrorRequest {
                name: name.clone(),
                peer: to,
                selection: Some(members.into()),
                settings: Some(pace.into()),
            };
            (client.create_mirror(request).await.about("mirror", &name)?, show::created)
        }
        MirrorCommand::List => {
            let mirrors = client.list_mirrors().await?;
            let views = Vec::from_iter(mirrors.iter().map(MirrorView::of));
            return Ok(if as_json { json(views) } else { show::list(&views) }.into());
        }
        MirrorCommand::Status(Named { name }) => {
            (client.get_mirror(&name).await.about("mirror", &name)?, show::status)
        }
        MirrorCommand::Set { name, pace, keep, keep_for, keep_daily, keep_weekly, keep_monthly } => {
            let keep_for_ms = keep_for.map(milliseconds);
            let settings = MirrorSettingsChange {
                keep,
                keep_for_ms,
                keep_daily,
                keep_weekly,
                keep_monthly,
                ..pace.into()
            };
            (change(client, &name, Change::Set(settings)).await?, show::settings)
        }
        MirrorCommand::Add { name, members } => {
            (change(client, &name, Change::Add(members.into())).await?, show::members)
        }
        MirrorCommand::Remove { name, members } => {
            (change(client, &name, Change::Remove(members.into())).await?, show::members)
        }
        MirrorCommand::Pause(Named { name }) => (set_paused(client, &name, true).await?, show::state),
        MirrorCommand::Resume(Named { name }) => (set_paused(client, &name, false).await?, show::state),
        MirrorCommand::Sync(Named { name }) => (sync(client, &name).await?, show::state),
        MirrorCommand::Verify(Named { name }) => return verify(client, &name, as_json).await,
        MirrorCommand::Test { name, end: true, .. } => {
            (change(client, &name, Change::EndRehearsal(true)).await?, show::rehearsal)
        }
        MirrorCommand::Test { name, point, .. } => (rehearse(client, &name, point).await?, show::rehearsal),
        MirrorCommand::Promote(options) => {
            return failover::promote(client, options, as_json).await.map(Shown::from);
        }
        MirrorCommand::Rejoin { name, dry_run } => {
            return failover::rejoin(client, &name, dry_run, as_json).await.map(Shown::from);
        }
        MirrorCommand::Guest { name, guest, point, without } => {
            let request =
                GetMirrorGuestRequest { name, guest, point: point.unwrap_or_default(), translates: true };
            let xml = xsan_transfer::backup::mirrored_definition(client, request, &without).await?;
            return Ok(if as_json {
                json(serde_json::json!({ "xml": xml }))
            } else {
                xml.trim_end().to_owned()
            }
            .into());
        }
        MirrorCommand::Forget { name, point, yes } => {
            if !yes {
                require(&format!("Delete point {point} of mirror {name}, with all its snapshots?"))?;
            }
            (change(client, &name, Change::Forget(point)).await?, show::state)
        }
        MirrorCommand::Delete { name, force, yes } => {
            return delete(client, &name, force, yes, as_json).await.map(Shown::from);
        }
    };
    status
        .left_out
        .iter()
        .for_each(|disk| note(format_args!("warning: {disk} is no volume, and is not mirrored")));
    let view = MirrorView::of(&status);
    Ok(if as_json { json(view) } else { text(&view) }.into())
}

/// Begins a rehearsal whose overlays build on the copies of their backing files.
async fn rehearse(
    client: &ControlClient,
    name: &str,
    point: Option<String>,
) -> Result<MirrorStatus, Failure> {
    let status = change(client, name, Change::Rehearse(point.unwrap_or_default())).await?;
    let copies = Vec::from_iter(status.rehearsal.iter().filter_map(|copy| copy.strip_prefix("volume ")));
    for copy in &copies {
        rehearse_on_copies(client, &super::transfer::monitor(), copy, &copies).await?;
    }
    Ok(status)
}

async fn delete(
    client: &ControlClient,
    name: &str,
    force: bool,
    yes: bool,
    as_json: bool,
) -> Result<String, Failure> {
    let status = client.get_mirror(name).await.about("mirror", name)?;
    if !yes {
        let points = crate::text::count(status.points.len() as u64, "point");
        require(&format!("Delete mirror {name} and its {points} at this site? Its volumes stay."))?;
    }
    client.delete_mirror(name, force).await.about("mirror", name)?;
    Ok(match as_json {
        true => json(serde_json::json!({ "deleted": name })),
        false => format!(
            "mirror {name} deleted at this site; {} keeps its side until it is deleted there",
            status.peer
        ),
    })
}
