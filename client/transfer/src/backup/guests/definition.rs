//! Reads and changes libvirt's XML of a saved guest. All text that it does not change stays as it is.
//!
//! Invariant: a copy shares no identity, and no disk or file of UEFI variables that it writes, with its original.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;

use roxmltree::{Document, Error, Node};
use xsan_protocol::guests::SocketName;
use xsan_protocol::proto::{CapturedGuest, GuestRecord};

use super::{Content, Image};

pub mod mirrored;

/// The name of the image with the state of a TPM. The XML does not name its file.
const TPM: &str = "tpm";

/// The names and paths of a restored guest.
pub struct Target<'a> {
    pub name: &'a str,
    pub uuid: &'a str,
    /// The new name of each saved volume.
    pub volumes: &'a BTreeMap<String, String>,
    /// By their new names, the paths of the files of pools, and the sockets of vhost-user disks.
    pub files: &'a BTreeMap<String, String>,
    pub sockets: &'a BTreeMap<String, String>,
    pub nbd_socket: &'a str,
}

fn child<'a, 'input>(node: Node<'a, 'input>, name: &str) -> Option<Node<'a, 'input>> {
    node.children().find(|child| child.has_tag_name(name))
}

fn devices<'a, 'input>(document: &'a Document<'input>, name: &str) -> Vec<Node<'a, 'input>> {
    let all = child(document.root_element(), "devices").into_iter().flat_map(|devices| devices.children());
    all.filter(|device| device.has_tag_name(name)).collect()
}

/// A disk and its backing files, as far as they name any data.
fn layers<'a, 'input>(disk: Node<'a, 'input>) -> impl Iterator<Item = (Node<'a, 'input>, Node<'a, 'input>)> {
    let has_data = |source: &Node<'_, '_>| {
        source.attributes().any(|one| !["index", "startupPolicy"].contains(&one.name()))
    };
    let all = std::iter::successors(Some(disk), |above| child(*above, "backingStore"));
    all.filter_map(move |layer| Some((layer, child(layer, "source").filter(has_data)?)))
}

fn file_at<'a>(path: &str, images: &'a [Image]) -> Option<&'a Image> {
    images.iter().find(|image| image.volume.contains('/') && Path::new(path).ends_with(&image.volume))
}

/// The saved volume that the source of a layer names.
fn image_of<'a>(layer: Node<'_, '_>, source: Node<'_, '_>, images: &'a [Image]) -> Option<&'a Image> {
    let name = match layer.attribute("type")? {
        "file" => return file_at(source.attribute("file")?, images),
        "volume" => format!("{}/{}", source.attribute("pool")?, source.attribute("volume")?),
        "network" if source.attribute("protocol") == Some("nbd") => {
            source.attribute("name")?.split('~').next()?.to_owned()
        }
        "vhostuser" => {
            let id = SocketName::of(Path::new(source.attribute("path")?))?.volume.0;
            return images.iter().find(|image| image.id == id && id != 0);
        }
        _ => return None,
    };
    images.iter().find(|image| image.volume == name)
}

fn variables<'a, 'input>(document: &'a Document<'input>) -> Option<Node<'a, 'input>> {
    child(child(document.root_element(), "os")?, "nvram")
}

/// The path of the UEFI variables as text, if they have that form.
fn path_in<'a, 'input>(variables: Node<'a, 'input>) -> Option<Node<'a, 'input>> {
    variables.first_child().filter(|first| first.text().is_some_and(|text| !text.trim().is_empty()))
}

/// The things of a guest that these images lack, each with its remedy.
pub fn lacks(guest: &CapturedGuest, images: &[Image]) -> Result<Vec<String>, Error> {
    let document = Document::parse(&guest.definition)?;
    let mut local = BTreeSet::from_iter(guest.local_disks.iter().map(String::as_str));
    for disk in devices(&document, "disk") {
        let target = child(disk, "target").and_then(|target| target.attribute("dev")).unwrap_or_default();
        // The caller names a volume that has no point.
        let is_unsaved = guest
            .images
            .iter()
            .any(|one| one.target == target && images.iter().all(|image| image.volume != one.volume));
        if !is_unsaved && layers(disk).any(|(layer, source)| image_of(layer, source, images).is_none()) {
            local.insert(target);
        }
    }
    let is_emulated =
        |tpm: &Node<'_, '_>| child(*tpm, "backend").and_then(|one| one.attribute("type")) == Some("emulator");
    local.extend(devices(&document, TPM).iter().any(is_emulated).then_some(TPM));
    local.extend(variables(&document).map(|_| GuestRecord::VARIABLES));
    let is_volume = |target| guest.images.iter().any(|image| image.target == target);
    let texts = local.into_iter().filter_map(|target| match target {
        TPM | GuestRecord::VARIABLES if is_volume(target) => None,
        TPM => Some("the local state of its TPM (xsan-cli vm protect moves it into the cluster)".to_owned()),
        GuestRecord::VARIABLES => {
            Some("its local UEFI variables (xsan-cli vm protect moves them into the cluster)".to_owned())
        }
        _ => Some(format!("its local disk {target} (copy it to a pool, or remove it)")),
    });
    Ok(texts.collect())
}

/// The saved volumes that are vhost-user disks.
pub fn with_sockets(content: &Content) -> Result<Vec<&str>, Error> {
    let document = Document::parse(&content.definition)?;
    let disks =
        devices(&document, "disk").into_iter().filter(|disk| disk.attribute("type") == Some("vhostuser"));
    let images =
        disks.flat_map(layers).filter_map(|(layer, source)| image_of(layer, source, &content.images));
    Ok(images.map(|image| image.volume.as_str()).collect())
}

fn escape(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
    text.replace('\'', "&apos;").replace('"', "&quot;")
}

/// Changes of ranges that do not overlap.
#[derive(Default)]
struct Edits(Vec<(Range<usize>, String)>);

impl Edits {
    fn replace(&mut self, node: Option<Node<'_, '_>>, xml: &str) {
        self.0.extend(node.map(|node| (node.range(), xml.to_owned())));
    }

    fn set(&mut self, node: Node<'_, '_>, attribute: &str, value: &str) {
        let found = node.attributes().find(|one| one.name() == attribute);
        self.0.extend(found.map(|one| (one.range(), format!("{attribute}='{}'", escape(value)))));
    }

    /// Lets a layer name its restored volume. Returns whether it has one.
    fn lead(
        &mut self,
        (layer, source): (Node<'_, '_>, Node<'_, '_>),
        images: &[Image],
        to: &Target<'_>,
    ) -> bool {
        let Some(image) = image_of(layer, source, images) else { return false };
        let volume = &to.volumes[&image.volume];
        match layer.attribute("type") {
            Some("file") => self.set(source, "file", &to.files[volume]),
            Some("volume") => {
                let (pool, file) = volume.split_once('/').unwrap_or_default();
                self.set(source, "pool", pool);
                self.set(source, "volume", file);
            }
            Some("vhostuser") => self.set(source, "path", to.sockets.get(volume).map_or("", String::as_str)),
            _ => {
                let is_plain = to.name.len() <= xsan_protocol::limits::NAME_BYTES_MAX
                    && to.name.chars().all(|c| c.is_ascii_graphic() && c != '~');
                self.set(source, "name", &format!("{volume}~{}", if is_plain { to.name } else { to.uuid }));
                // An address would lead to the cluster that was saved. A socket has no TLS.
                self.set(source, "tls", "no");
                let host = format!("<host transport='unix' socket='{}'/>", escape(to.nbd_socket));
                self.replace(child(source, "host"), &host);
            }
        }
        true
    }

    /// Removes the values that two guests must not share. libvirt makes new ones.
    fn separate(&mut self, document: &Document<'_>, to: &Target<'_>) {
        let root = document.root_element();
        self.replace(child(root, "name"), &format!("<name>{}</name>", escape(to.name)));
        self.replace(child(root, "uuid"), &format!("<uuid>{}</uuid>", to.uuid));
        // A TPM with a place of its own would be that of the original.
        for backend in devices(document, TPM).into_iter().filter_map(|tpm| child(tpm, "backend")) {
            self.replace(
                child(backend, "source").filter(|_| backend.attribute("type") == Some("emulator")),
                "",
            );
        }
        for entry in
            root.children().filter(|one| one.has_tag_name("sysinfo")).flat_map(|one| one.descendants())
        {
            self.replace(Some(entry).filter(|entry| entry.attribute("name") == Some("uuid")), "");
        }
        for interface in devices(document, "interface") {
            self.replace(child(interface, "mac"), "");
            self.replace(child(interface, "target"), "");
            let parameters = child(interface, "virtualport").and_then(|port| child(port, "parameters"));
            let id = parameters.and_then(|all| all.attributes().find(|one| one.name() == "interfaceid"));
            self.0.extend(id.map(|id| (id.range(), String::new())));
        }
        for channel in
            devices(document, "channel").into_iter().filter(|one| one.attribute("type") == Some("unix"))
        {
            self.replace(child(channel, "source").filter(|one| one.attribute("mode") == Some("bind")), "");
        }
    }
}

/// Returns the XML of the restored guest, and the local disks that a copy does not get.
pub fn restored(content: &Content, to: &Target<'_>) -> Result<(String, Vec<String>), Error> {
    let (document, images) = (Document::parse(&content.definition)?, &content.images[..]);
    let (mut edits, mut dropped, is_copy) = (Edits::default(), Vec::new(), to.uuid != content.uuid);
    for disk in devices(&document, "disk") {
        let is_local =
            layers(disk).next().is_some_and(|(top, source)| image_of(top, source, images).is_none());
        if is_copy && is_local && child(disk, "readonly").is_none() {
            edits.replace(Some(disk), "");
            dropped
                .extend(child(disk, "target").and_then(|target| target.attribute("dev")).map(str::to_owned));
        } else {
            for layer in layers(disk) {
                edits.lead(layer, images, to);
            }
        }
    }
    if let Some(variables) = variables(&document) {
        let path = path_in(variables);
        let is_saved = match path.and_then(|path| file_at(path.text()?.trim(), images)) {
            Some(image) => {
                edits.replace(path, &escape(&to.files[&to.volumes[&image.volume]]));
                true
            }
            None => layers(variables).any(|layer| edits.lead(layer, images, to)),
        };
        if is_copy && !is_saved {
            let template =
                variables.attribute("template").map(|path| format!("<nvram template='{}'/>", escape(path)));
            edits.replace(Some(variables), &template.unwrap_or_default());
        }
    }
    // A new generation id shows the guest that it has gone back in time. Domain controllers need that.
    edits.replace(child(document.root_element(), "genid"), "<genid/>");
    if is_copy {
        edits.separate(&document, to);
    }
    edits.0.sort_by_key(|(range, _)| std::cmp::Reverse(range.start));
    let mut xml = content.definition.clone();
    edits.0.into_iter().for_each(|(range, text)| xml.replace_range(range, &text));
    Ok((xml, dropped))
}

#[cfg(test)]
mod tests {
    use xsan_protocol::proto::CapturedImage;

    use super::*;

    const XML: &str = "<domain><name>web</name><uuid>1</uuid><genid>5</genid>\
        <os><nvram template='/vars'>/var/lib/web_VARS.fd</nvram></os><devices>\
        <disk type='file'><source file='/old/p/web'/><target dev='vda'/>\
        <backingStore type='volume'><source pool='p' volume='base'/><backingStore/></backingStore></disk>\
        <disk type='network'><source protocol='nbd' name='n~web'><host name='10.0.0.1'/></source><target dev='vdb'/></disk>\
        <disk type='vhostuser'><source type='unix' path='/old/7.sock'/><target dev='vdc'/></disk>\
        <disk type='file'><source file='/srv/web'/><target dev='vdd'/></disk>\
        <disk type='file'><target dev='sda'/><readonly/></disk>\
        <interface><mac address='52:54:00:00:00:01'/></interface>\
        <tpm><backend type='emulator'><source type='dir' path='/srv/tpm'/></backend></tpm>\
        <graphics passwd='a&amp;b'/></devices></domain>";

    fn content() -> Content {
        let image = |(volume, id): (&str, u32)| Image { volume: volume.to_owned(), id, ..Image::default() };
        let images = [("p/web", 1), ("p/base", 2), ("n", 3), ("v", 7)].map(image).into();
        Content { name: "web".into(), uuid: "1".into(), definition: XML.into(), images }
    }

    #[test]
    fn local_things_are_named_unless_they_are_volumes() {
        let mut guest = CapturedGuest { definition: XML.into(), ..CapturedGuest::default() };
        let starts = |guest: &CapturedGuest| {
            let all = lacks(guest, &content().images).expect("valid");
            Vec::from_iter(all.iter().map(|text| text.split(" (").next().unwrap_or_default().to_owned()))
        };
        assert_eq!(
            starts(&guest),
            ["its local UEFI variables", "the local state of its TPM", "its local disk vdd"]
        );
        guest.images = ["nvram", "tpm"]
            .map(|target| CapturedImage { target: target.into(), ..Default::default() })
            .into();
        assert_eq!(starts(&guest), ["its local disk vdd"]);
    }

    #[test]
    fn a_copy_shares_nothing_with_its_original() {
        let map = |pairs: &[(&str, &str)]| {
            BTreeMap::from_iter(pairs.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())))
        };
        let to = Target {
            name: "a&b",
            uuid: "2",
            volumes: &map(&[("p/web", "p/b"), ("p/base", "p/b-base"), ("n", "b-n"), ("v", "b-v")]),
            files: &map(&[("p/b", "/new/p/b")]),
            sockets: &map(&[("b-v", "/new/9.sock")]),
            nbd_socket: "/new/nbd.sock",
        };
        let copy = "<domain><name>a&amp;b</name><uuid>2</uuid><genid/><os><nvram template='/vars'/></os><devices>\
            <disk type='file'><source file='/new/p/b'/><target dev='vda'/>\
            <backingStore type='volume'><source pool='p' volume='b-base'/><backingStore/></backingStore></disk>\
            <disk type='network'><source protocol='nbd' name='b-n~a&amp;b'>\
            <host transport='unix' socket='/new/nbd.sock'/></source><target dev='vdb'/></disk>\
            <disk type='vhostuser'><source type='unix' path='/new/9.sock'/><target dev='vdc'/></disk>\
            <disk type='file'><target dev='sda'/><readonly/></disk>\
            <interface></interface><tpm><backend type='emulator'></backend></tpm>\
            <graphics passwd='a&amp;b'/></devices></domain>";
        assert_eq!(restored(&content(), &to), Ok((copy.to_owned(), vec!["vdd".to_owned()])));
        let (same, dropped) = restored(&content(), &Target { name: "web", uuid: "1", ..to }).expect("valid");
        assert!(
            dropped.is_empty()
                && ["/srv/web", "web_VARS.fd", "<mac ", "<genid/>"].iter().all(|text| same.contains(text))
        );
    }
}
