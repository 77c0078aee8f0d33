//! Translates the definition of a mirror's guest for a host of this site, as a restore does.
//!
//! Invariant: each disk of the result is a member of the mirror. Any other path may be another guest's disk here.

use std::collections::BTreeMap;

use roxmltree::{Document, Error, Node};
use xsan_client::ControlClient;
use xsan_protocol::error::Code;
use xsan_protocol::grpc::Boxed;
use xsan_protocol::proto::GetMirrorGuestRequest;

use super::{Target, child, devices, image_of, layers, restored, with_sockets};
use crate::backup::guests::{Content, Image, refusal};
use crate::error::{About, TransferError};

fn target<'a>(disk: Node<'a, '_>) -> &'a str {
    child(disk, "target").and_then(|target| target.attribute("dev")).unwrap_or_default()
}

/// A guest without the disks that are left out.
struct Checked {
    content: Content,
    /// The disks with a layer that is none of the images.
    untranslated: Vec<String>,
}

fn check(name: &str, xml: &str, images: Vec<Image>, without: &[String]) -> Result<Checked, Error> {
    let document = Document::parse(xml)?;
    let (mut definition, mut untranslated) = (xml.to_owned(), Vec::new());
    for disk in devices(&document, "disk").into_iter().rev() {
        if without.iter().any(|one| one == target(disk)) {
            definition.replace_range(disk.range(), "");
        } else if layers(disk).any(|(layer, source)| image_of(layer, source, &images).is_none()) {
            untranslated.insert(0, target(disk).to_owned());
        }
    }
    let uuid = child(document.root_element(), "uuid").and_then(|uuid| uuid.text()).unwrap_or_default();
    let content = Content { name: name.to_owned(), uuid: uuid.to_owned(), definition, images };
    Ok(Checked { content, untranslated })
}

/// Returns libvirt's XML for the host of the client's first address, and opens the vhost-user sockets there.
///
/// `without`: the disks to leave out, such as `vdb`.
pub fn mirrored_definition<'a>(
    client: &'a ControlClient,
    request: GetMirrorGuestRequest,
    without: &'a [String],
) -> Boxed<'a, Result<String, TransferError>> {
    Box::pin(translate(client, request, without))
}

async fn translate(
    client: &ControlClient,
    request: GetMirrorGuestRequest,
    without: &[String],
) -> Result<String, TransferError> {
    let (host, mirror, name) = (client.only_at(None), request.name.clone(), &request.guest.clone());
    let request = GetMirrorGuestRequest { translates: true, ..request };
    let mut saved = client.describe_mirror_guest(request).await.about("mirror", &mirror)?;
    // A path cannot lead to a volume that has left its pool.
    saved.images.retain(|image| !image.name.contains('/') || image.volume.contains('/'));
    let images =
        saved.images.iter().map(|one| Image { volume: one.name.clone(), id: one.id, ..Image::default() });
    let invalid = |error| refusal(Code::FileInvalid, name, format!("its definition is no XML: {error}"));
    let Checked { content, untranslated } =
        check(name, &saved.xml, images.collect(), without).map_err(invalid)?;
    if !untranslated.is_empty() {
        let disks = untranslated.join(",");
        let problem = format!(
            "mirror {mirror} knows no volume for its disk {disks}, whose path may be another guest's disk here; \
             give --without {disks}, and attach the right volume afterwards"
        );
        return Err(refusal(Code::DiskUntranslated, name, problem));
    }
    let node = host.describe_host().await?;
    let volumes = &BTreeMap::from_iter(saved.images.into_iter().map(|image| (image.name, image.volume)));
    let is_file = |volume: &&String| volume.contains('/');
    let path = |volume: &String| (volume.clone(), format!("{}/{volume}", node.pool_directory));
    let files = &BTreeMap::from_iter(volumes.values().filter(is_file).map(path));
    let is_named = |saved: &String| content.definition.contains(&format!("/{}", super::escape(saved)));
    if node.pool_directory.is_empty() && volumes.keys().filter(is_file).any(is_named) {
        let problem =
            format!("the host of {} has no pool; make it with xsan-cli libvirt create-pool", node.node);
        return Err(refusal(Code::NotFound, name, problem));
    }
    let mut sockets = BTreeMap::new();
    for volume in with_sockets(&content).map_err(invalid)?.into_iter().map(|saved| &volumes[saved]) {
        sockets.insert(volume.clone(), host.open_vhost(volume).await.about("volume", volume)?);
    }
    let to =
        Target { name, uuid: &content.uuid, volumes, files, sockets: &sockets, nbd_socket: &node.nbd_socket };
    Ok(restored(&content, &to).map_err(invalid)?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_disk_has_a_volume_or_is_left_out() {
        let xml = "<domain><uuid>1</uuid><devices>\
            <disk type='vhostuser'><source path='/a/vhost/1.sock'/><target dev='vda'/></disk>\
            <disk type='vhostuser'><source path='/a/vhost/2-5c1e09a4b2d3.sock'/><target dev='vdb'/></disk>\
            <disk type='file'><source file='/srv/web'/><target dev='vdc'/></disk>\
            <disk type='file'><target dev='sda'/><readonly/></disk></devices></domain>";
        let run = |ids: [u32; 2], without: &[String]| {
            let images = ids.map(|id| Image { volume: format!("v{id}"), id, ..Image::default() });
            check("web", xml, images.into(), without).expect("valid")
        };
        assert_eq!(run([1, 2], &[]).untranslated, ["vdc"]);
        assert_eq!(run([0, 0], &[]).untranslated, ["vda", "vdb", "vdc"], "0.5.0 has sent no ids");
        let Checked { content, untranslated } = run([1, 0], &["vdb".to_owned(), "vdc".to_owned()]);
        assert!(untranslated.is_empty() && content.definition.matches("<disk").count() == 2);
    }
}
