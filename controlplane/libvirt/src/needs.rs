//! The things that a guest needs of its host, and whether this host has them.
//!
//! A need is a kind and a value, such as `network default`. The cluster only compares and shows these texts.

use std::path::Path;

use roxmltree::{Document, Node};
use virt::connect::Connect;
use virt::secret::Secret;
use virt::storage_pool::StoragePool;

use crate::describe::child;
use crate::tpm;

fn devices<'a, 'input>(document: &'a Document<'input>) -> impl Iterator<Item = Node<'a, 'input>> {
    child(document.root_element(), "devices").into_iter().flat_map(|devices| devices.children())
}

/// Returns the needs of a guest's description, without those of its disks.
pub fn of(document: &Document<'_>) -> Vec<String> {
    let (root, mut needs) = (document.root_element(), Vec::new());
    let (kind, os) = (root.attribute("type").unwrap_or_default(), child(root, "os"));
    let machine = os.and_then(|os| child(os, "type"));
    if let Some((arch, machine)) = machine.and_then(|one| one.attribute("arch").zip(one.attribute("machine")))
    {
        needs.push(format!("machine {kind} {arch} {machine}"));
    }
    let cpu = child(root, "cpu").filter(|cpu| kind == "kvm" && cpu.attribute("mode") == Some("custom"));
    // libvirt calls a model unusable even if the guest turns the missing features off.
    let cpu = cpu.filter(|cpu| cpu.children().all(|feature| feature.attribute("policy") != Some("disable")));
    needs.extend(cpu.and_then(|cpu| child(cpu, "model")?.text()).map(|model| format!("processor {model}")));
    let files = ["kernel", "initrd", "loader"].into_iter().filter_map(|name| child(os?, name)?.text());
    needs.extend(files.map(|path| format!("file {path}")));
    for source in
        devices(document).filter(|one| one.has_tag_name("interface")).filter_map(|one| child(one, "source"))
    {
        let network = source.attribute("network").map(|name| format!("network {name}"));
        let device = || {
            source
                .attribute("bridge")
                .or(source.attribute("dev"))
                .filter(|name| !name.starts_with('/'))
                .map(|name| format!("interface {name}"))
        };
        needs.extend(network.or_else(device));
    }
    let tpms = Vec::from_iter(devices(document).filter_map(tpm::emulator));
    needs.extend(tpms.first().map(|_| "program swtpm".to_owned()));
    let keys = tpms.iter().filter_map(|backend| child(*backend, "encryption")?.attribute("secret"));
    needs.extend(keys.map(|uuid| format!("secret {uuid}")));
    let secrets =
        devices(document).flat_map(|one| one.descendants()).filter(|one| one.has_tag_name("secret"));
    needs.extend(secrets.filter_map(|secret| secret.attribute("uuid")).map(|uuid| format!("secret {uuid}")));
    needs
}

/// Names the devices that exist on one host only.
pub fn local_devices(document: &Document<'_>) -> Vec<String> {
    let name = |device: Node<'_, '_>| match (device.tag_name().name(), device.attribute("type")) {
        ("hostdev", _) | ("interface", Some("hostdev" | "vdpa")) | ("tpm", _)
            if tpm::emulator(device).is_none() =>
        {
            Some("a device of its host".to_owned())
        }
        ("filesystem", _) => {
            Some(format!("the shared directory {}", child(device, "target")?.attribute("dir")?))
        }
        _ => None,
    };
    devices(document).filter_map(name).collect()
}

/// Whether this host meets a need. One of a later release counts as met.
pub fn is_met(connection: &Connect, need: &str) -> bool {
    let (kind, value) = need.split_once(' ').unwrap_or_default();
    match (kind, &Vec::from_iter(value.split(' '))[..]) {
        ("machine", [kind, arch, machine]) => {
            connection.get_domain_capabilities(None, Some(arch), Some(machine), Some(kind), 0).is_ok()
        }
        ("processor", _) => {
            connection.get_domain_capabilities(None, None, None, Some("kvm"), 0).is_ok_and(|xml| {
                let is_usable = |model: Node<'_, '_>| {
                    model.text() == Some(value)
                        && model.attribute("usable").is_some_and(|usable| usable != "no")
                };
                Document::parse(&xml).is_ok_and(|document| document.descendants().any(is_usable))
            })
        }
        ("file", _) => Path::new(value).exists(),
        ("program", _) => std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default())
            .any(|one| one.join(value).exists()),
        ("network", _) => {
            connection.list_networks().is_ok_and(|active| active.iter().any(|name| name == value))
        }
        ("interface", _) => std::fs::read_to_string("/proc/net/dev").is_ok_and(|table| {
            table.lines().any(|line| line.split_once(':').is_some_and(|(name, _)| name.trim() == value))
        }),
        ("secret", _) => Secret::lookup_by_uuid_string(connection, value).is_ok(),
        ("pool", _) => {
            StoragePool::lookup_by_name(connection, value).and_then(|pool| pool.is_active()).unwrap_or(false)
        }
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_description_names_its_needs_and_local_devices() {
        let xml = "<domain type='kvm'><os><type arch='x86_64' machine='q35'>hvm</type><loader>/code</loader></os>\
            <cpu mode='custom'><model>EPYC</model></cpu><devices>\
            <interface type='network'><source network='lan' bridge='virbr1'/></interface>\
            <interface type='bridge'><source bridge='br0'/></interface>\
            <disk><source><encryption><secret uuid='1'/></encryption></source></disk>\
            <tpm><backend type='emulator'><encryption secret='2'/></backend></tpm><hostdev/><filesystem><target dir='home'/></filesystem>\
            </devices></domain>";
        let document = Document::parse(xml).unwrap();
        let needs = [
            "machine kvm x86_64 q35",
            "processor EPYC",
            "file /code",
            "network lan",
            "interface br0",
            "program swtpm",
            "secret 2",
            "secret 1",
        ];
        assert_eq!(of(&document), needs);
        assert_eq!(local_devices(&document), ["a device of its host", "the shared directory home"]);
        let connection = Connect::open(Some("test:///default")).unwrap();
        let needs =
            ["network default", "network lan", "interface lo", "interface br0", "file /code", "secret 1"];
        assert_eq!(needs.map(|need| is_met(&connection, need)), [true, false, true, false, false, false]);
    }
}
