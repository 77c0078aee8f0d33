//! Recognises the process behind a connection or an open file, from `/proc`.
//!
//! xsan-control and xsan-pool use it to tell guests of libvirt from other clients.
//! A process can claim any command line. So this prevents mistakes, and is no access control.

use std::fs;
use std::io;
use std::sync::LazyLock;

use xsan_protocol::checksum::crc32c;

/// The kind of a client's process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Program {
    Guest(Qemu),
    /// xsan-pool, which opens volumes for other processes.
    PoolServer,
    /// Any other process, or one that cannot be seen.
    Other,
}

/// A QEMU that libvirt has started.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Qemu {
    pub pid: u32,
    /// See [`run_of`].
    pub run: u64,
    pub uuid: String,
    pub name: String,
    /// Whether it was started to receive a guest that migrates or was saved.
    pub is_incoming: bool,
}

impl Program {
    /// Recognises a process by its id, or by that of one of its threads.
    pub fn of(thread: u32) -> Self {
        let Ok(line) = fs::read(format!("/proc/{thread}/cmdline")) else { return Self::Other };
        let line = String::from_utf8_lossy(&line);
        let arguments: Vec<&str> = line.split('\0').collect();
        if arguments[0].rsplit('/').next() == Some("xsan-pool") {
            return Self::PoolServer;
        }
        let qemu = guest_in(&arguments).and_then(|(uuid, name)| {
            let status = fs::read_to_string(format!("/proc/{thread}/status")).ok()?;
            let pid = status.lines().find_map(|line| line.strip_prefix("Tgid:"))?.trim().parse().ok()?;
            Some(Qemu {
                pid,
                run: run_of(pid).ok()??,
                uuid,
                name,
                is_incoming: arguments.contains(&"-incoming"),
            })
        });
        qemu.map_or(Self::Other, Self::Guest)
    }
}

/// Returns UUID and name from libvirt's arguments: `-name guest=web-7,debug-threads=on -uuid …`.
fn guest_in(arguments: &[&str]) -> Option<(String, String)> {
    let value = |option: &str| arguments.windows(2).find(|pair| pair[0] == option).map(|pair| pair[1]);
    // A comma in the name is written twice.
    let options = value("-name")?.strip_prefix("guest=")?.replace(",,", "\0");
    let name = options.split(',').next()?.replace('\0', ",");
    Some((value("-uuid")?.to_owned(), name))
}

/// Returns all guests of libvirt whose processes can be seen, by ascending process id.
pub fn guests() -> Vec<Qemu> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter_map(|pid| if let Program::Guest(qemu) = Program::of(pid) { Some(qemu) } else { None })
        .collect()
}

/// Returns a number that distinguishes a process from all others that had its id, also before a reboot.
/// `None`: the process has ended.
///
/// # Errors
/// That is unknown, for example for lack of descriptors.
pub fn run_of(pid: u32) -> io::Result<Option<u64>> {
    match fs::read(format!("/proc/{pid}/stat")) {
        Ok(stat) => Ok(run_in(pid, &String::from_utf8_lossy(&stat))),
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ESRCH)) => Ok(None),
        Err(error) => Err(error),
    }
}

fn run_in(pid: u32, stat: &str) -> Option<u64> {
    // The name before these fields may contain any character.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let (state, threads, started) = (*fields.first()?, *fields.get(17)?, *fields.get(19)?);
    // Other threads may outlast the first one.
    (state != "Z" || threads != "1").then(|| run_number(pid, started))
}

/// Returns the id of a process's parent, unless the process has ended or that cannot be seen.
pub fn parent_of(pid: u32) -> Option<u32> {
    let status = fs::read(format!("/proc/{pid}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    status
        .lines()
        .find_map(|line| line.strip_prefix("PPid:"))?
        .trim()
        .parse()
        .ok()
        .filter(|parent| *parent != 0)
}

/// Whether a process has a file open whose real path ends with these names. It makes no call on that file.
pub fn has_open(pid: u32, names: &str) -> bool {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    descriptors.filter_map(|entry| fs::read_link(entry.path()).ok()).any(|path| path.ends_with(names))
}

/// Combines an id and a text with the present boot of the host. The result is never 0.
pub fn run_number(id: u32, text: &str) -> u64 {
    static BOOT: LazyLock<String> =
        LazyLock::new(|| fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default());
    (u64::from(crc32c(format!("{}{text}", *BOOT).as_bytes())) << 32 | u64::from(id)).max(1)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn only_libvirts_arguments_name_a_guest() {
        let line =
            ["/usr/bin/qemu-system-x86_64", "-name", "guest=a,,b c,debug-threads=on", "-S", "-uuid", "12-34"];
        assert_eq!(guest_in(&line), Some(("12-34".into(), "a,b c".into())));
        assert_eq!(guest_in(&["qemu-system-x86_64", "-name", "web-7", "-uuid", "12-34"]), None);
        assert_eq!(guest_in(&line[..5]), None);
        assert_eq!((Program::of(std::process::id()), Program::of(0)), (Program::Other, Program::Other));
    }

    #[test]
    fn a_run_lasts_as_long_as_its_process() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let run_of = |pid| run_of(pid).unwrap();
        let run = run_of(child.id());
        assert!(run.is_some() && run == run_of(child.id()) && run != run_of(std::process::id()));
        assert_eq!(parent_of(child.id()), Some(std::process::id()));
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(run_of(child.id()), None);
    }
}
