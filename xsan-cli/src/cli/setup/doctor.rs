//! `xsan-cli doctor`: examines whether this host can run a node well. xsan-data examines what it uses itself.

use std::fs;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::unix::fs::{FileTypeExt, MetadataExt};

use xsan_common::config::size::Amount;
use xsan_common::config::{Media, NodeConfig};
use xsan_common::host::findings::{Examination, Finding, Verdict};
use xsan_common::host::{self, space};
use xsan_common::process::open_files;
use xsan_protocol::error::Code;
use xsan_protocol::health::cores;

use super::plan::Plan;
use super::{links, service};
use crate::failure::Failure;
use crate::text::{Text, join, table};

/// The kernel of RHEL 8.
const KERNEL_MIN: (u32, u32) = (4, 18);
const OPEN_FILES_MIN: u64 = 16_384;
/// Below this, `health` warns of the data directory.
const FREE_BYTES_MIN: u64 = 512 << 20;

pub async fn examine(plan: &Plan) -> Result<Examination, Failure> {
    let config = &plan.config;
    let mut found = match programs() {
        Ok(()) => of_data_plane(plan).await?,
        Err(finding) => Examination { findings: vec![finding], cores: None },
    };
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").map_err(Failure::System)?;
    found.findings.insert(0, kernel(release.trim()));
    let proposed =
        found.cores.as_ref().filter(|_| config.config_file.is_none()).map(|cores| cores.split(',').count());
    let all = || std::thread::available_parallelism().map_or(1, usize::from);
    let shards = proposed.or(config.dataplane.shard_count()).unwrap_or_else(all);
    found.findings.extend([files(), clock(), free_space(plan)]);
    found.findings.extend(overlap(config));
    if config.cluster.bind_ip.is_loopback() {
        let message = format!("no other host can reach {}", config.cluster.bind_ip);
        found.findings.push(Finding::warning(
            "address",
            message,
            "for a cluster of several hosts, name another with --bind-ip",
        ));
    }
    for ip in config.cluster.client_ips.iter().filter(|ip| UdpSocket::bind((**ip, 0)).is_err()) {
        let (message, remedy) =
            (format!("{ip} is not an address of this host"), "correct --client-ip, or start its interface");
        found.findings.push(match config.established {
            true => Finding::warning("client address", message, remedy),
            false => Finding::error(Code::ConfigInvalid, "client address", message, remedy),
        });
    }
    match plan.is_running {
        true => found.findings.push(Finding::ok(
            "node",
            "it runs, so its ports and devices are not examined; see xsan-cli health",
        )),
        false => found.findings.extend(ports(config, shards)),
    }
    for device in config
        .storage
        .devices
        .iter()
        .filter(|device| device.media == Media::Hdd && config.config_file.is_none())
    {
        let remedy =
            "if it is an SSD, correct its type in /etc/xsan/node.conf afterwards, and restart the node";
        found.findings.push(Finding::warning(
            &device.path.display().to_string(),
            "the kernel reports a hard disk, so it gets the type hdd",
            remedy,
        ));
    }
    Ok(found)
}

/// The places that the shards of a running node really have.
pub async fn shards(config: &NodeConfig) -> Vec<Finding> {
    let status = async {
        Ok::<_, Failure>(links::client(config, config.cluster.control_address())?.cluster_status().await?)
    };
    let nodes = match status.await {
        Ok(status) => status.nodes,
        Err(failure) => {
            return vec![Finding::warning(
                "shards",
                format!("they were not examined: {failure}"),
                failure.remedy(),
            )];
        }
    };
    let own =
        nodes.into_iter().find(|one| one.node.as_ref().is_some_and(|node| node.id == config.numeric_id.0));
    let Some(report) = own.and_then(|own| own.cores) else {
        return vec![Finding::warning(
            "shards",
            "the data process does not report them",
            "see xsan-cli health",
        )];
    };
    let problems = cores::problems(&report);
    if problems.is_empty() {
        return vec![Finding::ok(
            "shards",
            format!("pinned to {}", join(report.shards.iter().map(|shard| shard.core.to_string()))),
        )];
    }
    problems.into_iter().map(|(check, message)| Finding::warning("shards", message, check.remedy())).collect()
}

pub fn text(found: &Examination) -> String {
    let rows = found.findings.iter().map(|Finding { verdict, subject, message, remedy }| {
        let separator = if *verdict == Verdict::Ok { "" } else { "; " };
        let message = if subject == "cores" { name_cores(message) } else { message.clone() };
        vec![verdict.word().to_owned(), subject.clone(), format!("{message}{separator}{remedy}")]
    });
    table(&[Text("VERDICT"), Text("SUBJECT"), Text("FINDING")], rows)
}

/// The data plane lists cores by their numbers, but `configured: 0` reads like a count.
fn name_cores(message: &str) -> String {
    let part = |part: &str| match part
        .split_once(": ")
        .filter(|(_, list)| list.starts_with(|c: char| c.is_ascii_digit()))
    {
        Some(("configured", list)) => format!("the node uses CPU {list}"),
        Some(("proposed", list)) => format!("proposed: CPU {list}"),
        _ => part.to_owned(),
    };
    Vec::from_iter(message.split("; ").map(part)).join("; ")
}

fn programs() -> Result<(), Finding> {
    match ["xsan-node", "xsan-control", "xsan-data", "xsan-meta"]
        .into_iter()
        .find(|name| host::find_program(name).is_none())
    {
        Some(name) => Err(Finding::error(
            Code::ProgramMissing,
            name,
            "is neither beside xsan-cli nor in PATH",
            "install all programs of XSAN",
        )),
        None => Ok(()),
    }
}

async fn of_data_plane(plan: &Plan) -> Result<Examination, Failure> {
    let arguments = ["--examine"].into_iter().chain(plan.is_running.then_some("--running"));
    let answer = service::ask_data_plane(&plan.config, arguments).await?;
    let found = serde_json::from_slice(&answer).ok().as_ref().and_then(Examination::from_json);
    found.ok_or_else(|| service::failure_of("xsan-data", ""))
}

/// Refuses a disk together with a partition of it. Each looks empty by itself.
fn overlap(config: &NodeConfig) -> Option<Finding> {
    let blocks = config.storage.devices.iter().filter_map(|device| {
        let found = fs::metadata(&device.path).ok().filter(|found| found.file_type().is_block_device())?;
        let number = fs::read_to_string(host::disk_directory(found.rdev()).join("dev")).ok()?;
        let is_whole = number.trim()
            == format!("{}:{}", rustix::fs::major(found.rdev()), rustix::fs::minor(found.rdev()));
        Some((device.path.display().to_string(), number, is_whole))
    });
    let (disks, parts): (Vec<_>, Vec<_>) = blocks.partition(|(.., is_whole)| *is_whole);
    parts.iter().find_map(|(part, number, _)| {
        let (disk, ..) = disks.iter().find(|(_, other, _)| other == number)?;
        Some(Finding::error(
            Code::ConfigInvalid,
            part,
            format!("is a partition of {disk}"),
            "name either the disk or its partitions",
        ))
    })
}

fn kernel(release: &str) -> Finding {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|number| number.parse().unwrap_or(0));
    if (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0)) < KERNEL_MIN {
        return Finding::error(
            Code::Unsupported,
            "kernel",
            format!("Linux {release} is too old"),
            "use Linux 4.18 or newer",
        );
    }
    Finding::ok("kernel", format!("Linux {release}"))
}

fn files() -> Finding {
    let limit = open_files::hard_limit();
    let message = format!("this user may open {limit} files");
    if limit < OPEN_FILES_MIN {
        return Finding::warning(
            "open files",
            message,
            "the unit xsan-node raises the limit; without it, raise ulimit -Hn",
        );
    }
    Finding::ok("open files", message)
}

fn clock() -> Finding {
    if host::is_clock_synchronised() {
        return Finding::ok("clock", "synchronised");
    }
    let remedy =
        "run chrony or systemd-timesyncd; certificates, tokens and S3 need the right time, I/O does not";
    Finding::warning("clock", "no time service keeps it right", remedy)
}

fn free_space(plan: &Plan) -> Finding {
    let (config, subject) = (&plan.config, "data directory");
    let data_dir = &config.cluster.data_dir;
    let free = match space::free_bytes(data_dir.ancestors().find(|path| path.exists()).unwrap_or(data_dir)) {
        Ok(free) => free,
        Err(error) => {
            return Finding::error(
                Code::DataDirUnusable,
                subject,
                format!("{}: {error}", data_dir.display()),
                Code::DataDirUnusable.remedy(),
            );
        }
    };
    let files =
        config.store_files().into_iter().filter(|file| config.storage.devices.is_empty() && !file.exists());
    let needed = files.count() as u64 * config.dataplane.file_size;
    let message = format!("{} has {} free", data_dir.display(), Amount(free));
    if free < needed {
        Finding::error(
            Code::DataDirUnusable,
            subject,
            format!("{message}, but its stores need {}", Amount(needed)),
            "free space, or name disks with --devices",
        )
    } else if free < needed + FREE_BYTES_MIN {
        Finding::warning(subject, message, "free space; a node stops when the directory is full")
    } else {
        Finding::ok(subject, message)
    }
}

fn ports(config: &NodeConfig, shards: usize) -> Vec<Finding> {
    let (ip, control, data) = (config.cluster.bind_ip, config.cluster.bind_port, config.dataplane.port);
    let last = data.saturating_add(shards as u16 - 1);
    let mut needed = vec![(control, "cluster.bind_port"), (config.dataplane.nbd_port, "dataplane.nbd_port")];
    needed.extend((data..=last).map(|port| (port, "dataplane.port")));
    let optional = [(config.metadata.port, "metadata.port"), (config.metadata.s3_port, "metadata.s3_port")];
    let mut findings = Vec::new();
    for &(port, field) in needed.iter().chain(&optional).filter(|(port, _)| *port != 0) {
        let address = SocketAddr::new(ip, port);
        let bound = TcpListener::bind(address)
            .and_then(|_| if port == control { UdpSocket::bind(address).map(drop) } else { Ok(()) });
        let remedy =
            format!("stop the program that ss -tulpn shows there, or set {field} in /etc/xsan/node.conf");
        match bound {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::AddrNotAvailable => {
                return vec![Finding::error(
                    Code::ConfigInvalid,
                    "address",
                    format!("{ip} is not an address of this host"),
                    if config.established {
                        "give the node its new address with xsan-node --bind-ip"
                    } else {
                        "correct --bind-ip"
                    },
                )];
            }
            Err(error) if optional.contains(&(port, field)) => {
                findings.push(Finding::warning(
                    &format!("port {port}"),
                    format!("{error}; objects and files need it"),
                    remedy,
                ));
            }
            Err(error) => findings.push(Finding::error(
                Code::AddressInUse,
                &format!("port {port}"),
                error.to_string(),
                remedy,
            )),
        }
    }
    if findings.is_empty() {
        let (nbd, meta) = (config.dataplane.nbd_port, config.metadata.port);
        let data = if last == data { data.to_string() } else { format!("{data}-{last}") };
        let message = format!(
            "free at {ip}; a firewall must let the other nodes reach TCP {control}, {meta}, {data} and {nbd}, and UDP {control}"
        );
        findings.push(Finding::ok("ports", message));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernels_are_compared_by_their_numbers() {
        let is_ok = |release| kernel(release).verdict == Verdict::Ok;
        assert!(["4.18.0-553.el8_10.x86_64", "5.4.0-216-generic", "6.1", "10.0-rc1"].into_iter().all(is_ok));
        assert!(!["4.9.0", "3.10.0-1160.el7.x86_64"].into_iter().any(is_ok));
    }

    #[test]
    fn the_number_of_a_core_does_not_read_like_a_count() {
        assert_eq!(name_cores("configured: 0; proposed: 2,3"), "the node uses CPU 0; proposed: CPU 2,3");
        assert_eq!(name_cores("configured: auto; proposed: none"), "configured: auto; proposed: none");
    }

    #[test]
    fn only_a_port_that_the_node_needs_is_an_error() {
        let mut config = NodeConfig::default();
        config.cluster.bind_ip = [127, 0, 75, 1].into();
        let verdicts = || Vec::from_iter(ports(&config, 2).into_iter().map(|finding| finding.verdict));
        assert_eq!(verdicts(), [Verdict::Ok]);
        let _taken =
            [9101, 9000].map(|port| TcpListener::bind(("127.0.75.1", port)).expect("no other test uses it"));
        assert_eq!(verdicts(), [Verdict::Error(Code::AddressInUse), Verdict::Warning]);
    }
}
