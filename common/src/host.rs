//! Facts about the host of this process: its kind, memory, addresses and clock, and where XSAN's programs are.

pub mod accounts;
pub mod clock;
pub mod cores;
pub mod disks;
pub mod findings;
pub mod nearness;
pub mod process;
pub mod random;
pub mod space;

use std::env;
use std::ffi::CStr;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

/// Whether this process runs in a container of Docker, podman, Kubernetes or systemd.
pub fn is_container() -> bool {
    let marks = ["/.dockerenv", "/run/.containerenv", "/run/systemd/container"];
    marks.iter().any(|mark| Path::new(mark).exists())
        || ["container", "KUBERNETES_SERVICE_HOST"].iter().any(|name| env::var_os(name).is_some())
}

/// How the operator allows a node to lock more memory.
pub fn memlock_remedy() -> &'static str {
    if is_container() {
        "give the container the capability IPC_LOCK"
    } else {
        "set LimitMEMLOCK=infinity in the unit of the service"
    }
}

/// Finds a program in the directory of this one, else in PATH.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let own = env::current_exe().ok().and_then(|path| Some(path.parent()?.to_owned()));
    let path = env::var_os("PATH").unwrap_or_default();
    own.into_iter()
        .chain(env::split_paths(&path))
        .map(|directory| directory.join(name))
        .find(|path| path.is_file())
}

/// A line of `/proc/meminfo` in bytes, such as `MemTotal`. 0: the kernel does not report it.
pub fn memory_bytes(line: &str) -> u64 {
    let text = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let kib =
        text.lines().find_map(|text| text.strip_prefix(line)?.strip_prefix(':')?.trim().strip_suffix(" kB"));
    kib.and_then(|kib| kib.parse::<u64>().ok()).unwrap_or_default() * 1024
}

/// The memory that this process may use: that of the host, or the lowest limit of its control groups.
pub fn memory_limit() -> u64 {
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let host = Some(memory_bytes("MemTotal")).filter(|bytes| *bytes > 0);
    group_limits(&groups, Path::new("/sys/fs/cgroup")).chain(host).min().unwrap_or(u64::MAX)
}

/// The memory limits of the control groups in the text of `/proc/self/cgroup`, and of their ancestors.
fn group_limits(groups: &str, root: &Path) -> impl Iterator<Item = u64> {
    let files = groups.lines().filter_map(|line| match line.split_once(':')?.1.split_once(":/")? {
        ("", path) => Some((path, "", "memory.max")),
        ("memory", path) => Some((path, "memory", "memory.limit_in_bytes")),
        _ => None,
    });
    let files = files.flat_map(move |(path, tree, file)| {
        Path::new(path).ancestors().map(move |group| root.join(tree).join(group).join(file))
    });
    files.filter_map(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok())
}

/// Whether a time service keeps the wall clock right.
pub fn is_clock_synchronised() -> bool {
    // SAFETY: all zeroes are a valid value of the plain struct, and ask for no change.
    let mut state: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: `state` is valid for the call.
    (libc::TIME_OK..libc::TIME_ERROR).contains(&unsafe { libc::adjtimex(&raw mut state) })
}

/// The addresses of all network interfaces that are up, each with the name of its interface.
pub fn addresses() -> io::Result<Vec<(String, IpAddr)>> {
    let mut first = std::ptr::null_mut();
    // SAFETY: `first` is valid memory for the result.
    if unsafe { libc::getifaddrs(&raw mut first) } != 0 {
        return Err(io::Error::last_os_error());
    }
    let (mut found, mut next) = (Vec::new(), first);
    // SAFETY: the list is valid until it is freed, and each address has the type that its family names.
    unsafe {
        while let Some(entry) = next.as_ref() {
            next = entry.ifa_next;
            let address: IpAddr = match entry.ifa_addr.as_ref().map(|address| i32::from(address.sa_family)) {
                _ if entry.ifa_flags & libc::IFF_UP as u32 == 0 => continue,
                Some(libc::AF_INET) => Ipv4Addr::from(u32::from_be(
                    (*entry.ifa_addr.cast::<libc::sockaddr_in>()).sin_addr.s_addr,
                ))
                .into(),
                Some(libc::AF_INET6) => {
                    Ipv6Addr::from((*entry.ifa_addr.cast::<libc::sockaddr_in6>()).sin6_addr.s6_addr).into()
                }
                _ => continue,
            };
            found.push((CStr::from_ptr(entry.ifa_name).to_string_lossy().into_owned(), address));
        }
        libc::freeifaddrs(first);
    }
    Ok(found)
}

/// The directory in sysfs of the disk with this device number. For a partition, it is that of the whole disk.
pub fn disk_directory(device_number: u64) -> PathBuf {
    let directory = PathBuf::from(format!(
        "/sys/dev/block/{}:{}",
        libc::major(device_number),
        libc::minor(device_number)
    ));
    if directory.join("partition").exists() { directory.join("..") } else { directory }
}

/// Whether this process may lock any amount of memory, whatever its limit says.
pub fn may_lock_memory() -> bool {
    const CAP_IPC_LOCK: u32 = 14;
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let effective =
        status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("CapEff:")?.trim(), 16).ok());
    effective.is_some_and(|bits| bits >> CAP_IPC_LOCK & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_found_in_both_kinds_of_control_groups_and_above_them() {
        let root = tempfile::tempdir().unwrap();
        for (file, text) in
            [("a/b/memory.max", "max\n"), ("a/memory.max", "7\n"), ("memory/memory.limit_in_bytes", "9\n")]
        {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        }
        let limits = group_limits("5:cpu:/a\n4:memory:/docker/1\n0::/a/b\n", root.path());
        assert_eq!(Vec::from_iter(limits), [9, 7]);
    }
}
