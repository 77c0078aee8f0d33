//! Reads the planner's input for another host from the XML of `lstopo`, for `xsan-cli tune --topology`.

use std::path::Path;

use hwlocality::Topology;
use hwlocality::object::TopologyObject;
use hwlocality::object::types::ObjectType;
use hwlocality::topology::builder::TypeFilter;

use super::plan::{Disk, Drive, Host};
use super::{CoresError, host};

/// The size of a drive that the file does not describe.
const ASSUMED_BYTES: u64 = 4 << 40;
const KINDS: [&str; 3] = ["nvme", "ssd", "hdd"];

/// Each of the `devices`, and the `card`, is a name in the file, or a kind with its NUMA node, such as `nvme@1`.
pub fn read(file: &Path, devices: &[String], card: Option<&str>) -> Result<(Host, Vec<Drive>), CoresError> {
    let refused = |problem: String| CoresError::Foreign { file: file.to_owned(), problem };
    let topology = load(file).map_err(refused)?;
    let numbers = topology.objects_with_type(ObjectType::PU).filter_map(TopologyObject::os_index);
    let mut host = host::describe(Some(&topology), numbers.collect(), None);
    host.threads.sort_by_key(|thread| thread.number);
    let xml = std::fs::read(file).map_err(|error| refused(error.to_string()))?;
    let xml = String::from_utf8_lossy(&xml);
    host.threads.iter_mut().for_each(|thread| thread.speed = speed(&xml, thread.number).unwrap_or(1));
    let name_of = |device: &TopologyObject| device.name().map(|name| name.to_string_lossy().into_owned());
    let find = |given: &str, kinds: &[&str]| {
        let name = given.strip_prefix("/dev/").unwrap_or(given);
        if let Some(device) = topology.os_devices().find(|device| name_of(device).as_deref() == Some(name)) {
            let nodes = device.first_non_io_ancestor().and_then(TopologyObject::nodeset);
            let node = nodes.filter(|nodes| nodes.weight() == Some(1)).and_then(|nodes| nodes.first_set());
            let kib = device.info("Size").and_then(|size| size.to_str().ok()?.parse::<u64>().ok());
            return Ok((node.map(usize::from), kib.map(|kib| kib.saturating_mul(1024))));
        }
        let made_up = name.split_once('@').filter(|(kind, _)| kinds.contains(kind));
        match made_up.and_then(|(_, node)| node.parse().ok()).filter(|node| host.sockets.contains_key(node)) {
            Some(node) => Ok((Some(node), None)),
            None => {
                let names = Vec::from_iter(topology.os_devices().filter_map(name_of)).join(", ");
                let (kinds, last) = (kinds.join(", "), host.sockets.keys().last().copied().unwrap_or(0));
                Err(refused(format!(
                    "has no device {given}; name one of its own ({}), or KIND@NODE with a kind ({kinds}) and a NUMA node up to {last}",
                    if names.is_empty() { "none" } else { &names }
                )))
            }
        }
    };
    let drive = |name: &String| {
        let (numa_node, size_bytes) = find(name, &KINDS)?;
        let is_fast = name.trim_start_matches("/dev/").starts_with("nvme");
        Ok(Drive {
            disk: Disk { numa_node, thread: None },
            is_fast,
            size_bytes: size_bytes.unwrap_or(ASSUMED_BYTES),
            stores: None,
        })
    };
    let drives = devices.iter().map(drive).collect::<Result<_, _>>()?;
    let card = card.map(|name| find(name, &["card"])).transpose()?;
    Ok((Host { card: card.and_then(|(node, _)| node), ..host }, drives))
}

/// Like `host::speed`, from the elements `cpukind`. The hwloc of this host may be too old to know them.
fn speed(xml: &str, thread: usize) -> Option<u64> {
    fn quoted<'a>(text: &'a str, behind: &str) -> Option<&'a str> {
        text.split_once(behind)?.1.split('"').next()
    }
    // A set is a list of 32-bit words, the highest first. An empty word is 0.
    let has_thread = |kind: &&str| {
        let word = quoted(kind, r#"cpuset=""#).and_then(|set| set.rsplit(',').nth(thread / 32));
        let word = word.and_then(|word| u32::from_str_radix(word.trim_start_matches("0x"), 16).ok());
        word.is_some_and(|word| word >> (thread % 32) & 1 == 1)
    };
    let kind = xml.split("<cpukind ").skip(1).find(has_thread)?.split("</cpukind>").next()?;
    let info = |name| quoted(kind, &format!(r#"name="{name}" value=""#));
    let number = |name| info(name).and_then(|value| value.parse::<u16>().ok()).map_or(1, u64::from);
    let is_big = info("CoreType") == Some("IntelCore");
    Some(number("LinuxCapacity") * number("FrequencyMaxMHz") * (1 + u64::from(is_big)))
}

fn load(file: &Path) -> Result<Topology, String> {
    match std::fs::metadata(file) {
        Ok(found) if found.is_file() => {}
        Ok(_) => return Err("is not a file".to_owned()),
        Err(error) => return Err(error.to_string()),
    }
    let builder = Topology::builder().with_io_type_filter(TypeFilter::KeepAll).ok();
    let topology = builder.and_then(|builder| builder.from_xml_file(file).ok()?.build().ok());
    topology.ok_or_else(|| {
        "is no topology that this host's hwloc reads; write it with lstopo --of xml".to_owned()
    })
}
