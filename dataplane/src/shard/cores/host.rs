//! Reads the planner's input from hwloc and the kernel: the permitted threads, their places and speeds, and guests' pins.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

use hwlocality::Topology;
use hwlocality::object::types::ObjectType;
use hwlocality::topology::builder::BuildFlags;
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use xsan_common::host::cores::list_in;
use xsan_common::host::process;

use super::plan::{Host, Pin, Thread};

/// With these, hwloc would describe another machine.
pub const FOREIGN_TOPOLOGIES: [&str; 4] =
    ["HWLOC_SYNTHETIC", "HWLOC_XMLFILE", "HWLOC_FSROOT", "HWLOC_CPUID_PATH"];

/// Returns the whole host, also the parts outside of the cpuset: a disk may lie there.
pub fn topology() -> io::Result<Topology> {
    let builder = Topology::builder().with_flags(BuildFlags::INCLUDE_DISALLOWED);
    let builder = builder.map_err(|error| io::Error::other(error.to_string()))?;
    builder.build().map_err(|error| io::Error::other(error.to_string()))
}

/// It must run on a thread that is not pinned, because `auto` stays within that thread's cores.
///
/// A thread that hwloc does not know is a core of its own on node 0. Some containers show other numbers in sysfs.
pub fn read(topology: Option<&Topology>, card: Option<usize>) -> io::Result<Host> {
    let (inherited, mut host) = (threads_of(None)?, describe(topology, permitted()?, card));
    for thread in &mut host.threads {
        thread.speed = speed(Path::new("/sys/devices"), thread.number);
        thread.is_inherited = inherited.contains(&thread.number);
    }
    Ok(host)
}

/// The places of these threads in a topology.
pub fn describe(topology: Option<&Topology>, numbers: Vec<usize>, card: Option<usize>) -> Host {
    let objects = |kind| topology.into_iter().flat_map(move |topology| topology.objects_with_type(kind));
    let thread = |number| {
        let unit = objects(ObjectType::PU).find(|unit| unit.os_index() == Some(number));
        let core = unit.and_then(|unit| unit.first_ancestor_with_type(ObjectType::Core));
        Thread {
            number,
            core: core.map_or(CpuSet::MAX_CPU + number, |core| core.logical_index()),
            numa_node: unit.and_then(|unit| unit.nodeset()?.first_set()).map_or(0, usize::from),
            speed: 1,
            is_inherited: true,
        }
    };
    let (threads, mut sockets) = (Vec::from_iter(numbers.into_iter().map(thread)), BTreeMap::new());
    for package in objects(ObjectType::Package) {
        for node in package.nodeset().iter().flat_map(|nodes| nodes.iter_set()) {
            sockets.entry(usize::from(node)).or_insert_with(|| package.logical_index());
        }
    }
    for thread in &threads {
        sockets.entry(thread.numa_node).or_insert(0);
    }
    Host { threads, sockets, card }
}

/// The hardware threads on which a thread may run. `None` is the calling one.
pub fn threads_of(thread: Option<Pid>) -> io::Result<Vec<usize>> {
    let set = sched_getaffinity(thread)?;
    Ok((0..CpuSet::MAX_CPU).filter(|number| set.is_set(*number)).collect())
}

pub fn set_of(numbers: impl IntoIterator<Item = usize>) -> CpuSet {
    let mut set = CpuSet::new();
    numbers.into_iter().for_each(|number| set.set(number));
    set
}

/// The cpuset. A thread asks for all cores, because a container may not show its control group.
fn permitted() -> io::Result<Vec<usize>> {
    let asking = std::thread::Builder::new().spawn(|| {
        // A process that may not change its cores is permitted only the inherited ones.
        let _ = sched_setaffinity(None, &set_of(0..CpuSet::MAX_CPU));
        threads_of(None)
    });
    asking?.join().expect("the thread does not panic")
}

/// Intel lists its big cores, Arm gives each core a capacity, and AMD's small cores have a lower clock.
///
/// hwloc knows kinds of cores only since 2.4, which RHEL 8 lacks.
fn speed(devices: &Path, thread: usize) -> u64 {
    let number = |name: &str| {
        let text = fs::read_to_string(devices.join(format!("system/cpu/cpu{thread}/{name}")));
        text.ok().and_then(|text| text.trim().parse::<u32>().ok()).map_or(1, u64::from)
    };
    let is_big = list_in(&devices.join("cpu_core/cpus")).contains(&thread);
    number("cpu_capacity") * number("cpufreq/cpuinfo_max_freq") * (1 + u64::from(is_big))
}

/// The different sets of cores that the threads of each QEMU have.
///
/// It reads no command line, because that blocks while a process hangs. Guests do so while their storage is away.
pub fn pins() -> Vec<Pin> {
    let name = |directory: String| fs::read_to_string(directory + "/comm").unwrap_or_default();
    let mut pins = BTreeSet::new();
    for pid in process::ids_in(Path::new("/proc"))
        .filter(|pid| process::is_qemu(name(format!("/proc/{pid}")).trim()))
    {
        let threads = process::ids_in(Path::new(&format!("/proc/{pid}/task")));
        let own = threads.filter(|id| !name(format!("/proc/{pid}/task/{id}")).starts_with("iou-"));
        // A thread may have ended.
        let sets = own.filter_map(|id| threads_of(Some(Pid::from_raw(id.try_into().ok()?)?)).ok());
        pins.extend(sets.map(|threads| Pin { pid, threads }));
    }
    pins.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_capacity_and_kind_give_the_speed() {
        let devices = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = devices.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(path, text)).unwrap();
        };
        let is_first_faster = || speed(devices.path(), 0) > speed(devices.path(), 2);
        assert!(!is_first_faster());
        write("system/cpu/cpu0/cpufreq/cpuinfo_max_freq", "5000000\n");
        write("system/cpu/cpu2/cpufreq/cpuinfo_max_freq", "3700000\n");
        assert!(is_first_faster());
        write("system/cpu/cpu0/cpu_capacity", "600\n");
        write("system/cpu/cpu2/cpu_capacity", "1024\n");
        assert!(!is_first_faster());
        write("cpu_core/cpus", "0-1,6\n");
        assert!(is_first_faster());
    }

    #[test]
    fn a_pinned_thread_is_still_permitted_the_other_cores() {
        let (topology, all) = (topology().unwrap(), threads_of(None).unwrap());
        sched_setaffinity(None, &set_of([all[0]])).unwrap();
        let threads = read(Some(&topology), None).unwrap().threads;
        assert!(all.iter().all(|number| threads.iter().any(|thread| thread.number == *number)));
        assert!(threads.iter().all(|thread| thread.is_inherited == (thread.number == all[0])));
        assert_eq!(read(None, None).unwrap().threads.len(), threads.len(), "without hwloc");
    }
}
