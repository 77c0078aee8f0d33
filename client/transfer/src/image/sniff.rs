//! Recognises the kind of a file by its first bytes, and by its name.
//!
//! A raw disk has no signature, so it is what remains. Signatures have at least 3 bytes and a fixed place.
//!
//! Invariant: a guest can write any signature to its disk. So a signature counts only if the name or the user confirms it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::{ImageFormat, content};
use crate::compressed::Compression;
use crate::error::image::ImageError;

/// Bytes that [`kind`] needs, unless the file is shorter.
pub const HEAD_BYTES: usize = 64 << 10;
const SECTOR: usize = 512;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A disk image, with the name of its format in qemu-img.
    Image(&'static str),
    Compressed(Compression),
    Tar,
    Zip,
    /// The name of the program or format that has encrypted it.
    Encrypted(&'static str),
    /// No disk. The text completes "it is".
    Other(&'static str),
    Raw,
}

const SPLIT_ZIP: &str = "a split zip archive; join its parts first: zip -s 0 NAME.zip --out whole.zip";

const SIGNATURES: &[(&[u8], Kind)] = &[
    (b"QFI\xfb\0\0\0\x01", Kind::Image("qcow")),
    (b"WithoutFreeSpace", Kind::Image("parallels")),
    (b"WithouFreSpacExt", Kind::Image("parallels")),
    (b"Bochs Virtual HD Image", Kind::Image("bochs")),
    (b"#!/bin/sh\n#V2.0 Format\n", Kind::Image("cloop")),
    (b"PK\x03\x04", Kind::Zip),
    (b"PK\x05\x06", Kind::Zip),
    (b"PK\x07\x08", Kind::Other(SPLIT_ZIP)),
    (b"PK00PK\x03\x04", Kind::Other(SPLIT_ZIP)),
    (b"LUKS\xba\xbe", Kind::Encrypted("LUKS")),
    (b"Salted__", Kind::Encrypted("OpenSSL")),
    (b"age-encryption.org/", Kind::Encrypted("age")),
    (b"-----BEGIN PGP MESSAGE", Kind::Encrypted("PGP")),
    (b"XSANDIFF", Kind::Other("a file with changes of a volume, for xsan-cli volume import-diff")),
    (b"version https://git-lfs", Kind::Other("a pointer of Git LFS; git lfs pull fetches the file")),
    (b"7z\xbc\xaf\x27\x1c", Kind::Other("a 7z archive, which you must unpack first")),
    (b"Rar!\x1a\x07", Kind::Other("a RAR archive, which you must unpack first")),
    (b"MSCF\0\0\0\0", Kind::Other("a CAB archive, which you must unpack first")),
    (b"070701", Kind::Other("a cpio archive, which you must unpack first")),
    (b"\x04\x22\x4d\x18", Kind::Other("compressed with lz4, which you must unpack first")),
    (b"LZIP\x01", Kind::Other("compressed with lzip, which you must unpack first")),
    (b"\x89LZO\0", Kind::Other("compressed with lzop, which you must unpack first")),
    (b"\x02\x21\x4c\x18", Kind::Other("compressed with lz4, which you must unpack first")),
    (b"LRZI\0", Kind::Other("compressed with lrzip, which you must unpack first")),
    (b"BZ3v1", Kind::Other("compressed with bzip3, which you must unpack first")),
    (b"\xff\x06\0\0sNaPpY", Kind::Other("compressed with snappy, which you must unpack first")),
    (b"7kSt\xa0\x31\x83\xd3", Kind::Other("a zpaq archive, which you must unpack first")),
    (b"xar!\0\x1c", Kind::Other("a xar archive, which you must unpack first")),
    (b"070702", Kind::Other("a cpio archive, which you must unpack first")),
    (b"070707", Kind::Other("a cpio archive, which you must unpack first")),
    (b"\x1f\x9d\x90", Kind::Other("compressed with compress, which you must unpack first")),
    (b"VMA\0\0\0\0\x01", Kind::Other("a backup of Proxmox, which you must unpack with vma extract")),
    (b"\x3a\xff\x26\xed", Kind::Other("a sparse image of Android, which you must unpack with simg2img")),
    (b"rbd diff v", Kind::Other("a file with changes of a Ceph image")),
    (b"MSWIM\0\0\0", Kind::Other("a WIM archive of Windows")),
    (b"QEVM\0\0\0", Kind::Other("the saved memory of a guest")),
    (b"LibvirtQemudSave", Kind::Other("the saved memory of a guest")),
    (b"!<arch>\n", Kind::Other("a Debian package or an ar archive")),
    (b"\xed\xab\xee\xdb", Kind::Other("an RPM package")),
    (b"\x7fELF", Kind::Other("a program")),
    (b"MZ\x90\0\x03\0", Kind::Other("a program")),
    (b"%PDF-", Kind::Other("a PDF document")),
    (b"\x89PNG\r\n", Kind::Other("a picture")),
    (b"\xff\xd8\xff\xe0", Kind::Other("a picture")),
    (b"\xff\xd8\xff\xe1", Kind::Other("a picture")),
    (b"GIF89a", Kind::Other("a picture")),
    (b"SQLite format 3\0", Kind::Other("an SQLite database")),
    (b"d8:announce", Kind::Other("a torrent file")),
    (b"\xff\xfe<\0", Kind::Other("an HTML or XML document")),
];

/// The endings of formats that cannot be raw, with their names in qemu-img.
const IMAGE_ENDINGS: &[(&str, &str)] = &[
    (".qcow2", "qcow2"),
    (".qcow", "qcow"),
    (".qed", "qed"),
    (".vmdk", "vmdk"),
    (".vdi", "vdi"),
    (".vhd", "vpc"),
    (".vhdx", "vhdx"),
    (".dmg", "dmg"),
];
const COMPRESSED_ENDINGS: &[&str] = &[".gz", ".xz", ".zst", ".zstd", ".bz2", ".lzma"];
const COMPRESSED_TAR_ENDINGS: &[&str] = &[".tgz", ".txz", ".tzst", ".tbz", ".tbz2", ".tlz"];
const ARCHIVE_ENDINGS: &[&str] = &[".tar", ".ova", ".box", ".zip"];
/// The endings of packed files that cannot be unpacked here. Some of these formats have no signature.
const FOREIGN_ENDINGS: &[&str] = &[
    ".7z", ".rar", ".lz", ".lz4", ".lzo", ".lrz", ".z", ".zz", ".br", ".bz", ".bz3", ".sz", ".gzip",
    ".bzip2", ".taz", ".tzo", ".zipx", ".zpaq", ".cab", ".cpio", ".arj", ".lzh", ".xar", ".wim", ".vma",
    ".xva",
];

pub fn kind(head: &[u8]) -> Kind {
    // A tar archive begins with the name of a file, which may look like any signature.
    if head.get(257..263).is_some_and(|magic| magic == b"ustar\0" || magic == b"ustar ") {
        return Kind::Tar;
    }
    let listed = SIGNATURES.iter().find(|(signature, _)| head.starts_with(signature)).map(|(_, kind)| *kind);
    listed
        .or_else(|| content::signature(head).map(Kind::Image))
        .or_else(|| Compression::of(head).map(Kind::Compressed))
        .or_else(|| text(head))
        .unwrap_or(if head.len() < SECTOR { Kind::Other("shorter than a sector") } else { Kind::Raw })
}

fn text(head: &[u8]) -> Option<Kind> {
    if head.iter().any(|byte| byte.is_ascii_control() && !byte.is_ascii_whitespace() && *byte != 0x1b) {
        return None;
    }
    let text = String::from_utf8_lossy(head).to_ascii_lowercase();
    let text = text.trim_start_matches('\u{feff}').trim_start();
    // Tests of storage fill disks with one letter.
    let has_words = text.contains(|c: char| c.is_ascii_whitespace() || c == '"');
    Some(match text.chars().next()? {
        '<' if text.contains("<html") || text.starts_with("<!doctype html") => Kind::Other("an HTML page"),
        '<' if text.contains('>') => Kind::Other("an XML document"),
        '{' | '[' if text.contains('"') => Kind::Other("a JSON document"),
        _ if text.contains("createtype=") => Kind::Image("vmdk"),
        _ if has_words || !head.len().is_multiple_of(SECTOR) => Kind::Other("text"),
        _ => return None,
    })
}

/// Whether the name of a file confirms the signature at its start. A member of an archive has `is_member`.
pub fn is_confirmed(kind: Kind, name: &str, is_member: bool) -> bool {
    match kind {
        Kind::Image(_) => promised(name).is_some() || is_member && is_disk_of_vagrant(name),
        Kind::Compressed(_) | Kind::Tar | Kind::Zip => is_named_packed(name),
        Kind::Encrypted(_) | Kind::Other(_) | Kind::Raw => true,
    }
}

/// A box for libvirt has its qcow2 images as `box.img`, or as `box_0.img` and so on.
fn is_disk_of_vagrant(member: &str) -> bool {
    let number = member.strip_prefix("box").and_then(|rest| rest.strip_suffix(".img"));
    number.is_some_and(|number| number.bytes().all(|byte| byte == b'_' || byte.is_ascii_digit()))
}

/// The refusal of a file whose signature nothing confirms.
pub fn ambiguous(image: &str, kind: Kind) -> ImageError {
    let looks = match kind {
        Kind::Image("vpc") => "a VHD image".to_owned(),
        Kind::Image(format) => format!("a {format} image"),
        Kind::Compressed(compression) => format!("a file of {}", compression.name()),
        _ => "an archive".to_owned(),
    };
    ImageError::Ambiguous { image: image.to_owned(), looks }
}

/// Returns the format of a file that is not unpacked any further, as qemu-img names it.
///
/// `image` names the file in errors. `given` is the format that the user has named.
pub fn format(
    image: &str,
    name: &str,
    head: &[u8],
    given: Option<ImageFormat>,
) -> Result<&'static str, ImageError> {
    let image = image.to_owned();
    if head.is_empty() {
        return Err(ImageError::Empty { image });
    }
    if given == Some(ImageFormat::Raw) {
        return Ok("raw");
    }
    let found = match (kind(head), promised(name)) {
        (Kind::Image(format), _) => format,
        (Kind::Encrypted(with), _) => return Err(ImageError::Encrypted { image, with }),
        (Kind::Other(what), _) => return Err(ImageError::NotADisk { image, why: format!("it is {what}") }),
        (Kind::Compressed(_) | Kind::Tar | Kind::Zip, _) => return Err(ImageError::Packed { image }),
        (Kind::Raw, None) if promises_packing(name) => {
            let why = "its name promises a packed file or an archive, but it does not begin like a known one; \
                unpack it first, and join the parts of a split archive before that";
            return Err(ImageError::NotADisk { image, why: why.to_owned() });
        }
        (Kind::Raw, None) => "raw",
        (Kind::Raw, Some(_)) if given.is_some() => "raw",
        // These two may have their signature only at the end.
        (Kind::Raw, Some(format @ ("vpc" | "dmg"))) => format,
        (Kind::Raw, Some(format)) => {
            let why = format!("its name promises the format {format}, but it lacks that signature");
            return Err(ImageError::NotADisk { image, why });
        }
    };
    match given.map(ImageFormat::name) {
        Some(given) if given != found => {
            Err(ImageError::Tool { image, message: format!("the image is not in {given} format") })
        }
        _ => Ok(found),
    }
}

pub fn has_ending(name: &str, endings: &[&str]) -> bool {
    let name = name.to_ascii_lowercase();
    endings.iter().any(|ending| name.ends_with(ending))
}

/// The format that the name of a file promises. The flat extent of a VMDK is raw.
fn promised(name: &str) -> Option<&'static str> {
    let found = IMAGE_ENDINGS.iter().find(|(ending, _)| has_ending(name, &[ending]));
    found.filter(|_| !has_ending(name, &["-flat.vmdk"])).map(|(_, format)| *format)
}

/// Whether a name is that of a packed file or an archive, or of a part such as `a.z01`, `a.r00` or `a.7z.002`.
fn promises_packing(name: &str) -> bool {
    let is_number = |text: &str| text.len() >= 2 && text.bytes().all(|byte| byte.is_ascii_digit());
    let Some((stem, ending)) = name.rsplit_once('.') else { return false };
    let whole = if is_number(ending) { stem } else { name };
    ending.strip_prefix(['z', 'Z', 'r', 'R']).is_some_and(is_number)
        || [COMPRESSED_ENDINGS, COMPRESSED_TAR_ENDINGS, ARCHIVE_ENDINGS, FOREIGN_ENDINGS]
            .iter()
            .any(|endings| has_ending(whole, endings))
}

/// Whether a file is to be unpacked. With `--format raw`, its content alone does not decide: a guest can write any.
pub fn is_packed(name: &str, head: &[u8], given: Option<ImageFormat>) -> bool {
    matches!(kind(head), Kind::Compressed(_) | Kind::Tar | Kind::Zip)
        && (is_named_packed(name) || given != Some(ImageFormat::Raw))
}

fn is_named_packed(name: &str) -> bool {
    [COMPRESSED_ENDINGS, COMPRESSED_TAR_ENDINGS, ARCHIVE_ENDINGS]
        .iter()
        .any(|endings| has_ending(name, endings))
}

/// The name that a compressed file has once it is unpacked.
pub fn unpacked_name(name: &str) -> String {
    match name.rsplit_once('.') {
        Some((stem, _)) if has_ending(name, COMPRESSED_ENDINGS) => stem.to_owned(),
        Some((stem, _)) if has_ending(name, COMPRESSED_TAR_ENDINGS) => format!("{stem}.tar"),
        _ => name.to_owned(),
    }
}

/// Whether a member of an archive is itself an archive with disks.
pub fn is_appliance(name: &str) -> bool {
    has_ending(name, &[".ova", ".box"])
}

/// Whether a member of an archive is a disk, and not a description, a manifest or firmware.
pub fn is_disk(name: &str, head: &[u8]) -> bool {
    // macOS stores the attributes of `a.img` as `._a.img`.
    let is_attributes = name.rsplit('/').next().is_some_and(|file| file.starts_with("._"));
    // zip calls its standard input `-`.
    let is_named =
        name == "-" || promised(name).is_some() || has_ending(name, &[".img", ".raw", "-flat.vmdk"]);
    let has_boot_sector = head.get(SECTOR - 2..SECTOR).is_some_and(|end| end == b"\x55\xaa");
    !is_attributes && (is_named || has_boot_sector || matches!(kind(head), Kind::Image(_)))
}

/// The result of the search for a disk.
#[derive(Clone, Debug)]
pub struct Found {
    /// As qemu-img names it.
    pub format: &'static str,
    /// The layers of compression and archives, from the outside.
    pub packing: Vec<&'static str>,
    pub member: Option<String>,
    /// The user has called it raw, but it begins like a compressed file or an archive.
    pub looks_packed: bool,
    /// Set at the end of a raw stream, if the footer of a fixed VHD was left out there.
    pub had_vhd_footer: Arc<AtomicBool>,
}

impl Found {
    pub fn new(
        format: &'static str,
        head: &[u8],
        packing: Vec<&'static str>,
        member: Option<String>,
    ) -> Self {
        let looks_packed = matches!(kind(head), Kind::Compressed(_) | Kind::Tar | Kind::Zip);
        Self { format, packing, member, looks_packed, had_vhd_footer: Arc::default() }
    }

    pub fn format_name(&self) -> &'static str {
        if self.format == "vpc" || self.had_vhd_footer.load(Ordering::Relaxed) { "vhd" } else { self.format }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raw_disks_are_not_taken_for_text() {
        let labelled = [b"a label at the start\n".as_slice(), &[0; 4075]].concat();
        for head in [&vec![b'B'; HEAD_BYTES], &vec![b'<'; 512], &vec![b' '; 512], &vec![0xff; 512], &labelled]
        {
            assert_eq!(kind(head), Kind::Raw);
        }
    }

    #[test]
    fn unknown_content_with_the_name_of_a_packed_file_needs_format_raw() {
        for ending in "lzma zip z01 Z100 7z 7z.002 rar r00 lz Z br tgz tar gz ova".split(' ') {
            let of = |given| format("a", &format!("a.{ending}"), &[7; 512], given);
            assert!(matches!(of(None), Err(ImageError::NotADisk { .. })), "{ending}");
            assert_eq!(of(Some(ImageFormat::Raw)).ok(), Some("raw"));
        }
        for name in ["-", "a.raw", "a.gz.img", "debian-12.04", "a.r1", "a.zip/disk", "quiz"] {
            assert_eq!(format("a", name, &[7; 512], None).ok(), Some("raw"), "{name}");
        }
    }

    #[test]
    fn the_name_of_a_raw_export_confirms_no_signature() {
        let kinds = [Kind::Image("qcow2"), Kind::Tar, Kind::Zip, Kind::Compressed(Compression::Xz)];
        for name in ["vm.raw", "vm.img", "box.img", "-", "vm"] {
            assert!(kinds.iter().all(|kind| !is_confirmed(*kind, name, false)), "{name}");
        }
        assert!(is_confirmed(kinds[0], "vm.qcow2", false) && is_confirmed(kinds[0], "box_1.img", true));
        assert!(is_confirmed(Kind::Tar, "vm.ova", false) && !is_confirmed(kinds[0], "vm.img", true));
    }

    #[test]
    fn the_name_decides_only_for_content_without_a_signature() {
        let of = |name, head: &[u8]| format("a", name, head, None).ok();
        assert_eq!(of("a.QCOW2", &[0; 512]), None);
        assert_eq!(of("a-flat.vmdk", &[0; 512]), Some("raw"));
        assert_eq!(of("a.vhd", &[0; 512]), Some("vpc"));
        assert_eq!(of("a.qcow2", b"KDMV"), Some("vmdk"));
    }
}
