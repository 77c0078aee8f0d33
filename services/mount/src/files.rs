//! xsan-mount: mounts a file system of the cluster on this node.
//!
//! It is a client of the file system's service, and reads and writes data through the node's NBD socket.
//! It runs beside the node. While the node or the service restarts, requests wait.
//!
//! - `args`, `background`: the command line, and the start of the process that stays
//! - `requests`: the kernel's requests, which `paths`, `mounted` and `opened` carry out
//! - `awake`: the wait for the next of these
//! - `inodes`, `places`, `mappings`, `own_calls`: the things that the kernel has cached
//! - `view`, `convert`: inodes, attributes, times and errors in the kernel's terms
//! - `snapshots`: the hidden directories `.snap`
//! - `space`: the free space of the cluster

mod args;
mod awake;
mod background;
mod convert;
mod inodes;
mod mappings;
mod mounted;
mod opened;
mod own_calls;
mod paths;
mod places;
mod requests;
mod snapshots;
mod space;
mod view;

use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::{Config, Session, SessionACL};
use rustix::mount::MountFlags;
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use xsan_client::{Disk, DiskError};
use xsan_common::config::{ConfigError, Logging, NodeConfig};
use xsan_common::host::clock;
use xsan_common::logging::{self, LoggingError, output};
use xsan_common::net::sockets::META_SOCKET;
use xsan_common::process::exit;
use xsan_meta_core::files::ROOT;
use xsan_meta_core::proto::{GetInode, Refusal};
use xsan_meta_gateway::{CacheSettings, FileSystem, Gateway, Link, NbdSocket, Place};
use xsan_protocol::error::{Code, Retry};
use xsan_protocol::objects::GATEWAY_OWNER;

pub use args::Args;
use args::Options;
use mounted::Mounted;
use view::View;

use crate::kernel;

/// The type of the mounts.
const KIND: &CStr = c"fuse.xsan";
/// Longest wait for the node, and then for the service. At a boot, both may still be starting.
const START_WAIT: Duration = Duration::from_secs(15);
/// Longest wait for a gateway in another PID namespace to offer a new volume to this process.
const HIDDEN_WAIT: Duration = Duration::from_secs(5);
/// Longest wait for the last writes and the end of the session, after the directory was unmounted.
const STOP_WAIT: Duration = Duration::from_secs(60);
const RETRY: Duration = Duration::from_millis(50);
/// Most threads that take requests from the kernel, and most that carry them out.
const THREADS_MAX: usize = 4;
/// The kernel reads this far ahead of a program that reads a file in order.
const READ_AHEAD_KIB: u32 = 8192;

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("{0}; name the directory of this host's node with --data-dir, or with -o data-dir=DIR")]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Logging(#[from] LoggingError),
    #[error("mount option {0:?} is not known; xsan-mount --help lists the options")]
    Option(String),
    #[error("mount option {0:?} needs a number of seconds from 0 to 10")]
    CacheTime(String),
    #[error("xsan-mount cannot create its process, threads or signal handlers: {0}")]
    System(#[from] io::Error),
    #[error(transparent)]
    Cluster(#[from] Refusal),
    #[error("{}: {source}", directory.display())]
    Mount { directory: PathBuf, source: io::Error },
}

impl Failure {
    fn code(&self) -> Code {
        match self {
            Self::Config(error) => exit::code_of_config(error),
            Self::Logging(error) => error.code(),
            Self::Option(_) | Self::CacheTime(_) => Code::InvalidArgument,
            Self::System(error) => exit::code_of(error, Code::HostShort),
            Self::Cluster(refusal) => refusal.reason(),
            Self::Mount { .. } => Code::MountFailed,
        }
    }
}

/// Mounts the file system. Without `--foreground`, it returns then, and another process serves the directory.
pub fn main(args: &Args) -> ExitCode {
    let result = args.options().and_then(|options| match args {
        Args { is_fake: true, .. } => Ok(ExitCode::SUCCESS),
        _ if options.flags & libc::MS_REMOUNT != 0 => remount(args, &options).map(|()| ExitCode::SUCCESS),
        Args { foreground: false, is_background: false, .. } => Ok(background::start()?),
        _ => run(args, &options).map(|()| ExitCode::SUCCESS),
    });
    result.unwrap_or_else(|failure| {
        output::notes(exit::Report { code: failure.code(), message: &failure });
        ExitCode::from(exit::of_command(failure.code()))
    })
}

/// Whether the newest mount on a directory is that of this file system.
fn is_mounted(source: &str, directory: &Path) -> io::Result<bool> {
    let escape = |byte: &u8| match byte {
        b' ' | b'\t' | b'\n' | b'\\' => format!("\\{byte:03o}").into_bytes(),
        _ => vec![*byte],
    };
    let place = Vec::from_iter(directory.as_os_str().as_encoded_bytes().iter().flat_map(escape));
    let table = std::fs::read("/proc/self/mounts")?;
    let mut mounts =
        table.split(|byte| *byte == b'\n').map(|line| Vec::from_iter(line.split(|byte| *byte == b' ')));
    let newest = mounts.rfind(|fields| fields.get(1) == Some(&&place[..]));
    // `home` and `home:/` are the same.
    let plain = |source: &[u8]| source.strip_suffix(b":/").unwrap_or(source).to_vec();
    let source = plain(&Vec::from_iter(source.as_bytes().iter().flat_map(escape)));
    Ok(newest.is_some_and(|fields| plain(fields[0]) == source && fields.get(2) == Some(&KIND.to_bytes())))
}

/// Changes the options of a mount. Only the kernel knows them.
fn remount(args: &Args, options: &Options) -> Result<(), Failure> {
    let change = || {
        let directory = std::fs::canonicalize(&args.directory)?;
        if !is_mounted(args.source(), &directory)? {
            return Err(io::Error::other(format!("file system {} is not mounted there", args.source())));
        }
        mount(args.source(), &directory, options.flags, String::new())
    };
    change().map_err(|source| Failure::Mount { directory: args.directory.clone(), source })
}

/// Each mount has its own file: beside those of the node, or else in its data directory.
fn log_of(config: &NodeConfig, directory: &Path) -> io::Result<Logging> {
    let folder = config.logging.file.as_deref().and_then(Path::parent).unwrap_or(&config.cluster.data_dir);
    let name: String = directory.to_string_lossy().replace('/', "-").chars().take(60).collect();
    let file = Some(std::path::absolute(folder.join(format!("files{name}.log")))?);
    Ok(Logging { file, ..config.logging.clone() })
}

fn run(args: &Args, options: &Options) -> Result<(), Failure> {
    let config = NodeConfig::load(&std::path::absolute(&options.data_dir)?)?;
    let unusable = |source| Failure::Mount { directory: args.directory.clone(), source };
    kernel::detach_dead(&args.directory).map_err(unusable)?;
    let directory = std::fs::canonicalize(&args.directory).map_err(unusable)?;
    // FUSE would also cover a file.
    std::fs::read_dir(&directory).map_err(unusable)?;
    if is_mounted(args.source(), &directory).map_err(unusable)? {
        return Err(unusable(io::Error::other(format!(
            "file system {} is mounted there already",
            args.source()
        ))));
    }
    let log = if args.foreground {
        Logging { file: None, ..config.logging.clone() }
    } else {
        log_of(&config, &directory)?
    };
    let _log = logging::init(&log, logging::Process::Node)?;
    xsan_common::process::writeback::serve();
    let threads = std::thread::available_parallelism().map_or(1, usize::from).clamp(2, THREADS_MAX);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build()?;
    let result = runtime.block_on(async {
        let trust = crate::node::trust(&config)?;
        let files = connect(&config, &trust, args, options, &directory).await?;
        let served = async {
            if !is_seen_by_node(&config, &files).await {
                let reason = "the node cannot see this process; give both one namespace of process ids";
                return Err(unusable(io::Error::other(reason)));
            }
            let view = View {
                directory: directory.clone(),
                root: find_root(&files, args).await?,
                path: args.path().map(|name| name.to_owned().into()).collect(),
                generation: files.record.identity() as u32,
                own_generation: xsan_common::host::random::number() as u32,
                shows_snapshots: options.shows_snapshots && !files.record.is_snapshot(),
                attributes_valid: options.attributes_valid,
            };
            let control = crate::node::client(&config, trust);
            let mounted = Mounted::new(files.clone(), control, view).await;
            let mut fuse = Config::default();
            (fuse.n_threads, fuse.clone_fd) = (Some(threads), true);
            let device = attach(args.source(), &directory, options.flags).map_err(unusable)?;
            let session = Session::from_fd(
                requests::Requests::new(Arc::clone(&mounted), awake::Awake::new(device.try_clone()?)),
                device,
                SessionACL::All,
                fuse,
            );
            let session = session.inspect_err(|_| drop(kernel::detach(&directory))).map_err(unusable)?;
            serve(session, &mounted, &directory, args.is_background).await
        };
        let result = served.await;
        // A mount that has failed has a session too. It would count as mounted, and then be fenced.
        if timeout(STOP_WAIT, files.leave()).await.is_err() {
            tracing::error!(
                code = Code::Timeout.number(),
                "the service does not answer; writes after the last sync may be lost"
            );
        }
        result.inspect(|()| tracing::info!("unmounted"))
    });
    runtime.shutdown_background();
    result
}

/// Returns the file system once its service has answered.
async fn connect(
    config: &NodeConfig,
    trust: &xsan_trust::Trust,
    args: &Args,
    options: &Options,
    directory: &Path,
) -> Result<FileSystem, Failure> {
    // The answer to a lookup has attributes too.
    let (name, length) = (args.name(), options.names_valid.min(options.attributes_valid));
    let link = Link::new(&config.cluster.data_dir.join(META_SOCKET))?.with_trust(trust);
    let place = Place {
        // This id outlasts a recovery, and so does the mount.
        cluster: config.cluster_id_of_stores().digest(),
        node: config.numeric_id.0,
        run: 0,
        mount_point: directory.to_string_lossy().into_owned(),
        mounted_path: args.path().flat_map(|name| ["/", name]).collect(),
        cache: (length.as_millis() > 0).then_some(CacheSettings { length, clock: clock::since_boot }),
    };
    let volumes = Arc::new(NbdSocket(config.cluster.nbd_socket()));
    let (gateway, started) = (Gateway::new(place, link.clone(), None, volumes), Instant::now());
    tokio::spawn(async move {
        loop {
            if link.report(None, Vec::new()).await.is_err() {
                sleep(RETRY).await;
            }
        }
    });
    let absent = |_| {
        Refusal::because(Code::ServiceAbsent, format!("file system {name}"), "its service does not answer")
    };
    let files = loop {
        // A snapshot is found only with its service.
        match timeout(2 * START_WAIT, gateway.file_system(name)).await.map_err(absent)? {
            Err(refusal) if refusal.reason().retry() != Retry::Never && started.elapsed() < START_WAIT => {
                sleep(RETRY).await
            }
            found => break found?,
        }
    };
    timeout(START_WAIT, files.inode(GetInode { inode: ROOT })).await.map_err(absent)??;
    Ok(files)
}

/// Returns the directory that the mount shows.
async fn find_root(files: &FileSystem, args: &Args) -> Result<u64, Refusal> {
    let mut directory = ROOT;
    for name in args.path() {
        let found = files.look_up(directory, &name.to_owned().into()).await.map(|found| found.inode);
        let found = found.map_err(|refusal| Refusal::because(refusal.reason(), args.source(), refusal))?;
        if !found.is_directory() {
            return Err(Refusal::because(
                Code::NotADirectory,
                args.source(),
                format!("{name} is not a directory"),
            ));
        }
        directory = found.id;
    }
    Ok(directory)
}

/// The node hides the volumes of file systems from other clients, so all reads and writes would wait.
async fn is_seen_by_node(config: &NodeConfig, files: &FileSystem) -> bool {
    let socket = config.cluster.nbd_socket();
    let node = UnixStream::connect(&socket)
        .await
        .and_then(|stream| stream.peer_cred())
        .ok()
        .and_then(|peer| peer.pid());
    let namespace =
        |process: &dyn std::fmt::Display| std::fs::read_link(format!("/proc/{process}/ns/pid")).ok();
    if node.is_none_or(|pid| pid != 0 && namespace(&pid) == namespace(&"self")) {
        return true;
    }
    // The node may be in an outer namespace. A new volume takes a moment to reach its gateway.
    let (export, started) = (format!("{}~{GATEWAY_OWNER}", files.record.data_name()), Instant::now());
    while started.elapsed() < HIDDEN_WAIT {
        match timeout(HIDDEN_WAIT, Disk::open_here(&socket, &export)).await {
            Ok(Err(DiskError::NotFound(_))) => sleep(10 * RETRY).await,
            _ => return true,
        }
    }
    false
}

/// Mounts the directory. fuser would unmount it again at its end, when a later mount may be there.
fn attach(name: &str, directory: &Path, flags: libc::c_ulong) -> io::Result<OwnedFd> {
    let device = std::fs::File::options().read(true).write(true).open("/dev/fuse");
    let device = device.map_err(|error| io::Error::new(error.kind(), format!("/dev/fuse: {error}")))?;
    let options = format!(
        "fd={},rootmode=40000,user_id=0,group_id=0,default_permissions,allow_other",
        device.as_raw_fd()
    );
    mount(name, directory, flags, options).map(|()| device.into())
}

fn mount(name: &str, directory: &Path, flags: libc::c_ulong, options: String) -> io::Result<()> {
    let flags = MountFlags::from_bits_retain(flags.try_into().expect("the flags of mount(2) have 32 bits"));
    Ok(rustix::mount::mount(name, directory, KIND, flags, CString::new(options)?.as_c_str())?)
}

fn read_further_ahead(directory: &Path) -> io::Result<()> {
    let device = std::fs::metadata(directory)?.dev();
    let path = format!("/sys/class/bdi/{}:{}/read_ahead_kb", libc::major(device), libc::minor(device));
    std::fs::write(path, READ_AHEAD_KIB.to_string())
}

/// Returns when the directory is unmounted, and its last file is closed.
async fn serve(
    session: Session<requests::Requests>,
    mounted: &Mounted,
    directory: &Path,
    is_background: bool,
) -> Result<(), Failure> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let mut hangup = signal(SignalKind::hangup())?;
    mounted.inodes.connect(session.notifier());
    let (mut served, path) = (spawn_blocking(|| session.run()), directory.to_owned());
    if let Ok(Err(error)) = spawn_blocking(move || read_further_ahead(&path)).await {
        tracing::warn!(%error, "the kernel reads only 128 KiB ahead, so large files are read slowly");
    }
    tracing::info!(directory = %directory.display(), "{} is mounted", mounted.files.record.describe());
    if is_background {
        background::on_ready()?;
    }
    let (mut is_attached, mut is_lost) = (true, false);
    let result = loop {
        tokio::select! {
            result = &mut served => break result.map_err(io::Error::other).flatten(),
            _ = hangup.recv() => {
                logging::reopen();
                continue;
            }
            refusal = mounted.files.stay(), if is_attached && !is_lost => {
                is_lost = matches!(refusal.reason(), Code::StoreDataLost | Code::Standby);
                let code = if is_lost { refusal.reason() } else { Code::FileSystemNotFound }.number();
                tracing::error!(code, "{} cannot be used any more: {refusal}", mounted.files.record.describe());
                // Without the mount, programs would write to the directory below it.
                if is_lost {
                    continue;
                }
            }
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        // Another file system may be there by now, so this happens once.
        if std::mem::take(&mut is_attached) {
            tracing::info!("unmounting; files that are open stay usable until they are closed");
            kernel::detach(directory)
                .map_err(|source| Failure::Mount { directory: directory.to_owned(), source })?;
        }
    };
    mounted.opened.close_all();
    Ok(result?)
}
