//! Images whose other files are hard to find: behind a symbolic link, or late in a long header.

use std::fs;

use xsan_protocol::error::Code;
use xsan_tests::guests::pool::Host;
use xsan_tests::support::tools::run as run_tool;

use super::{MIB, shell};
use crate::pools::cluster_with_pool;

#[test]
fn exports_and_backups_follow_a_link_and_a_rollback_knows_each_extent() -> anyhow::Result<()> {
    let cluster = cluster_with_pool(1);
    let host = Host::start(&cluster, 0)?;
    let file = |name: &str| host.path(name).display().to_string();
    let link = cluster.directory().join("link").display().to_string();
    fs::write(file("base"), vec![1; 2 * MIB])?;
    std::os::unix::fs::symlink(file("base"), &link)?;
    run_tool("qemu-img", ["create", "-f", "qcow2", "-b", &link, "-F", "raw", &file("top")])?;
    run_tool("qemu-io", ["-c", "write -P 2 0 1M", &file("top")])?;
    let export = |name: &str| -> anyhow::Result<Vec<u8>> {
        let options = "--overwrite --content-format qcow2 --allow-external-files";
        shell(&cluster, &format!("xsan-cli volume export images/{name} out.raw {options}")).succeeded()?;
        Ok(fs::read(cluster.directory().join("out.raw"))?)
    };
    let saved = [vec![2; MIB], vec![1; MIB]].concat();
    assert!(export("top")? == saved, "the export lacks the target of the link");
    shell(&cluster, "mkdir backups; xsan-cli backup create images/top -r backups --new-repository")
        .succeeded()?;
    run_tool("qemu-io", ["-f", "raw", "-c", "write -P 3 0 2M", &file("base")])?;
    fs::remove_file(&link)?;
    shell(&cluster, "xsan-cli backup restore images/top --name images/copy -r backups").succeeded()?;
    assert!(export("copy")? == saved, "the restored disk has later data");

    // Regression: under its old name, the overlay built on the later target of the link.
    std::os::unix::fs::symlink(file("copy.backing-1"), &link)?;
    fs::remove_file(file("top"))?;
    fs::remove_file(file("base"))?;
    run_tool("qemu-io", ["-f", "raw", "-c", "write -P 4 0 2M", &link])?;
    shell(&cluster, "xsan-cli backup restore images/top -r backups").succeeded()?;
    assert!(export("top")? == saved, "the disk builds on another file");

    // Regression: the restored descriptor of a VMDK named the live extents.
    run_tool(
        "qemu-img",
        ["create", "-f", "vmdk", "-o", "subformat=twoGbMaxExtentSparse", &file("a.vmdk"), "1M"],
    )?;
    let restore = "xsan-cli backup create images/a.vmdk -r backups || xsan-cli backup restore images/a.vmdk --name images/b.vmdk -r backups";
    let refusal = shell(&cluster, restore);
    assert!(
        refusal.exit_code == Some(1) && refusal.stderr.contains("the backup lacks its data file"),
        "{refusal:?}"
    );

    // Regression: only the extents in the first 4 KiB of a VMDK were known.
    let extents = (1..=200).map(|number| format!("RW 4194304 SPARSE \"long-s{number:03}.vmdk\"\n"));
    let text = format!("# Disk DescriptorFile\nversion=1\n{}", String::from_iter(extents));
    fs::write(file("long.vmdk"), &text)?;
    fs::write(file("long-s200.vmdk"), vec![1; MIB])?;
    cluster.run("snapshot create images/long-s200.vmdk@s")?;
    run_tool("qemu-io", ["-f", "raw", "-c", "write 0 4k", &file("long-s200.vmdk")])?;
    let roll_back = || shell(&cluster, "xsan-cli snapshot rollback images/long-s200.vmdk@s --yes");
    for _ in 0..2 {
        roll_back().refused_with(&[Code::DiskIncomplete], &["file of images/long.vmdk"])?;
    }
    fs::write(file("long.vmdk"), text.replace("s200", "s201"))?;
    roll_back().succeeded()?;
    Ok(())
}
