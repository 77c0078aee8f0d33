//! Facts in the first bytes of an image that must be known before qemu-img opens it.
//!
//! `format` is always the name in qemu-img.

use crate::error::image::ImageError;

/// Refuses images whose data qemu-img cannot read.
pub fn check(format: &str, head: &[u8], image: &str) -> Result<(), ImageError> {
    if is_encrypted(format, head) {
        return Err(ImageError::Encrypted { image: image.to_owned(), with: "a password" });
    }
    if is_differencing_vhd(format, head) {
        return Err(ImageError::VhdParent { image: image.to_owned() });
    }
    Ok(())
}

fn is_encrypted(format: &str, head: &[u8]) -> bool {
    let method = match format {
        "qcow2" => head.get(32..36),
        "qcow" => head.get(36..40),
        _ => None,
    };
    method.is_some_and(|method| method != [0; 4])
}

/// Whether a VHD has only the changes since its parent. qemu-img would read the parent's data as zeroes.
fn is_differencing_vhd(format: &str, head: &[u8]) -> bool {
    format == "vpc"
        && head.starts_with(b"conectix")
        && head.get(60..64).is_some_and(|kind| kind == [0, 0, 0, 4])
}

/// Whether the image has a data file or separate extents. Even `qemu-img info` may open these.
pub fn has_data_elsewhere(format: &str, head: &[u8]) -> bool {
    match format {
        "qcow2" => xsan_client::overlay::has_data_file(head),
        // A sparse extent without capacity has only a descriptor.
        "vmdk" if head.starts_with(b"KDMV") => head.get(12..20).is_some_and(|capacity| capacity == [0; 8]),
        "vmdk" => !head.starts_with(b"COWD"),
        _ => false,
    }
}
