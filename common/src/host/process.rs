//! Recognises the process behind a connection or an open file, from `/proc`.
//!
//! xsan-control and xsan-pool use it to tell guests from other clients.
//! A process can claim any command line. So this prevents mistakes, and is no access control.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::LazyLock;

use xsan_formats::checksum::crc32c;

/// The kind of a client's process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Program {
    /// A QEMU that libvirt has started.
    Guest(Qemu),
    /// xsan-pool, which opens volumes for other processes.
    PoolServer,
    /// Any other process, or one that cannot be seen.
    Other,
}

/// The process of a guest.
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

/// Whether libvirt has recorded this very process as the guest with its name.
pub fn is_of_libvirt(Qemu { pid, name, .. }: &Qemu) -> bool {
    use std::os::unix::fs::MetadataExt;
    let read = |path: String| fs::read_to_string(path).ok();
    // Without a user namespace, only root can have given it other mounts or numbers of processes.
    let has_own_users = read(format!("/proc/{pid}/uid_map")) != read("/proc/self/uid_map".to_owned());
    let status = read(format!("/proc/{pid}/status")).unwrap_or_default();
    let own_pid = status.lines().find_map(|line| line.strip_prefix("NSpid:")?.split_whitespace().last());
    // A node that is not root cannot look into the mounts of the guest, and has those of libvirtd.
    let files = [format!("/proc/{pid}/root"), String::new()]
        .map(|root| format!("{root}/run/libvirt/qemu/{name}.pid"));
    let recorded = files
        .into_iter()
        .find(|file| fs::symlink_metadata(file).is_ok_and(|found| found.is_file() && found.uid() == 0));
    !has_own_users
        && !name.contains('/')
        && own_pid.is_some()
        && recorded.and_then(read).as_deref().map(str::trim) == own_pid
}

impl Program {
    /// Recognises a process by its id, or by that of one of its threads.
    pub fn of(thread: u32) -> Self {
        let line = command_line(thread);
        let arguments: Vec<&str> = line.split('\0').collect();
        if program_in(&arguments) == "xsan-pool" {
            return Self::PoolServer;
        }
        guest_in(&arguments)
            .and_then(|guest| Qemu::of(thread, &arguments, guest))
            .map_or(Self::Other, Self::Guest)
    }
}

impl Qemu {
    fn of(thread: u32, arguments: &[&str], (uuid, name): (String, String)) -> Option<Self> {
        let status = fs::read(format!("/proc/{thread}/status")).ok()?;
        let status = String::from_utf8_lossy(&status);
        let pid = status.lines().find_map(|line| line.strip_prefix("Tgid:"))?.trim().parse().ok()?;
        let is_incoming = value_in(arguments, "-incoming").is_some();
        Some(Self { pid, run: run_of(pid).ok()??, uuid, name, is_incoming })
    }
}

/// Recognises a QEMU with a guest that libvirt has not started, by the id of one of its threads.
pub fn other_qemu(thread: u32) -> Option<Qemu> {
    let line = command_line(thread);
    let arguments: Vec<&str> = line.split('\0').collect();
    Qemu::of(thread, &arguments, other_guest_in(&arguments)?)
}

/// Whether a thread belongs to a QEMU with a guest, of any manager.
pub fn is_guest(thread: u32) -> bool {
    let line = command_line(thread);
    let arguments: Vec<&str> = line.split('\0').collect();
    guest_in(&arguments).or_else(|| other_guest_in(&arguments)).is_some()
}

/// Whether a thread belongs to a swtpm whose arguments name this guest.
pub fn is_tpm_of(thread: u32, uuid: &str) -> bool {
    let line = command_line(thread);
    program_in(&Vec::from_iter(line.split('\0'))) == "swtpm" && line.contains(uuid)
}

/// Empty if the process cannot be seen.
fn command_line(thread: u32) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/{thread}/cmdline")).unwrap_or_default()).into_owned()
}

fn program_in<'a>(arguments: &[&'a str]) -> &'a str {
    arguments[0].rsplit('/').next().unwrap_or_default()
}

/// QEMU takes each option also with a second dash.
fn value_in<'a>(arguments: &[&'a str], option: &str) -> Option<&'a str> {
    let is_option = |argument: &str| argument == option || argument.strip_prefix('-') == Some(option);
    arguments.windows(2).find(|pair| is_option(pair[0])).map(|pair| pair[1])
}

/// The first part of the value of `-name`. A comma in it is written twice.
fn name_in(options: &str) -> String {
    options.replace(",,", "\0").split(',').next().unwrap_or_default().replace('\0', ",")
}

/// Returns the id that a guest has on each host, which may be empty, and its name. Proxmox passes `-id 100`.
fn other_guest_in(arguments: &[&str]) -> Option<(String, String)> {
    let (program, value) = (program_in(arguments), |option| value_in(arguments, option));
    let name = match (value("-id"), value("-name")) {
        _ if !is_qemu(program) || guest_in(arguments).is_some() => return None,
        (Some(id), _) => format!("VM {id}"),
        (None, Some(options)) => name_in(options.strip_prefix("guest=").unwrap_or(options)),
        (None, None) => program.to_owned(),
    };
    Some((value("-id").or_else(|| value("-uuid")).unwrap_or_default().to_owned(), name))
}

/// Returns UUID and name from libvirt's arguments: `-name guest=web-7,debug-threads=on -uuid …`.
fn guest_in(arguments: &[&str]) -> Option<(String, String)> {
    let name = name_in(value_in(arguments, "-name")?.strip_prefix("guest=")?);
    Some((value_in(arguments, "-uuid")?.to_owned(), name))
}

/// Returns all guests of libvirt whose processes can be seen, by ascending process id.
pub fn guests() -> Vec<Qemu> {
    ids_in(Path::new("/proc")).filter_map(libvirt_qemu).collect()
}

/// The name of a QEMU's guest, of any manager.
pub fn guest_name(pid: u32) -> Option<String> {
    libvirt_qemu(pid).or_else(|| other_qemu(pid)).map(|qemu| qemu.name)
}

/// The one NUMA node to which a process is confined, by its memory or else by the cores of its main thread.
pub fn numa_node(pid: u32) -> Option<usize> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let list = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(super::cores::parse_list);
    match list("Mems_allowed_list:")?[..] {
        [only] => Some(only),
        ref nodes => {
            let threads = list("Cpus_allowed_list:")?;
            nodes.iter().copied().find(|node| {
                let own =
                    super::cores::list_in(Path::new(&format!("/sys/devices/system/node/node{node}/cpulist")));
                threads.iter().all(|thread| own.contains(thread))
            })
        }
    }
}

/// Whether this is the name of a program that runs guests.
pub fn is_qemu(program: &str) -> bool {
    program.starts_with("qemu-system-") || ["kvm", "qemu-kvm"].contains(&program)
}

fn libvirt_qemu(pid: u32) -> Option<Qemu> {
    if let Program::Guest(qemu) = Program::of(pid) { Some(qemu) } else { None }
}

/// The processes or threads in a directory of `/proc`.
pub fn ids_in(directory: &Path) -> impl Iterator<Item = u32> + use<> {
    fs::read_dir(directory)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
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

/// The real paths of the files that a process has open. It makes no call on these files.
pub fn open_files(pid: u32) -> impl Iterator<Item = std::path::PathBuf> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    descriptors.filter_map(|entry| fs::read_link(entry.path()).ok())
}

/// Whether a process has a file open whose real path ends with these names.
pub fn has_open(pid: u32, names: &str) -> bool {
    open_files(pid).any(|path| path.ends_with(names))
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
    fn any_other_qemu_is_a_guest_too() {
        let guest = |line: &str| other_guest_in(&Vec::from_iter(line.split(' ')));
        assert_eq!(
            guest("/usr/bin/kvm -id 100 -name web,debug-threads=on"),
            Some(("100".into(), "VM 100".into()))
        );
        assert_eq!(guest("qemu-system-aarch64 --name c1 --uuid 12-34"), Some(("12-34".into(), "c1".into())));
        assert_eq!(guest("qemu-kvm"), Some((String::new(), "qemu-kvm".into())));
        assert_eq!((guest("qemu-img convert"), guest("kvm -name guest=a -uuid 12-34")), (None, None));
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
