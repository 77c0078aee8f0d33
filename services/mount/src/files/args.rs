//! The command line of xsan-mount. It is also that of a helper of mount(8), so that fstab can name a file system.

use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use xsan_meta_core::limits::NAME_LEASE_MAX;
use xsan_protocol::objects::is_file_snapshot;

use super::Failure;

const EXAMPLES: &str = "\
Examples:
  xsan-mount home /mnt/home
  xsan-mount home /mnt/home -o ro --data-dir /srv/xsan
  xsan-mount home:/anna /mnt/anna
  xsan-mount home@monday /mnt/monday
  umount /mnt/home

With the links /sbin/mount.xsan and /sbin/mount.fuse.xsan to this program, /etc/fstab may have the line
  home:/ /mnt/home xsan _netdev,x-systemd.after=xsan-node.service 0 0";

/// The options that set a flag of mount(2), and that clear it.
const FLAGS: [(&str, &str, libc::c_ulong); 5] = [
    ("ro", "rw", libc::MS_RDONLY),
    ("nosuid", "suid", libc::MS_NOSUID),
    ("nodev", "dev", libc::MS_NODEV),
    ("noexec", "exec", libc::MS_NOEXEC),
    ("sync", "async", libc::MS_SYNCHRONOUS),
];
/// The default time for which names and attributes are cached, and the longest.
const CACHE_TIME: Duration = Duration::from_secs(1);
const CACHE_TIME_MAX: Duration = NAME_LEASE_MAX;
/// Options that mean nothing here: those of fstab, and those that a remount takes from the kernel's table.
/// Reads never change the time of access.
const IGNORED: [&str; 13] = [
    "",
    "defaults",
    "auto",
    "noauto",
    "_netdev",
    "nofail",
    "noatime",
    "nodiratime",
    "relatime",
    "allow_other",
    "default_permissions",
    "user_id=0",
    "group_id=0",
];

/// Mounts a file system of the cluster, and returns once it is mounted.
///
/// The host must run a node, with or without disks. The program needs root.
#[derive(Clone, Debug, Parser)]
#[command(name = "xsan-mount", version, after_help = EXAMPLES)]
pub struct Args {
    /// Name of the file system, or FILE_SYSTEM@SNAPSHOT, which is read-only. With :/PATH, a directory of it
    #[arg(value_name = "FILE_SYSTEM")]
    source: String,
    /// Directory on which it is mounted
    pub(super) directory: PathBuf,
    /// Data directory of this host's node
    #[arg(long, value_name = "DIR", default_value = "/var/lib/xsan")]
    data_dir: PathBuf,
    /// Mount options: ro, suid, dev, noexec, sync, nosnap, their opposites, remount, data-dir=DIR, and name-cache=SECONDS and attribute-cache=SECONDS, from 0 to 10 [default: rw,nosuid,nodev,snap,name-cache=1,attribute-cache=1]
    #[arg(short, long = "options", value_name = "OPTION,...", value_delimiter = ',')]
    options: Vec<String>,
    /// Stay until the directory is unmounted, and log to stderr
    #[arg(long)]
    pub(super) foreground: bool,
    /// This is the process that stays
    #[arg(long = "background", hide = true)]
    pub(super) is_background: bool,
    /// From mount(8): do not mount
    #[arg(short = 'f', hide = true)]
    pub(super) is_fake: bool,
    /// From mount(8): ignore unknown options
    #[arg(short = 's', hide = true)]
    is_sloppy: bool,
    /// From mount(8): it has no meaning here
    #[arg(short = 'n', short_alias = 'v', hide = true, action = clap::ArgAction::Count)]
    ignored: u8,
}

/// The mount options, after the later ones have replaced the earlier ones.
#[derive(Debug, PartialEq, Eq)]
pub struct Options {
    pub data_dir: PathBuf,
    /// Those of mount(2).
    pub flags: libc::c_ulong,
    pub names_valid: Duration,
    pub attributes_valid: Duration,
    /// Whether each directory has a `.snap`.
    pub shows_snapshots: bool,
}

fn cache_time(option: &str, seconds: &str) -> Result<Duration, Failure> {
    let time = seconds.parse().ok().and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    time.filter(|time| *time <= CACHE_TIME_MAX).ok_or_else(|| Failure::CacheTime(option.to_owned()))
}

impl Args {
    /// The source in the kernel's table of mounts.
    ///
    /// mount(8) turns the name `home` into a path, if its working directory has such a file. At a boot that is `/home`.
    pub(super) fn source(&self) -> &str {
        let name = self.source.rsplit_once('/').filter(|_| self.source.starts_with('/'));
        name.map_or(&self.source, |(_, name)| name)
    }

    /// The name of the file system or snapshot.
    pub(super) fn name(&self) -> &str {
        self.source().split_once(':').map_or(self.source(), |(name, _)| name)
    }

    /// The names on the way to its directory that is mounted.
    pub(super) fn path(&self) -> impl Iterator<Item = &str> {
        let path = self.source().split_once(':').unwrap_or_default().1;
        path.split('/').filter(|name| !["", "."].contains(name))
    }

    pub(super) fn options(&self) -> Result<Options, Failure> {
        let flags = libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOATIME;
        let mut options = Options {
            data_dir: self.data_dir.clone(),
            flags,
            names_valid: CACHE_TIME,
            attributes_valid: CACHE_TIME,
            shows_snapshots: true,
        };
        for option in self.options.iter().map(String::as_str) {
            if let Some((set, _, flag)) =
                FLAGS.iter().find(|(set, unset, _)| [*set, *unset].contains(&option))
            {
                options.flags = if option == *set { options.flags | flag } else { options.flags & !flag };
            } else if ["snap", "nosnap"].contains(&option) {
                options.shows_snapshots = option == "snap";
            } else if option == "remount" {
                options.flags |= libc::MS_REMOUNT;
            } else if let Some(directory) = option.strip_prefix("data-dir=") {
                options.data_dir = directory.into();
            } else if let Some(seconds) = option.strip_prefix("name-cache=") {
                options.names_valid = cache_time(option, seconds)?;
            } else if let Some(seconds) = option.strip_prefix("attribute-cache=") {
                options.attributes_valid = cache_time(option, seconds)?;
            } else if !(self.is_sloppy || IGNORED.contains(&option) || option.starts_with("x-")) {
                return Err(Failure::Option(option.to_owned()));
            }
        }
        if is_file_snapshot(self.name()) {
            options.flags |= libc::MS_RDONLY;
        }
        Ok(options)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(line: &str) -> Result<Options, String> {
        Args::parse_from(line.split(' ')).options().map_err(|failure| failure.to_string())
    }

    #[test]
    fn a_line_of_fstab_is_understood() {
        let wanted = Options {
            data_dir: "/srv/x".into(),
            flags: libc::MS_NODEV | libc::MS_NOATIME,
            names_valid: CACHE_TIME / 2,
            attributes_valid: CACHE_TIME,
            shows_snapshots: true,
        };
        let line = "mount.xsan home /mnt -n -v -o ro,suid,_netdev,x-systemd.automount,data-dir=/srv/x,rw,name-cache=0.5";
        assert_eq!(options(line), Ok(wanted));
        assert!(options("xsan-mount home /mnt -o soft").unwrap_err().contains("\"soft\" is not known"));
        assert!(options("mount.xsan home /mnt -s -o soft").is_ok());
        for wrong in ["11", "-1", "nan", "1s", ""] {
            let refusal = options(&format!("xsan-mount home /mnt -o attribute-cache={wrong}")).unwrap_err();
            assert!(refusal.contains("from 0 to 10"), "{refusal}");
        }
    }

    #[test]
    fn a_source_names_a_file_system_and_a_directory() {
        let sources = [
            ("home", "home", ""),
            ("/home", "home", ""),
            ("home:/", "home", ""),
            ("a@b:/c//./d:e/", "a@b", "c d:e"),
        ];
        for (source, name, path) in sources {
            let args = Args::parse_from(["xsan-mount", source, "/mnt"]);
            assert_eq!((args.name(), &*Vec::from_iter(args.path()).join(" ")), (name, path));
        }
    }
}
