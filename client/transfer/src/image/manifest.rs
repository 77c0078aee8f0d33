//! Compares the disk of an appliance with the checksum in its manifest, the member `NAME.mf`.
//!
//! The checksum is that of the member as the archive stores it. The manifest may follow the disk, and a pipe is read once.
//! So a disk before its manifest is hashed with every algorithm. Other archives are not hashed, because that is slow.
//! Only the imported disk is checked: people edit the description without correcting the manifest.

use std::io::{self, Read};

use ring::digest::{Algorithm, Context, Digest, SHA1_FOR_LEGACY_USE_ONLY, SHA256, SHA512};

use super::sniff::has_ending;

/// Programs spell their names in many ways, so the length of a checksum decides.
static ALGORITHMS: [&Algorithm; 3] = [&SHA1_FOR_LEGACY_USE_ONLY, &SHA256, &SHA512];
/// The lengths of MD5, SHA-1 and SHA-2.
const CHECKSUM_BYTES: [usize; 6] = [16, 20, 28, 32, 48, 64];
const MANIFEST_BYTES_MAX: u64 = 1 << 20;

/// The checksums of one archive.
pub struct Checksums {
    is_appliance: bool,
    /// The files of the manifests, with their paths in the archive.
    listed: Vec<(String, Vec<u8>)>,
    /// The imported member.
    disk: Option<(String, Vec<Digest>)>,
}

/// Hashes a member while it is read.
pub struct Hashed<R> {
    input: R,
    contexts: Vec<Context>,
}

impl<R: Read> Read for Hashed<R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(bytes)?;
        self.contexts.iter_mut().for_each(|context| context.update(&bytes[..count]));
        Ok(count)
    }
}

pub fn is_manifest(member: &str) -> bool {
    has_ending(member, &[".mf"])
}

/// Reads `SHA256(disk.vmdk)= 5e…` with any blanks, or `5e… *disk.vmdk` of sha256sum.
fn parse_line(line: &str) -> Option<(&str, Vec<u8>)> {
    let tagged = line.rsplit_once('=').and_then(|(named, checksum)| {
        Some((checksum, named.split_once('(')?.1.trim_end().strip_suffix(')')?))
    });
    let (checksum, file) = tagged.or_else(|| line.trim_start_matches('\u{feff}').trim().split_once(' '))?;
    let file = file.trim_start_matches([' ', '*']).trim_start_matches("./");
    // An absolute path is one on the host that made the manifest.
    let file = if file.starts_with('/') { file.rsplit('/').next()? } else { file };
    let checksum = hex_simd::decode_to_vec(checksum.trim()).ok();
    Some((file, checksum.or_else(|| tagged.map(|_| Vec::new()))?))
}

impl Checksums {
    pub fn new(archive: &str) -> Self {
        Self { is_appliance: has_ending(archive, &[".ova"]), listed: Vec::new(), disk: None }
    }

    pub fn read_manifest(&mut self, member: &str, input: impl Read) -> io::Result<()> {
        let mut bytes = Vec::new();
        input.take(MANIFEST_BYTES_MAX).read_to_end(&mut bytes)?;
        // PowerShell writes UTF-16.
        let text = match bytes.strip_prefix(b"\xff\xfe") {
            Some(rest) => String::from_utf16_lossy(&Vec::from_iter(
                rest.as_chunks().0.iter().map(|unit| u16::from_le_bytes(*unit)),
            )),
            None => String::from_utf8_lossy(&bytes).into_owned(),
        };
        let folder = member.trim_end_matches(|last| last != '/');
        let lines = text.lines().filter_map(parse_line);
        self.listed.extend(lines.map(|(file, checksum)| (format!("{folder}{file}"), checksum)));
        Ok(())
    }

    fn of<'a>(&'a self, member: &'a str) -> impl Iterator<Item = &'a Vec<u8>> {
        self.listed.iter().filter(move |(file, _)| file == member).map(|(_, checksum)| checksum)
    }

    pub fn begin<R>(&mut self, member: &str, input: R) -> Hashed<R> {
        self.is_appliance |= has_ending(member, &[".ovf", ".vmdk", ".vmdk.gz"]);
        let may_follow = self.is_appliance && self.of(member).next().is_none();
        let is_needed = |one: &&Algorithm| {
            may_follow || self.of(member).any(|checksum| checksum.len() == one.output_len())
        };
        Hashed { input, contexts: ALGORITHMS.into_iter().filter(is_needed).map(Context::new).collect() }
    }

    /// Ends the member that has the disk.
    pub fn end_disk(&mut self, member: &str, mut hashed: Hashed<impl Read>) -> io::Result<()> {
        io::copy(&mut hashed, &mut io::sink())?;
        self.disk = Some((member.to_owned(), hashed.contexts.into_iter().map(Context::finish).collect()));
        Ok(())
    }

    /// Call it at the end of the archive.
    pub fn check(&self) -> io::Result<()> {
        let Some((member, digests)) = &self.disk else { return Ok(()) };
        if self.of(member).any(|listed| !CHECKSUM_BYTES.contains(&listed.len())) {
            return Err(io::Error::other(format!("the manifest has a malformed checksum for {member}")));
        }
        let differs = |listed: &Vec<u8>| {
            digests.iter().map(Digest::as_ref).any(|found| found.len() == listed.len() && found != listed)
        };
        match self.of(member).any(differs) {
            true => Err(io::Error::other(format!("{member} does not have the checksum in the manifest"))),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The SHA-1 of `abc`.
    const SUM: &str = "a9993e364706816aba3e25717850c26c9cd0d89d";

    #[test]
    fn a_malformed_checksum_refuses_the_disk() {
        for checksum in [&SUM[1..], &SUM[2..], "none"] {
            let mut checksums = Checksums::new("a.ova");
            checksums.read_manifest("a.mf", format!("SHA1(a.vmdk)= {checksum}").as_bytes()).unwrap();
            let hashed = checksums.begin("a.vmdk", &b"abc"[..]);
            checksums.end_disk("a.vmdk", hashed).unwrap();
            assert!(checksums.check().is_err(), "{checksum}");
        }
    }

    #[test]
    fn manifests_are_read_as_programs_write_them() {
        let plain = format!("SHA1(a.ovf)= 00\nSHA1(disk (1).vmdk)= {SUM}\n");
        for manifest in [
            format!("\u{feff}SHA1 (./disk (1).vmdk) = {} \r\n", SUM.to_uppercase()).into_bytes(),
            format!("\u{feff}{plain}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
            plain.into_bytes(),
            format!("SHA1(/exports/disk (1).vmdk)= {SUM}").into_bytes(),
            format!("{SUM} *disk (1).vmdk").into_bytes(),
        ] {
            let passes = |content: &[u8; 3]| {
                let (mut checksums, disk) = (Checksums::new("-"), "vm/disk (1).vmdk");
                let hashed = checksums.begin(disk, &content[..]);
                checksums.end_disk(disk, hashed).unwrap();
                checksums.read_manifest("vm/a.mf", &manifest[..]).unwrap();
                checksums.check().is_ok()
            };
            assert_eq!([b"abc", b"abd"].map(passes), [true, false]);
        }
    }
}
