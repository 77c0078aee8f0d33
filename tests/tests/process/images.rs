//! Disk images: imported into volumes, and exported again.

use std::fs;
use std::process::{Command, Stdio};
use std::time::Duration;

use xsan_protocol::error::Code;
use xsan_tests::cluster::node::program;
use xsan_tests::cluster::{Answer, Cluster, SETTLE_DEADLINE};
use xsan_tests::support::process::Running;
use xsan_tests::support::random::Random;
use xsan_tests::support::tools::run as run_tool;
use xsan_tests::support::wait::{Look, until};

#[path = "images/other_files.rs"]
mod other_files;
#[path = "images/shipped.rs"]
mod shipped;

const MIB: usize = 1 << 20;
const SIZE: usize = 64 * MIB;
const READ_BYTES: usize = 16 * MIB;

/// A disk with data at its begin, in its middle and at its end, and with zeroes that its file stores.
fn content() -> Vec<u8> {
    let mut bytes = vec![0; SIZE];
    let mut random = Random::new(28);
    for range in [0..MIB, 30 * MIB + 512..31 * MIB, SIZE - 4096..SIZE] {
        random.fill(&mut bytes[range]);
    }
    bytes
}

fn read(cluster: &Cluster, volume: &str, size: usize) -> Vec<u8> {
    let (mut bytes, mut client) = (vec![0; size], cluster.connect(0, volume).unwrap());
    for (index, piece) in bytes.chunks_mut(READ_BYTES).enumerate() {
        client.read((index * READ_BYTES) as u64, piece).unwrap();
    }
    bytes
}

/// Runs a script in the cluster's directory, until its first error. `xsan-cli` reaches the cluster.
pub fn shell(cluster: &Cluster, script: &str) -> Answer {
    let cli = program("xsan-cli");
    let path = format!("{}:{}", cli.parent().unwrap().display(), std::env::var("PATH").unwrap());
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(cluster.directory()).env("PATH", path);
    Answer::of(command.env("XSAN_ADDRESS", cluster.node(0).control.to_string())).unwrap()
}

fn exists(cluster: &Cluster, volume: &str) -> bool {
    cluster.cli(&["volume", "info", volume]).unwrap().exit_code == Some(0)
}

/// Bytes of the volume that may contain data.
pub fn used_bytes(cluster: &Cluster, volume: &str) -> u64 {
    let map = Command::new("nbdinfo").args(["--json", "--map", &cluster.uri(0, volume)]).output().unwrap();
    let map: serde_json::Value = serde_json::from_slice(&map.stdout).unwrap();
    let data = map.as_array().unwrap().iter().filter(|extent| extent["type"] == 0);
    data.map(|extent| extent["length"].as_u64().unwrap()).sum()
}

#[test]
fn images_of_all_formats_make_the_round_trip() {
    let cluster = Cluster::start(2).unwrap();
    let run = |arguments: &[&str]| -> Answer { cluster.cli(arguments).unwrap() };
    let path = |name: &str| cluster.directory().join(name).to_str().unwrap().to_owned();
    let (content, raw) = (content(), path("disk:1, with ümlaut.img"));
    fs::write(&raw, &content).unwrap();

    let imported = cluster.cli_json(&["volume", "import", "vm", &raw, "--replica-count", "2"]).unwrap();
    assert_eq!((&imported["name"], &imported["size_bytes"]), (&"vm".into(), &SIZE.into()));
    assert!(read(&cluster, "vm", SIZE) == content, "the volume differs from the raw image");
    let used = used_bytes(&cluster, "vm");
    assert!(used < 4 * MIB as u64, "{used} bytes of the thin volume have data");

    run(&["snapshot", "create", "vm@a"]).succeeded().unwrap();
    cluster.connect(0, "vm").unwrap().write(0, &[7; 4096]).unwrap();
    for ending in ["QCOW2", "vmdk", "vdi", "vhdx", "raw"] {
        let (file, copy) = (path(&format!("json:{{a,b}} c.{ending}")), format!("copy-{ending}"));
        run(&["volume", "export", "vm@a", &file]).succeeded().unwrap();
        let info = run_tool("qemu-img", ["info", &file]).unwrap();
        assert!(info.stdout.contains(&format!("file format: {}", ending.to_lowercase())), "{info:?}");
        run(&["volume", "import", &copy, &file]).succeeded().unwrap();
        assert!(read(&cluster, &copy, SIZE) == content, "the copy through {ending} differs");
        let used = used_bytes(&cluster, &copy);
        assert!(used < 4 * MIB as u64, "{used} bytes of the copy through {ending} have data");
    }
    let partial = fs::read_dir(cluster.directory()).unwrap().map(|entry| entry.unwrap().file_name());
    let partial: Vec<_> = partial.filter(|name| name.to_string_lossy().contains("partial")).collect();
    assert!(partial.is_empty(), "{partial:?} are left");
    run(&["volume", "import", "by-url", &cluster.uri(1, "vm@a")]).succeeded().unwrap();
    assert!(read(&cluster, "by-url", SIZE) == content, "the copy by URL differs");
}

/// qemu-img knew only the first node. It waited a minute for it, and failed.
#[test]
fn an_export_goes_on_when_its_node_is_killed() {
    let mut cluster = Cluster::start_small(3).unwrap();
    cluster.create_volume("vm", "12MiB", 3).unwrap();
    let mut content = vec![0; 12 * MIB];
    Random::new(5).fill(&mut content);
    cluster.connect(1, "vm").unwrap().write(0, &content).unwrap();
    cluster.cli(&["volume", "qos", "vm", "--rate-max", "2MB"]).unwrap().succeeded().unwrap();
    let file = cluster.directory().join("vm.raw");
    let mut export = Command::new(program("xsan-cli"));
    export.env("XSAN_ADDRESS", cluster.node(1).control.to_string());
    let mut export = Running::start(export.args(["volume", "export", "vm"]).arg(&file)).unwrap();
    until("the export to have data", SETTLE_DEADLINE, || {
        let task = cluster.cli_json(&["task", "list"])?;
        let percent = task[0]["percent"].as_u64().unwrap_or(0);
        Ok(if percent > 0 { Look::Done(()) } else { Look::NotYet(task.to_string()) })
    })
    .unwrap();
    cluster.kill_node(0).unwrap();
    assert!(!file.exists(), "the export has ended before the kill");
    assert!(export.wait(SETTLE_DEADLINE).unwrap().success());
    assert!(fs::read(file).unwrap() == content, "the export differs");
}

pub fn data_is_replaced_only_on_request(cluster: &Cluster) {
    let run = |arguments: &[&str]| -> Answer { cluster.cli(arguments).unwrap() };
    let path = |name: &str| cluster.directory().join(name).to_str().unwrap().to_owned();
    let (content, image) = (content(), path("disk.img"));
    fs::write(&image, &content).unwrap();
    run(&["volume", "create", "vm", "--size", "80MiB", "--replica-count", "1"]).succeeded().unwrap();
    let mut client = cluster.connect(0, "vm").unwrap();
    client.write(SIZE as u64 + 8192, &[7; 4096]).unwrap();
    let import = |options: &[&str]| run(&[&["volume", "import", "vm", &image], options].concat());
    import(&["--overwrite"]).refused_with(&[Code::VolumeAttached], &["vm", "node-001"]).unwrap();
    run(&["volume", "export", "vm", &path("vm.raw")])
        .refused_with(&[Code::VolumeAttached], &["snapshot"])
        .unwrap();
    drop(client);

    import(&[]).refused_with(&[Code::VolumeHasData], &["volume vm", "--overwrite"]).unwrap();
    import(&["--policy", "capacity"]).refused_with(&[Code::VolumeExists], &["volume vm"]).unwrap();
    import(&["--overwrite"]).succeeded().unwrap();
    let expected = [content.as_slice(), &vec![0; 16 * MIB]].concat();
    assert!(read(cluster, "vm", 80 * MIB) == expected, "the rest of the volume does not read as zeroes");

    run(&["volume", "create", "small", "--size", "1MiB", "--replica-count", "1"]).succeeded().unwrap();
    run(&["volume", "import", "small", &image])
        .refused_with(&[Code::VolumeTooSmall], &["volume small", "64 MiB"])
        .unwrap();

    let export = |file: &str, options: &[&str]| run(&[&["volume", "export", "vm", file], options].concat());
    export(&image, &[]).refused_with(&[Code::AlreadyExists], &[&image, "--overwrite"]).unwrap();
    assert!(fs::read(&image).unwrap() == content, "a refused export has changed the file");
    export("/dev/null", &["--overwrite", "--format", "raw"])
        .refused_with(&[Code::InvalidArgument], &["/dev/null"])
        .unwrap();
    let unknown = export(&path("vm.iso"), &[]);
    unknown.refused_with(&[Code::InvalidArgument], &["vm.iso", "--format"]).unwrap();
    assert_eq!(unknown.exit_code, Some(2));
    export(&image, &["--overwrite"]).succeeded().unwrap();
    assert!(fs::read(&image).unwrap() == expected, "the exported file differs");
}

pub fn images_that_cannot_be_imported_leave_no_volume(cluster: &Cluster) {
    let path = |name: &str| cluster.directory().join(name).to_str().unwrap().to_owned();
    let import = |image: &str, options: &[&str]| {
        let command = ["volume", "import", "vm", image, "--replica-count", "1"];
        cluster.cli(&[&command, options].concat()).unwrap()
    };
    let (raw, qcow2) = (path("disk.img"), path("disk.qcow2"));
    fs::write(&raw, content()).unwrap();
    import(&path("none.img"), &[]).refused_with(&[Code::ImageFailed], &["none.img", "No such file"]).unwrap();
    import(&raw, &["--format", "qcow2"]).refused_with(&[Code::ImageFailed], &[&raw, "qcow2"]).unwrap();

    // qemu-img convert would read the missing part as zeroes.
    run_tool("qemu-img", ["convert", "-O", "qcow2", &raw, &qcow2]).unwrap();
    let file = fs::OpenOptions::new().write(true).open(&qcow2).unwrap();
    file.set_len(file.metadata().unwrap().len() / 2).unwrap();
    import(&qcow2, &[]).refused_with(&[Code::FileInvalid], &[&qcow2, "incomplete"]).unwrap();
    assert!(!exists(cluster, "vm"), "the volume of a failed import exists");

    // The image of a stranger could name a file that only the operator may read.
    let (backed, flat) = (path("backed.qcow2"), path("flat.vmdk"));
    run_tool("qemu-img", ["create", "-f", "qcow2", "-b", &raw, "-F", "raw", &backed]).unwrap();
    run_tool("qemu-img", ["convert", "-O", "vmdk", "-o", "subformat=monolithicFlat", &raw, &flat]).unwrap();
    import(&backed, &[]).refused_with(&[Code::ImageExternal], &[&backed, &raw]).unwrap();
    import(&flat, &[]).refused_with(&[Code::ImageExternal], &[&flat, "flat-flat.vmdk"]).unwrap();
    assert!(!exists(cluster, "vm"), "the volume of a refused image exists");
    import(&backed, &["--allow-external-files"]).succeeded().unwrap();
    assert!(read(cluster, "vm", SIZE) == content(), "the volume differs from the image and its backing file");
    // No content of a raw image counts as a header.
    let import_raw = ["volume", "import", "raw", &backed, "--format", "raw", "--replica-count", "1"];
    cluster.cli(&import_raw).unwrap().succeeded().unwrap();
    let header = &fs::read(&backed).unwrap()[..4096];
    assert!(read(cluster, "raw", header.len()) == header, "the volume differs from the raw image");

    let node = cluster.node(0).control.to_string();
    let mut command = Command::new(program("xsan-cli"));
    command.env("PATH", "").args(["--address", &node, "volume", "import", "other", &raw]);
    let answer = Answer::of(&mut command).unwrap();
    answer.refused_with(&[Code::ProgramMissing], &["qemu-img", "package qemu-utils"]).unwrap();
}

pub fn an_interrupted_import_deletes_its_volume(cluster: &Cluster) {
    let image = cluster.directory().join("disk.img");
    let mut bytes = vec![0; SIZE];
    Random::new(1).fill(&mut bytes);
    fs::write(&image, &bytes).unwrap();
    // The import must still run when the signal arrives.
    let limited = ["policy", "create", "slow", "--replica-count", "1", "--rate-max", "4MiB"];
    cluster.cli(&limited).unwrap().succeeded().unwrap();
    let mut command = Command::new(program("xsan-cli"));
    command.args(["--address", &cluster.node(0).control.to_string(), "volume", "import", "vm"]);
    command.arg(&image).args(["--policy", "slow"]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let import = command.spawn().unwrap();
    until("data in the volume", Duration::from_secs(30), || {
        let is_started = cluster.control().volume("vm").is_ok_and(|status| status.used_bytes > Some(0));
        Ok(if is_started { Look::Done(()) } else { Look::NotYet("no data".to_owned()) })
    })
    .unwrap();
    run_tool("kill", ["-INT", &import.id().to_string()]).unwrap();
    let output = import.wait_with_output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(errors.contains("error 18 Interrupted") && errors.contains("volume vm was deleted"), "{errors}");
    assert_eq!(output.status.code(), Some(1));
    assert!(!exists(cluster, "vm"), "the volume of an interrupted import exists");
}

/// Regression: the export of a pool's qcow2 file was a qcow2 image inside a qcow2 image.
#[test]
fn images_in_files_of_pools_are_not_taken_for_raw_disks() {
    let cluster = crate::pools::cluster_with_pool(1);
    let volume = |arguments: &[&str]| -> Answer { cluster.cli(&[&["volume"], arguments].concat()).unwrap() };
    let path = |name: &str| cluster.directory().join(name).to_str().unwrap().to_owned();
    let (raw, qcow2, overlay, out) = (path("a.raw"), path("a.qcow2"), path("b.qcow2"), path("out.raw"));
    let content = &content()[..2 * MIB];
    fs::write(&raw, content).unwrap();
    run_tool("qemu-img", ["convert", "-O", "qcow2", &raw, &qcow2]).unwrap();
    run_tool("qemu-img", ["create", "-f", "qcow2", "-b", &raw, "-F", "raw", &overlay]).unwrap();
    let refused =
        |answer: Answer, word| answer.refused_with(&[Code::InvalidArgument], &["qcow2", word]).unwrap();
    for source in [&raw, &qcow2] {
        refused(volume(&["import", "images/a.qcow2", source]), "qemu-img convert");
    }
    volume(&["import", "images/a.qcow2", &qcow2, "--format", "raw"]).succeeded().unwrap();
    cluster.cli(&["snapshot", "create", "images/a.qcow2@s"]).unwrap().succeeded().unwrap();
    let export = |name, options: &[&str]| volume(&[&["export", name, &out, "--overwrite"], options].concat());
    for name in ["images/a.qcow2", "images/a.qcow2@s"] {
        refused(export(name, &[]), "--content-format");
        export(name, &["--content-format", "qcow2"]).succeeded().unwrap();
        assert!(fs::read(&out).unwrap() == content, "the export of {name} is not the guest's disk");
    }

    // The guest of a raw disk can write a header that names a file of the host.
    volume(&["import", "images/b.img", &overlay, "--format", "raw"]).succeeded().unwrap();
    refused(export("images/b.img", &[]), "--content-format");
    export("images/b.img", &["--content-format", "qcow2"])
        .refused_with(&[Code::ImageExternal], &[&raw])
        .unwrap();
    export("images/b.img", &["--content-format", "raw"]).succeeded().unwrap();
    assert!(fs::read(&out).unwrap().starts_with(&fs::read(&overlay).unwrap()));
    export("images/b.img", &["--content-format", "qcow2", "--allow-external-files"]).succeeded().unwrap();
    assert!(fs::read(&out).unwrap() == content, "the export lacks the backing file");
    fs::write(&raw, [7; 4096]).unwrap();
    refused(volume(&["import", "images/b.img", &raw, "--overwrite"]), "qemu-img convert");
}

/// The snapshot of an overlay was exported over the live backing file, which a commit had changed.
#[test]
fn no_earlier_state_of_an_overlay_builds_on_a_live_backing_file() {
    let cluster = crate::pools::cluster_with_pool(1);
    let host = xsan_tests::guests::pool::Host::start(&cluster, 0).unwrap();
    let file = |name: &str| host.directory.join("images").join(name).display().to_string();
    let (base, top) = (file("base"), file("top"));
    fs::write(&base, vec![1; 2 * MIB]).unwrap();
    run_tool("qemu-img", ["create", "-f", "qcow2", "-b", &base, "-F", "raw", &top]).unwrap();
    run_tool("qemu-io", ["-c", "write -P 2 0 1M", &top]).unwrap();
    // Regression: the restore, the clone and the rollback of an overlay showed the data of a later commit.
    let save = "xsan-cli snapshot create images/top@s; xsan-cli snapshot create images/top@lone --alone
        mkdir backups; xsan-cli backup create images/top -r backups --new-repository";
    shell(&cluster, save).succeeded().unwrap();
    run_tool("qemu-io", ["-c", "write -P 3 0 2M", &top]).unwrap();
    run_tool("qemu-img", ["commit", &top]).unwrap();
    let out = cluster.directory().join("out.raw").display().to_string();
    let options = ["--content-format", "qcow2", "--allow-external-files"];
    let export = |name| cluster.cli(&[&["volume", "export", name, &out], &options[..]].concat()).unwrap();
    export("images/top@s").refused_with(&[Code::InvalidArgument], &["images/base", "volume clone"]).unwrap();

    let saved = [vec![2; MIB], vec![1; MIB]].concat();
    let has_saved_disk = |script: &str, name: &str| {
        shell(&cluster, script).succeeded().unwrap();
        // The mount learns of new files with a delay.
        let convert = || run_tool("qemu-img", ["convert", "-f", "qcow2", &file(name), &out]);
        until(name, SETTLE_DEADLINE, || {
            Ok(convert().map_or_else(|error| Look::NotYet(error.to_string()), Look::Done))
        })
        .unwrap();
        assert!(fs::read(&out).unwrap() == saved, "{script}: the disk has later data");
        fs::remove_file(&out).unwrap();
    };
    for (line, cause) in [
        ("snapshot rollback images/top@s --yes", "rollback images/base@s"),
        ("snapshot rollback images/base@s --yes", "file of images/top"),
        ("snapshot rollback images/top@lone --yes", "no snapshot of the same moment"),
        ("volume clone images/top@lone images/new", "no snapshot of the same moment"),
        ("volume clone images/top@s new", "file of a pool"),
        ("backup restore images/top --name new -r backups", "pool's file"),
    ] {
        shell(&cluster, &format!("xsan-cli {line}")).refused_with(&[Code::DiskIncomplete], &[cause]).unwrap();
    }
    has_saved_disk("xsan-cli volume clone images/top@s images/top-s", "top-s");
    has_saved_disk("xsan-cli backup restore images/top --name images/copy -r backups", "copy");
    has_saved_disk(
        "xsan-cli volume rename images/top images/old; xsan-cli backup restore images/top -r backups",
        "top",
    );
    has_saved_disk(
        "xsan-cli snapshot rollback images/base@s --yes --alone; xsan-cli snapshot rollback images/old@s --yes",
        "old",
    );
    // The restore and the clone have recorded their own backing files.
    for name in ["copy", "top-s"] {
        let base = format!("images/{name}.backing-1");
        cluster.run(&format!("snapshot create {base}@b")).unwrap();
        run_tool("qemu-io", ["-f", "raw", "-c", "write -P 1 1M 4k", &file(&format!("{name}.backing-1"))])
            .unwrap();
        let refusal = shell(&cluster, &format!("xsan-cli snapshot rollback {base}@b --yes"));
        refusal.refused_with(&[Code::DiskIncomplete], &[&format!("file of images/{name}")]).unwrap();
        cluster.run(&format!("snapshot delete {base}@b --yes")).unwrap();
    }
    // In place, a backing file with the saved content is kept.
    let again = "for file in top top.backing-1; do xsan-cli volume delete images/$file --yes; done
        xsan-cli backup restore images/top -r backups";
    has_saved_disk(again, "top");
    assert!(!exists(&cluster, "images/top.backing-1"));
    export("images/top-s").succeeded().unwrap();
    assert!(fs::read(&out).unwrap() == saved, "the export has later data");

    // Only the snapshots of the export can supply these backing files: qemu-img cannot resolve their names.
    run_tool("qemu-img", ["create", "-f", "qcow2", "-b", "top-s", "-F", "qcow2", &file("third")]).unwrap();
    run_tool("qemu-io", ["-c", "write -P 4 0 64k", &file("third")]).unwrap();
    fs::remove_file(&out).unwrap();
    export("images/third").succeeded().unwrap();
    let expected = [vec![4; 64 << 10], vec![2; MIB - (64 << 10)], vec![1; MIB]].concat();
    assert!(fs::read(&out).unwrap() == expected, "the export of three files differs");
    let snapshot_count = || cluster.cli_json(&["snapshot", "list"]).unwrap().as_array().unwrap().len();
    assert_eq!(snapshot_count(), 5);

    fs::remove_file(&out).unwrap();
    let three = "xsan-cli snapshot create images/third@s; xsan-cli volume clone images/third@s images/fourth
        xsan-cli volume export images/fourth out.raw --content-format qcow2 --allow-external-files";
    shell(&cluster, three).succeeded().unwrap();
    assert!(fs::read(&out).unwrap() == expected, "the clone of three files differs");
    run_tool("qemu-img", ["create", "-f", "qcow2", "-b", &out, "-F", "raw", &file("outside")]).unwrap();
    let refusal = cluster.cli(&["snapshot", "create", "images/outside@s"]).unwrap();
    refusal.refused_with(&[Code::DiskIncomplete], &[&out, "--alone"]).unwrap();
    assert_eq!(snapshot_count(), 8);

    // A schedule takes a shared template before its overlays. That snapshot serves while the template is unchanged.
    let later = "xsan-cli snapshot create images/third@later --alone; xsan-cli snapshot rollback images/third@later --yes
        xsan-cli volume clone images/third@later images/fifth; rm out.raw
        xsan-cli volume export images/fifth out.raw --content-format qcow2 --allow-external-files";
    shell(&cluster, later).succeeded().unwrap();
    assert!(fs::read(&out).unwrap() == expected, "the clone on an earlier snapshot differs");

    // Regression: after a swap of names, the snapshots of another file stood for those of the backing file.
    let swap = "xsan-cli volume create images/next --size 2MiB; xsan-cli snapshot create images/next@early
        xsan-cli snapshot create images/third@swapped
        xsan-cli volume rename images/top-s images/aside; xsan-cli volume rename images/next images/top-s";
    shell(&cluster, swap).succeeded().unwrap();
    for line in
        ["volume clone images/third@swapped images/sixth", "snapshot rollback images/third@swapped --yes"]
    {
        let refusal = shell(&cluster, &format!("xsan-cli {line}"));
        refusal.refused_with(&[Code::DiskIncomplete], &["no snapshot of the same moment"]).unwrap();
    }
    let back =
        "xsan-cli volume rename images/top-s images/next; xsan-cli volume rename images/aside images/top-s
        xsan-cli snapshot rollback images/third@swapped --yes";
    shell(&cluster, back).succeeded().unwrap();

    for format in ["qed", "vmdk"] {
        let (base, top) = (file(&format!("base.{format}")), file(&format!("top.{format}")));
        run_tool("qemu-img", ["create", "-f", format, &base, "1M"]).unwrap();
        run_tool("qemu-img", ["create", "-f", format, "-b", &base, "-F", format, &top]).unwrap();
        cluster.run(&format!("snapshot create images/base.{format}@s")).unwrap();
        let refusal = shell(&cluster, &format!("xsan-cli snapshot create images/top.{format}@s"));
        refusal.refused_with(&[Code::DiskIncomplete], &["only for qcow2"]).unwrap();
        run_tool("qemu-io", ["-c", "write 0 4k", &base]).unwrap();
        let refusal = shell(&cluster, &format!("xsan-cli snapshot rollback images/base.{format}@s --yes"));
        refusal.refused_with(&[Code::DiskIncomplete], &[&format!("file of images/top.{format}")]).unwrap();
    }
    run_tool(
        "qemu-img",
        ["create", "-f", "vmdk", "-o", "subformat=monolithicFlat", &file("text.vmdk"), "1M"],
    )
    .unwrap();
    let refusal = shell(&cluster, "xsan-cli snapshot create images/text.vmdk@s");
    refusal.refused_with(&[Code::DiskIncomplete], &["data file"]).unwrap();
    run_tool(
        "qemu-img",
        ["create", "-f", "qcow2", "-o", &format!("data_file={}", file("data")), &file("tables"), "1M"],
    )
    .unwrap();
    // Regression: only one file of each image was recorded, and a symbolic link only with its first target.
    run_tool(
        "qemu-img",
        ["create", "-f", "vmdk", "-o", "subformat=twoGbMaxExtentSparse", &file("two.vmdk"), "3G"],
    )
    .unwrap();
    let link = cluster.directory().join("link").display().to_string();
    for path in [&link, &file("linked")] {
        fs::write(path, vec![0; MIB]).unwrap();
    }
    let data_file = format!("data_file={}", file("beside"));
    run_tool(
        "qemu-img",
        ["create", "-f", "qcow2", "-o", &data_file, "-b", &link, "-F", "raw", &file("both")],
    )
    .unwrap();
    fs::remove_file(&link).unwrap();
    std::os::unix::fs::symlink(file("linked"), &link).unwrap();
    for (data, image) in [
        ("text-flat.vmdk", "text.vmdk"),
        ("data", "tables"),
        ("two-s002.vmdk", "two.vmdk"),
        ("beside", "both"),
        ("linked", "both"),
    ] {
        cluster.run(&format!("snapshot create images/{data}@s")).unwrap();
        run_tool("qemu-io", ["-f", "raw", "-c", "write 0 4k", &file(data)]).unwrap();
        let refusal = shell(&cluster, &format!("xsan-cli snapshot rollback images/{data}@s --yes"));
        refusal.refused_with(&[Code::DiskIncomplete], &[&format!("file of images/{image}")]).unwrap();
    }
    // Regression: a bind mount hid an overlay, and the clone of an overlay took the later target of a link.
    let bound = cluster.directory().join("bound").display().to_string();
    fs::create_dir(&bound).unwrap();
    fs::write(file("below"), vec![0; MIB]).unwrap();
    cluster.run("snapshot create images/below@s").unwrap();
    run_tool("mount", ["--bind", &file(""), &bound]).unwrap();
    let created = run_tool(
        "qemu-img",
        ["create", "-f", "qcow2", "-b", &format!("{bound}/below"), "-F", "raw", &file("above")],
    );
    run_tool("umount", ["-l", &bound]).and(created).unwrap();
    run_tool("qemu-img", ["create", "-f", "qcow2", "-b", &link, "-F", "raw", &file("on-link")]).unwrap();
    cluster.run("snapshot create images/on-link@s --alone").unwrap();
    fs::remove_file(&link).unwrap();
    std::os::unix::fs::symlink(file("below"), &link).unwrap();
    for line in ["volume clone images/on-link@s images/wrong", "snapshot rollback images/on-link@s --yes"] {
        shell(&cluster, &format!("xsan-cli {line}"))
            .refused_with(&[Code::DiskIncomplete], &["is a link"])
            .unwrap();
    }
    run_tool("qemu-io", ["-f", "raw", "-c", "write 0 4k", &file("below")]).unwrap();
    let refusal = shell(&cluster, "xsan-cli snapshot rollback images/below@s --yes");
    refusal.refused_with(&[Code::DiskIncomplete], &["images/above"]).unwrap();
    // The record of an overlay ends with its header.
    let roll_back = || shell(&cluster, "xsan-cli snapshot rollback images/base.qed@s --yes");
    let header = cluster.content(0, "images/top.qed", 4096).unwrap();
    run_tool("qemu-img", ["create", "-f", "qed", &file("top.qed"), "1M"]).unwrap();
    roll_back().succeeded().unwrap();
    run_tool("qemu-io", ["-c", "write 0 4k", &file("base.qed")]).unwrap();
    // Regression: a header that had arrived through plain NBD protected nothing. The client writes it after a check.
    let mut disk = cluster.connect(0, "images/top.qed").unwrap();
    roll_back().succeeded().unwrap();
    run_tool("qemu-io", ["-c", "write 0 4k", &file("base.qed")]).unwrap();
    disk.write(0, &header).unwrap();
    roll_back().refused_with(&[Code::DiskIncomplete], &["file of images/top.qed"]).unwrap();
    drop(disk);
    roll_back().refused_with(&[Code::DiskIncomplete], &["file of images/top.qed"]).unwrap();
    // An import, a rename and a clone into the pool bring an overlay too.
    fs::copy(file("top.qed"), cluster.directory().join("top.qed")).unwrap();
    cluster.run_in_the_end("volume delete images/top.qed --yes").unwrap();
    let plain = "xsan-cli volume import plain top.qed --format raw --replica-count 1";
    for script in [
        "xsan-cli volume import images/new top.qed --format raw".to_owned(),
        format!("{plain}; xsan-cli volume rename plain images/new"),
        format!(
            "{plain}; xsan-cli volume set plain --access exclusive; xsan-cli volume rename plain images/new"
        ),
        format!("{plain}; xsan-cli snapshot create plain@s; xsan-cli volume clone plain@s images/new"),
    ] {
        shell(&cluster, &script).succeeded().unwrap();
        roll_back().refused_with(&[Code::DiskIncomplete], &["file of images/new"]).unwrap();
        cluster.run_in_the_end("volume delete images/new --yes").unwrap();
    }
    // A QEMU without libvirt holds its file, and has no record that names the backing file.
    cluster
        .run(&format!("volume import images/held {}/top.qed --format raw", cluster.directory().display()))
        .unwrap();
    until("the new file", SETTLE_DEADLINE, || {
        Ok(fs::metadata(file("held")).map_or_else(|error| Look::NotYet(error.to_string()), Look::Done))
    })
    .unwrap();
    let drive = format!("file={},format=raw,if=virtio", file("held"));
    let options = ["-S", "-m", "16", "-nodefaults", "-display", "none", "-drive", &drive];
    let qemu = Running::start(Command::new("qemu-system-x86_64").args(options)).unwrap();
    until("its hold", SETTLE_DEADLINE, || {
        let info = cluster.run("volume info images/held")?;
        Ok(if info.contains("(exclusive") { Look::Done(()) } else { Look::NotYet(info) })
    })
    .unwrap();
    roll_back().refused_with(&[Code::DiskIncomplete], &["file of images/held"]).unwrap();
    drop(qemu);
    // A guest has written the header of an overlay to its raw disk.
    run_tool("qemu-img", ["create", "-f", "qcow2", "-b", "base", "-F", "raw", &file("disk.raw")]).unwrap();
    let raw =
        "xsan-cli snapshot create images/disk.raw@s; xsan-cli volume clone images/disk.raw@s images/same.raw";
    shell(&cluster, raw).succeeded().unwrap();
    assert!(
        cluster.content(0, "images/disk.raw", 4096).unwrap()
            == cluster.content(0, "images/same.raw", 4096).unwrap()
    );
}

/// `--overwrite` erased the volume first, so a failure left neither the old data nor the new.
pub fn a_failed_overwrite_brings_the_old_data_back(cluster: &Cluster) {
    let image = cluster.directory().join("disk.img");
    fs::write(&image, vec![7; 16 * MIB]).unwrap();
    cluster.create_volume("vm", "16MiB", 1).unwrap();
    let old = cluster.fill(0, "vm", MIB, 1).unwrap();
    cluster.run("volume qos vm --rate-max 1MiB").unwrap();
    let mut command = Command::new(program("xsan-cli"));
    command.env("XSAN_ADDRESS", cluster.node(0).control.to_string()).args([
        "volume",
        "import",
        "vm",
        "--overwrite",
    ]);
    let import = command.arg(&image).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    until("new data in the volume", SETTLE_DEADLINE, || {
        let used = cluster.control().volume("vm")?.used_bytes;
        Ok(if used > Some(MIB as u64) { Look::Done(()) } else { Look::NotYet(format!("{used:?}")) })
    })
    .unwrap();
    run_tool("kill", ["-INT", &import.id().to_string()]).unwrap();
    let errors = String::from_utf8(import.wait_with_output().unwrap().stderr).unwrap();
    assert!(errors.contains("volume vm was rolled back"), "{errors}");
    cluster.run("volume qos vm --rate-max off").unwrap();
    assert!(read(cluster, "vm", 2 * MIB) == [old, vec![0; MIB]].concat(), "the old data is lost");
    cluster.run(&format!("volume import vm --overwrite {}", image.display())).unwrap();
    assert_eq!(cluster.cli_json(&["snapshot", "list"]).unwrap(), serde_json::json!([]));
}
