//! Changes the way in which a guest reaches its disks, in the definition for its next start.

use std::fs;
use std::ops::Range;

use roxmltree::{Document, Node};
use virt::connect::Connect;
use virt::domain::Domain;
use xsan_control_guests::messages::{NewDisk, Source, VhostFit};

use crate::describe::{child, disk_elements};
use crate::disk::{self, Place};
use crate::{Failure, escape, existing, runs};

/// QEMU 8.0.0, as libvirt counts versions.
const QEMU_NEW: u32 = 8_000_000;
/// The kernel marks its present choice with brackets.
const HUGE_PAGES_SETTING: &str = "/sys/kernel/mm/transparent_hugepage/shmem_enabled";
/// The children of a disk that each kind of source allows. They stay as they are.
const KEPT_CHILDREN: [&str; 5] = ["target", "boot", "alias", "acpi", "address"];
const REPLACED_CHILDREN: [&str; 4] = ["driver", "source", "backingStore", "serial"];
/// The options of the virtio device. All other options of a driver concern QEMU's block layer.
const KEPT_OF_DRIVER: [&str; 5] = ["queues", "queue_size", "ats", "packed", "page_per_vq"];

fn target<'a>(disk: Node<'a, '_>, attribute: &str) -> Option<&'a str> {
    child(disk, "target")?.attribute(attribute)
}

fn backing<'a, 'input>(document: &'a Document<'input>, name: &str) -> Option<Node<'a, 'input>> {
    child(child(document.root_element(), "memoryBacking")?, name)
}

fn has_private_cell(document: &Document<'_>) -> bool {
    let mut cells = child(document.root_element(), "cpu").into_iter().flat_map(|cpu| cpu.descendants());
    cells.any(|cell| cell.attribute("memAccess") == Some("private"))
}

fn has_shared_memory(document: &Document<'_>) -> bool {
    // Without a source, QEMU would keep the memory in a file on the host's disk.
    let is_in_memory = backing(document, "hugepages").is_some()
        || backing(document, "source").is_some_and(|source| source.attribute("type") == Some("memfd"));
    is_in_memory
        && !has_private_cell(document)
        && backing(document, "access").is_some_and(|access| access.attribute("mode") == Some("shared"))
}

/// Names a setting of a disk that vhost-user does not allow.
fn obstacle(disk: Node<'_, '_>) -> Option<String> {
    let mut names = disk.children().filter(Node::is_element).map(|one| one.tag_name().name());
    match target(disk, "bus") {
        // The node does not translate addresses of a virtual IOMMU.
        _ if child(disk, "driver").is_some_and(|driver| driver.attribute("iommu") == Some("on")) => {
            Some("iommu".to_owned())
        }
        _ if has_private_cell(disk.document()) => Some("memAccess='private' in a NUMA cell".to_owned()),
        Some("virtio") if disk.attribute("device").is_none_or(|device| device == "disk") => names
            .find(|name| !KEPT_CHILDREN.contains(name) && !REPLACED_CHILDREN.contains(name))
            .map(str::to_owned),
        Some("virtio") => Some("device".to_owned()),
        bus => Some(format!("bus {}", bus.unwrap_or_default())),
    }
}

pub fn fit(connection: &Connect, guest: &str) -> Result<VhostFit, Failure> {
    let xml = runs::definition(&existing(connection, guest)?)?;
    let document = Document::parse(&xml)?;
    let setting = fs::read_to_string(HUGE_PAGES_SETTING).unwrap_or_default();
    let by_disk = |value: fn(Node<'_, '_>) -> Option<String>| {
        disk_elements(&document)
            .filter_map(|disk| Some((target(disk, "dev")?.to_owned(), value(disk)?)))
            .collect()
    };
    Ok(VhostFit {
        has_shared_memory: has_shared_memory(&document),
        gets_huge_pages: backing(&document, "hugepages").is_some()
            || ["[always]", "[within_size]", "[advise]", "[force]"].iter().any(|one| setting.contains(one)),
        is_qemu_new: connection.get_hyp_version()? >= QEMU_NEW,
        obstacles: by_disk(obstacle),
        serials: by_disk(|disk| Some(child(disk, "serial")?.text()?.to_owned())),
    })
}

/// The guest must be shut off, because the cluster's record has the disks of a running guest and not those of its next start.
pub fn replace(connection: &Connect, guest: &str, disks: &[NewDisk]) -> Result<(), Failure> {
    let guest = existing(connection, guest)?;
    if guest.is_active()? {
        return Err(Failure::Other("the guest has started meanwhile".to_owned()));
    }
    Ok(Domain::define_xml(connection, &replaced(&runs::definition(&guest)?, disks)?).map(drop)?)
}

fn attributes(node: Option<Node<'_, '_>>, names: &[&str]) -> String {
    let kept = node.iter().flat_map(Node::attributes).filter(|one| names.contains(&one.name()));
    kept.map(|one| format!(" {}='{}'", one.name(), escape(one.value()))).collect()
}

/// The text of the children of `node` whose names pass `is_kept`.
fn children(xml: &str, node: Node<'_, '_>, is_kept: impl Fn(&str) -> bool) -> String {
    node.children()
        .filter(|one| one.is_element() && is_kept(one.tag_name().name()))
        .map(|one| &xml[one.range()])
        .collect()
}

fn replaced(xml: &str, disks: &[NewDisk]) -> Result<String, Failure> {
    let (document, mut edits) = (Document::parse(xml)?, Vec::<(Range<usize>, String)>::new());
    for new in disks {
        let old = disk_elements(&document).find(|old| target(*old, "dev") == new.target.as_deref());
        let old = old.ok_or_else(|| Failure::Other("its disks have changed meanwhile".to_owned()))?;
        let place = Place {
            attributes: attributes(Some(old), &["model"]),
            driver_attributes: attributes(child(old, "driver"), &KEPT_OF_DRIVER),
            children: children(xml, old, |name| !REPLACED_CHILDREN.contains(&name)),
        };
        edits.push((old.range(), disk::xml(new, &place)?));
    }
    if disks.iter().any(|disk| matches!(disk.source, Source::VhostUser(_))) && !has_shared_memory(&document) {
        let (root, end) = (document.root_element(), document.root_element().range().end - "</domain>".len());
        let old = child(root, "memoryBacking");
        let kept = old.map(|old| children(xml, old, |name| !["source", "access"].contains(&name)));
        let new = format!(
            "<memoryBacking>{}<source type='memfd'/><access mode='shared'/></memoryBacking>",
            kept.unwrap_or_default()
        );
        edits.push((old.map_or(end..end, |old| old.range()), new));
    }
    edits.sort_by_key(|(range, _)| range.start);
    let mut xml = xml.to_owned();
    edits.into_iter().rev().for_each(|(range, text)| xml.replace_range(range, &text));
    Ok(xml)
}

#[cfg(test)]
mod tests {
    use super::*;

    const XML: &str = "<domain><memoryBacking><locked/><access mode='private'/></memoryBacking><devices>\
        <disk type='file' device='disk' model='virtio-non-transitional'><driver type='raw' cache='none' queues='4'/>\
          <source file='/a'/><backingStore/><target dev='vda' bus='virtio'/><boot order='1'/><address slot='0x04'/></disk>\
        <disk type='file' device='disk'><source file='/b'/><target dev='vdb' bus='virtio'/><iotune/></disk>\
        <disk type='file' device='disk'><source file='/c'/><target dev='sda' bus='scsi'/></disk></devices></domain>";

    #[test]
    fn a_disk_keeps_its_place_and_the_guest_gets_shared_memory() {
        let document = Document::parse(XML).unwrap();
        let obstacles = Vec::from_iter(disk_elements(&document).map(obstacle));
        assert_eq!(obstacles, [None, Some("iotune".to_owned()), Some("bus scsi".to_owned())]);

        let (source, target) = (Source::VhostUser("/s'ock".into()), Some("vda".to_owned()));
        let new =
            replaced(XML, &[NewDisk { source, serial: "a".into(), is_read_only: false, target }]).unwrap();
        assert!(has_shared_memory(&Document::parse(&new).unwrap()) && !has_shared_memory(&document));
        for kept in [
            "<locked/>",
            "model='virtio-non",
            "queues='4'",
            "<boot order='1'/><address slot='0x04'/>",
            "<iotune/>",
        ] {
            assert!(new.contains(kept), "{kept} in {new}");
        }
        for dropped in ["private", "cache=", "'/a'", "<serial>", "backingStore"] {
            assert!(!new.contains(dropped), "{dropped} in {new}");
        }
    }
}
