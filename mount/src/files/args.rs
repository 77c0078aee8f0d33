//! The command line of xsan-mount. It is also that of a helper of mount(8), so that fstab can name a file system.

use std::path::PathBuf;

use clap::Parser;
use xsan_protocol::objects::is_file_snapshot;

use super::Failure;

const EXAMPLES: &str = "\
Examples:
  xsan-mount home /mnt/home
  xsan-mount home /mnt/home -o ro --data-dir /srv/xsan
  xsan-mount home@monday /mnt/monday
  umount /mnt/home

With a link /sbin/mount.xsan to this program, /etc/fstab may have the line
  home /mnt/home xsan _netdev,x-systemd.after=xsan-node.service 0 0";

/// The options that set a flag of mount(2), and that clear it.
const FLAGS: [(&str, &str, libc::c_ulong); 5] = [
    ("ro", "rw", libc::MS_RDONLY),
    ("nosuid", "suid", libc::MS_NOSUID),
    ("nodev", "dev", libc::MS_NODEV),
    ("noexec", "exec", libc::MS_NOEXEC),
    ("sync", "async", libc::MS_SYNCHRONOUS),
];
/// Options of fstab that mean nothing here. Reads never change the time of access.
const IGNORED: [&str; 10] = [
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
];

/// Mounts a file system of the cluster, and returns once it is mounted.
///
/// The host must run a node, with or without disks. The program needs root.
#[derive(Clone, Debug, Parser)]
#[command(name = "xsan-mount", version, after_help = EXAMPLES)]
pub struct Args {
    /// Name of the file system, or FILE_SYSTEM@SNAPSHOT, which is read-only
    #[arg(value_name = "FILE_SYSTEM")]
    pub(super) name: String,
    /// Directory on which it is mounted
    pub(super) directory: PathBuf,
    /// Data directory of this host's node
    #[arg(long, value_name = "DIR", default_value = "/var/lib/xsan")]
    data_dir: PathBuf,
    /// Mount options: ro, suid, dev, noexec, sync, their opposites, remount, and data-dir=DIR [default: rw,nosuid,nodev]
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
}

impl Args {
    pub(super) fn options(&self) -> Result<Options, Failure> {
        let flags = libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOATIME;
        let mut options = Options { data_dir: self.data_dir.clone(), flags };
        for option in self.options.iter().map(String::as_str) {
            if let Some((set, _, flag)) =
                FLAGS.iter().find(|(set, unset, _)| [*set, *unset].contains(&option))
            {
                options.flags = if option == *set { options.flags | flag } else { options.flags & !flag };
            } else if option == "remount" {
                options.flags |= libc::MS_REMOUNT;
            } else if let Some(directory) = option.strip_prefix("data-dir=") {
                options.data_dir = directory.into();
            } else if !(self.is_sloppy || IGNORED.contains(&option) || option.starts_with("x-")) {
                return Err(Failure::Option(option.to_owned()));
            }
        }
        if is_file_snapshot(&self.name) {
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
        let wanted = Options { data_dir: "/srv/x".into(), flags: libc::MS_NODEV | libc::MS_NOATIME };
        let line = "mount.xsan home /mnt -n -v -o ro,suid,_netdev,x-systemd.automount,data-dir=/srv/x,rw";
        assert_eq!(options(line), Ok(wanted));
        assert!(options("xsan-mount home /mnt -o soft").unwrap_err().contains("\"soft\" is not known"));
        assert!(options("mount.xsan home /mnt -s -o soft").is_ok());
    }
}
