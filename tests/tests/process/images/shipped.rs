//! Images as people have them: packed, piped, cut off, or no disk at all.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use serde_json::{Value, json};
use xsan_protocol::error::Code;
use xsan_tests::cluster::Cluster;
use xsan_tests::support::random::Random;
use xsan_tests::support::wait::{Look, until};

use super::{MIB, exists, read, shell, used_bytes};

const SIZE: usize = 4 * MIB;
const IMPORT: &str = "xsan-cli volume import --replica-count 1";

/// A cluster with `disk.raw` and `disk.qcow2` in its directory. The disk ends with a hole.
fn cluster_with_disk() -> (Cluster, Vec<u8>) {
    let cluster = Cluster::start_small(1).unwrap();
    let (mut content, mut random) = (vec![0; SIZE], Random::new(42));
    for range in [0..70_000, 2 * MIB + 512..2 * MIB + 196_608] {
        random.fill(&mut content[range]);
    }
    fs::write(cluster.directory().join("full.raw"), &content).unwrap();
    let make =
        "cp --sparse=always full.raw disk.raw; qemu-img convert -O qcow2 disk.raw disk.qcow2; mkdir spool";
    shell(&cluster, make).succeeded().unwrap();
    (cluster, content)
}

fn refuse(cluster: &Cluster, script: &str, code: Code, words: &[&str]) {
    shell(cluster, script).refused_with(&[code], words).unwrap();
    assert!(!exists(cluster, "vm"), "{script} has left a volume");
}

/// Regression: `disk.qcow2.xz` became a volume with the compressed bytes.
#[test]
fn packed_images_are_unpacked() {
    let (cluster, content) = cluster_with_disk();
    let halves = |program: &str| {
        format!("(head -c 99999 disk.raw | {program}; tail -c +100000 disk.raw | {program}) >")
    };
    let ova = "qemu-img convert -O vmdk -o subformat=streamOptimized disk.raw d.vmdk; gzip d.vmdk; \
        echo '<Envelope/>' > a.ovf; tar --format=ustar -cf a.ova a.ovf d.vmdk.gz; cp a.ova";
    let vagrant =
        "cp disk.qcow2 box.img; echo '{\"a\": 1}' > metadata.json; tar -cz ./metadata.json ./box.img >";
    let vhd = "qemu-img convert -O vpc -o subformat=fixed,force_size disk.raw a.vhd; zip -q - a.vhd >";
    let cases = [
        ("xz < disk.qcow2 >".to_owned(), "disk.qcow2.xz", "qcow2", json!(["xz"])),
        ("xz --format=lzma < disk.qcow2 >".to_owned(), "x.qcow2.lzma", "qcow2", json!(["lzma"])),
        ("xz --format=lzma -0 < disk.raw >".to_owned(), "d.raw.lzma", "raw", json!(["lzma"])),
        ("zip -q - - < disk.raw >".to_owned(), "dash.zip", "raw", json!(["zip"])),
        (halves("gzip"), "a.img.gz", "raw", json!(["gzip"])),
        (halves("xz --check=sha256"), "a.img.xz", "raw", json!(["xz"])),
        (halves("zstd"), "a.img.zst", "raw", json!(["zstd"])),
        (halves("bzip2"), "a.img.bz2", "raw", json!(["bzip2"])),
        ("tar --format=oldgnu -Scz disk.raw >".to_owned(), "gce.tar.gz", "raw", json!(["gzip", "tar"])),
        ("tar --format=posix -Sc disk.raw >".to_owned(), "pax.tar", "raw", json!(["tar"])),
        (ova.to_owned(), "b.ova", "vmdk", json!(["tar", "gzip"])),
        (vagrant.to_owned(), "a.box", "qcow2", json!(["gzip", "tar"])),
        (vhd.to_owned(), "azure.zip", "vhd", json!(["zip"])),
        ("cat disk.qcow2 >".to_owned(), "plain", "qcow2", json!([])),
    ];
    for (index, (make, file, format, packing)) in cases.into_iter().enumerate() {
        shell(&cluster, &format!("{make} {file}")).succeeded().unwrap();
        // A raw disk needs no temporary file.
        let spool = if format == "raw" && file != "dash.zip" { "none" } else { "spool" };
        let named = if file == "plain" { "plain --detect" } else { file };
        for (volume, before, source) in
            [("file", String::new(), named), ("pipe", format!("cat {file} |"), "- --detect")]
        {
            let volume = format!("{volume}-{index}");
            let answer =
                shell(&cluster, &format!("{before} TMPDIR={spool} {IMPORT} --json {volume} {source}"));
            let shown: Value = serde_json::from_str(&answer.succeeded().unwrap().stdout).unwrap();
            assert_eq!(
                (&shown["image"]["format"], &shown["image"]["packing"]),
                (&format.into(), &packing),
                "{file}"
            );
            assert_eq!(shown["size_bytes"], SIZE, "{file}");
            assert!(read(&cluster, &volume, SIZE) == content, "{volume} differs from {file}");
            assert!(used_bytes(&cluster, &volume) < MIB as u64, "{volume} stores the zeroes of {file}");
        }
        if file != "plain" {
            let cut = format!("head -c $(($(stat -c %s {file}) / 2)) {file} | {IMPORT} vm - --detect");
            refuse(&cluster, &cut, Code::FileInvalid, &["incomplete"]);
        }
    }
    for file in ["disk.qcow2.xz", "a.img.gz", "a.img.zst", "a.img.bz2", "gce.tar.gz", "azure.zip"] {
        let damage =
            format!("cp {file} bad; printf 12345678 | dd of=bad bs=1 seek=30000 conv=notrunc status=none");
        refuse(
            &cluster,
            &format!("{damage}; {IMPORT} vm bad --detect"),
            Code::FileInvalid,
            &["bad", "damaged"],
        );
        refuse(
            &cluster,
            &format!("head -c -2 {file} | {IMPORT} vm - --detect"),
            Code::FileInvalid,
            &["incomplete"],
        );
    }
    refuse(&cluster, &format!("head -c -2 d.raw.lzma | {IMPORT} vm -"), Code::FileInvalid, &["incomplete"]);
    let twice = format!("cat d.raw.lzma d.raw.lzma | {IMPORT} vm -");
    refuse(&cluster, &twice, Code::FileInvalid, &["other bytes"]);
    // Only its footer shows a fixed VHD.
    shell(&cluster, "xz -k a.vhd; cp a.vhd unnamed").succeeded().unwrap();
    for (index, source) in ["--detect - < a.vhd", "--detect - < a.vhd.xz", "a.vhd.xz", "--detect unnamed"]
        .into_iter()
        .enumerate()
    {
        let answer = shell(&cluster, &format!("{IMPORT} --json vhd-{index} {source}")).succeeded().unwrap();
        let shown: Value = serde_json::from_str(&answer.stdout).unwrap();
        assert!(shown["size_bytes"] == SIZE && shown["image"]["format"] == "vhd", "{source}: {shown}");
        assert!(read(&cluster, &format!("vhd-{index}"), SIZE) == content, "{source} differs");
    }
    assert_eq!(fs::read_dir(cluster.directory().join("spool")).unwrap().count(), 0);

    // A stream that fails leaves an existing volume as it was.
    let overwrite = shell(&cluster, "head -c 99999 a.img.gz | xsan-cli volume import file-0 - --overwrite");
    overwrite.refused_with(&[Code::FileInvalid], &["incomplete"]).unwrap();
    assert!(read(&cluster, "file-0", SIZE) == content, "a cut-off stream has changed the volume");
    // With --format raw, only a name can ask for unpacking.
    let named = shell(&cluster, &format!("{IMPORT} named a.img.gz --format raw")).succeeded().unwrap();
    assert!(named.stdout.contains("format raw, packed with gzip"), "{named:?}");
    shell(&cluster, &format!("{IMPORT} bytes - --format raw < a.img.gz")).succeeded().unwrap();
    assert!(read(&cluster, "bytes", 512) == fs::read(cluster.directory().join("a.img.gz")).unwrap()[..512]);
}

/// Regression: the export of a disk that began with an archive or an image came back as the content of that.
#[test]
fn a_raw_export_returns_with_its_bytes_or_is_refused() {
    let (cluster, content) = cluster_with_disk();
    let vhd = "qemu-img convert -O vpc -o subformat=fixed,force_size disk.raw a.vhd; cat a.vhd";
    let makers = ["tar -c disk.raw", "cat disk.qcow2", "zip -q - disk.raw", "xz < disk.raw", vhd];
    for (index, make) in makers.into_iter().enumerate() {
        let export = format!(
            "({make}) > written; truncate -s %512 written; {IMPORT} guest-{index} written --format raw
            xsan-cli volume export guest-{index} out.raw --overwrite; cp out.raw out.img; gzip -f out.img"
        );
        shell(&cluster, &export).succeeded().unwrap();
        for source in ["out.raw", "- < out.raw", "out.img.gz"] {
            refuse(
                &cluster,
                &format!("{IMPORT} vm {source}"),
                Code::ImageAmbiguous,
                &["--format raw", "--detect"],
            );
        }
        let back = format!(
            "{IMPORT} back-{index} out.img.gz --format raw; xsan-cli volume export back-{index} - | cmp - written"
        );
        shell(&cluster, &back).succeeded().unwrap();
    }
    // No raw disk ends within a sector.
    shell(&cluster, "gzip -n < disk.raw > packed; test $(($(stat -c %s packed) % 512)) != 0")
        .succeeded()
        .unwrap();
    shell(&cluster, &format!("{IMPORT} piped - < packed")).succeeded().unwrap();
    assert!(read(&cluster, "piped", SIZE) == content, "the compressed pipe differs");

    shell(&cluster, "head -c 99999 disk.raw > odd; truncate -s 8M cut; mkfs.ext4 -q cut; truncate -s 4M cut")
        .succeeded()
        .unwrap();
    for (file, cause) in [("odd", "within a sector"), ("cut", "file system needs")] {
        for source in [file, &format!("- < {file}")] {
            refuse(&cluster, &format!("{IMPORT} vm {source}"), Code::FileInvalid, &[cause, "--format raw"]);
        }
    }
}

/// Regression: a disk that differed from its manifest was imported.
#[test]
fn the_disk_of_an_appliance_must_match_its_manifest() {
    let (cluster, content) = cluster_with_disk();
    let make = "echo '<Envelope/>' > a.ovf; cp disk.raw other.raw; printf x | dd of=other.raw seek=9 conv=notrunc status=none";
    shell(&cluster, make).succeeded().unwrap();
    for (program, filter, disk, pack) in [
        ("sha256sum", "gzip", "d.img.gz", "tar -c a.ovf a.mf d.img.gz"),
        ("sha1sum", "cat", "d.img", "tar -c a.ovf d.img a.mf"),
        ("sha512sum", "cat", "d.img", "zip -q - a.ovf d.img a.mf"),
    ] {
        let good = format!(
            "{filter} < disk.raw > {disk}; {program} --tag a.ovf {disk} > a.mf; {pack} | {IMPORT} {program} - --detect"
        );
        shell(&cluster, &good).succeeded().unwrap();
        assert!(read(&cluster, program, SIZE) == content, "{pack} differs");
        let bad = format!("{filter} < other.raw > {disk}; {pack} > a.ova; {IMPORT} vm a.ova");
        refuse(&cluster, &bad, Code::FileInvalid, &[disk, "manifest"]);
    }
}

#[test]
fn a_volume_grows_with_a_long_stream() {
    let cluster = Cluster::start(1).unwrap();
    let mut content = vec![0; 80 * MIB];
    Random::new(7).fill(&mut content[..70 * MIB]);
    fs::write(cluster.directory().join("disk"), &content).unwrap();
    shell(&cluster, &format!("cat disk | {IMPORT} vm -")).succeeded().unwrap();
    assert!(read(&cluster, "vm", content.len()) == content, "the volume differs");
}

#[test]
fn an_archive_must_have_one_disk_or_the_user_chooses() {
    let (cluster, content) = cluster_with_disk();
    let make = "truncate -s 1M a.img; echo some words > README; tar -cf two.tar a.img README disk.qcow2; \
        zip -q two.zip a.img disk.qcow2; tar -cf none.tar README; zip -q -P secret locked.zip disk.qcow2";
    shell(&cluster, make).succeeded().unwrap();
    for archive in ["two.tar", "two.zip"] {
        let import = format!("{IMPORT} vm {archive}");
        refuse(&cluster, &import, Code::SeveralDisks, &["a.img, disk.qcow2", "--member"]);
        refuse(&cluster, &format!("{import} --member b.img"), Code::NotFound, &["b.img", "a.img"]);
        shell(&cluster, &format!("{IMPORT} {archive} {archive} --member disk.qcow2")).succeeded().unwrap();
        assert!(read(&cluster, archive, SIZE) == content, "the chosen disk of {archive} differs");
    }
    // The cut is between two members.
    refuse(
        &cluster,
        &format!("head -c 1049088 two.tar | {IMPORT} vm - --detect"),
        Code::FileInvalid,
        &["lacks its end"],
    );
    refuse(&cluster, &format!("{IMPORT} vm none.tar"), Code::NotADisk, &["README"]);
    refuse(&cluster, &format!("{IMPORT} vm locked.zip"), Code::ImageEncrypted, &["password", "unzip"]);
    refuse(&cluster, &format!("{IMPORT} vm disk.raw --member a"), Code::InvalidArgument, &["no archive"]);
}

/// Regression: an HTML error page named `.qcow2` became a volume.
#[test]
fn files_that_are_no_disks_are_refused_with_their_cause() {
    let (cluster, _) = cluster_with_disk();
    for (make, file, cause) in [
        ("echo '<!DOCTYPE html><html>404</html>' >", "page.qcow2", "HTML"),
        ("echo '<?xml version=\"1.0\"?><Error/>' >", "a.img", "XML"),
        ("echo '{\"error\": 403}' >", "b.img", "JSON"),
        ("seq 100000 >", "c.img", "text"),
        ("seq 100000 | gzip >", "c.img.gz", "text"),
        ("echo version https://git-lfs.github.com/spec/v1 >", "d.img", "Git LFS"),
        ("(printf XSANDIFF; cat disk.raw) >", "e.img", "import-diff"),
        ("cp /bin/sh", "f.img", "program"),
        ("cp disk.raw", "h.raw.br", "promises a packed file"),
        ("zip -q -s 64k split.zip disk.raw; test -f", "split.zip", "split archive"),
        ("test -f", "split.z01", "zip -s 0"),
        ("test -f", "split.z02", "split archive"),
        ("cat split.z0* split.zip >", "joined", "zip -s 0"),
        ("cp split.zip", "last", "zip -s 0"),
        ("cp disk.raw", "g.vmdk", "promises the format vmdk"),
    ] {
        refuse(
            &cluster,
            &format!("{make} {file}; {IMPORT} vm {file}"),
            Code::NotADisk,
            &[file, cause, "--format raw"],
        );
    }
    for file in ["split.z01", "split.zip", "joined"] {
        refuse(&cluster, &format!("cat {file} | {IMPORT} vm - --detect"), Code::NotADisk, &["zip -s 0"]);
    }
    refuse(&cluster, &format!("touch empty; {IMPORT} vm empty"), Code::FileInvalid, &["no content"]);
    refuse(&cluster, &format!("true | {IMPORT} vm -"), Code::FileInvalid, &["no content"]);
    // A URL gets the same checks.
    shell(&cluster, "xz -k disk.qcow2").succeeded().unwrap();
    for (file, cause) in [("page.qcow2", "HTML"), ("disk.qcow2.xz", "curl")] {
        shell(&cluster, &format!("{IMPORT} {file} - --format raw < {file}")).succeeded().unwrap();
        refuse(&cluster, &format!("{IMPORT} vm {}", cluster.uri(0, file)), Code::NotADisk, &[cause]);
    }
}

/// Regression: a qcow2 or VMDK that lacked its last 60,000 bytes was accepted.
#[test]
fn images_that_lack_their_end_are_refused() {
    let (cluster, content) = cluster_with_disk();
    for (index, options) in [
        "qcow2",
        "qcow2 -c",
        "qcow2 -o extended_l2=on",
        "qcow2 -o preallocation=metadata",
        "qcow2 -o compat=0.10,cluster_size=4096",
        "vmdk",
        "vmdk -o subformat=streamOptimized",
        "vdi",
        "vpc -o force_size",
        "vhdx -o block_size=1M",
    ]
    .into_iter()
    .enumerate()
    {
        let whole = format!(
            "qemu-img convert -O {options} disk.raw {index}; {IMPORT} whole-{index} {index} --detect"
        );
        shell(&cluster, &whole).succeeded().unwrap();
        assert!(
            read(&cluster, &format!("whole-{index}"), SIZE) == content,
            "the copy through {options} differs"
        );
        for bytes in [60_000, MIB / 4] {
            let cut = format!("head -c -{bytes} {index} > cut");
            refuse(
                &cluster,
                &format!("{cut}; {IMPORT} vm cut --detect"),
                Code::FileInvalid,
                &["cut", "incomplete"],
            );
        }
    }
    refuse(&cluster, &format!("head -c -1M 9 | {IMPORT} vm - --detect"), Code::FileInvalid, &["incomplete"]);
}

/// Regression: both were called damaged.
#[test]
fn encryption_and_missing_files_have_errors_of_their_own() {
    let (cluster, _) = cluster_with_disk();
    let secret = "--object secret,id=s,data=made-up -o encrypt.format=aes,encrypt.key-secret=s";
    let encrypted = format!("qemu-img create -q -f qcow2 {secret} e.qcow2 1M; {IMPORT} vm e.qcow2");
    refuse(&cluster, &encrypted, Code::ImageEncrypted, &["e.qcow2"]);

    let make = "qemu-img create -q -f qcow2 -b $PWD/disk.qcow2 -F qcow2 top.qcow2; \
        qemu-img convert -O vmdk -o subformat=monolithicFlat disk.raw a.vmdk";
    shell(&cluster, make).succeeded().unwrap();
    let import = |file: &str| format!("{IMPORT} vm {file} --allow-external-files");
    for file in ["top.qcow2", "a.vmdk"] {
        refuse(
            &cluster,
            &format!("gzip < {file} | {}", import("- --detect")),
            Code::ImageExternal,
            &["a pipe"],
        );
    }
    for (file, other) in [("top.qcow2", "disk.qcow2"), ("a.vmdk", "a-flat.vmdk")] {
        refuse(
            &cluster,
            &format!("truncate -s -60000 {other}; {}", import(file)),
            Code::FileInvalid,
            &[other],
        );
        refuse(&cluster, &format!("rm {other}; {}", import(file)), Code::BackingMissing, &[other]);
    }
}

#[test]
fn exports_reach_pipes_and_the_targets_of_links() {
    let (cluster, content) = cluster_with_disk();
    let script = format!(
        "{IMPORT} vm disk.raw
        xsan-cli volume export vm - | cmp - disk.raw
        xsan-cli volume export vm - --format qcow2 | {IMPORT} copy - --format qcow2
        mkdir far; ln -s far/new.raw link.raw
        xsan-cli volume export vm link.raw; cmp far/new.raw disk.raw
        echo old > far/new.raw; chmod 644 far/new.raw
        xsan-cli volume export vm link.raw --overwrite; cmp far/new.raw disk.raw
        test -L link.raw; test $(stat -c %a far/new.raw) = 600"
    );
    shell(&cluster, &script).succeeded().unwrap();
    assert!(read(&cluster, "copy", SIZE) == content, "the copy through a pipe differs");
    let full = shell(&cluster, "xsan-cli volume export vm - > /dev/full");
    full.refused_with(&[Code::FileUnusable], &["standard output"]).unwrap();
    // Regression: every user could read exports.
    let modes =
        "umask 0; xsan-cli snapshot create vm@1 >&2; xsan-cli volume export-diff vm --to 1 out.diff >&2
        for ending in raw qcow2 vmdk vdi vhdx; do xsan-cli volume export vm@1 out.$ending >&2; done
        xsan-cli cluster backup out.state >&2; stat -c %a out.* | sort -u";
    assert_eq!(shell(&cluster, modes).succeeded().unwrap().stdout, "600\n");
    for export in ["xsan-cli volume export vm@1 -", "xsan-cli volume export-diff vm --to 1 -"] {
        let closed = shell(&cluster, &format!("{export} >&-"));
        closed.refused_with(&[Code::FileUnusable], &["standard output", "closed"]).unwrap();
        shell(&cluster, &format!("{export} > /dev/null; {export} 1<> /dev/null")).succeeded().unwrap();
    }
}

/// Regression: each killed export left its partial file for ever.
#[test]
fn the_next_export_deletes_only_abandoned_partial_files() {
    let cluster = Cluster::start_small(1).unwrap();
    for volume in ["slow", "small"] {
        cluster.create_volume(volume, "32MiB", 1).unwrap();
    }
    cluster.connect(0, "slow").unwrap().write(0, &vec![7; 32 * MIB]).unwrap();
    cluster.cli_json(&["volume", "qos", "slow", "--rate-max", "1MiB"]).unwrap();
    let directory = cluster.directory().join("out");
    fs::create_dir(&directory).unwrap();
    let mut command = std::process::Command::new(xsan_tests::cluster::node::program("xsan-cli"));
    command.args(["--address", &cluster.node(0).control.to_string(), "volume", "export", "slow"]);
    let mut export = command.arg(directory.join("a.raw")).spawn().unwrap();
    let partial = directory.join(format!(".a.raw.partial-{}", export.id()));
    until("a partial file", Duration::from_secs(30), || {
        Ok(if partial.join("a.raw").exists() { Look::Done(()) } else { Look::NotYet("no file".to_owned()) })
    })
    .unwrap();
    let modes = [&partial, &partial.join("a.raw")].map(|path| fs::metadata(path).unwrap().mode() & 0o777);
    shell(&cluster, "xsan-cli volume export small out/b.raw").succeeded().unwrap();
    let is_kept = partial.exists();
    export.kill().unwrap();
    export.wait().unwrap();
    assert_eq!(modes, [0o700, 0o600]);
    assert!(is_kept, "the file of a running export was deleted");
    shell(&cluster, "xsan-cli volume export small out/c.raw").succeeded().unwrap();
    assert_eq!(fs::read_dir(&directory).unwrap().count(), 2);
}
