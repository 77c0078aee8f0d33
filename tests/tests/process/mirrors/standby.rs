//! A standby that is called good can take over: it has all pages, its room, and the settings of its members.

use xsan_protocol::error::Code;
use xsan_protocol::proto::ServePoolRequest;
use xsan_tests::cluster::RESYNC_DEADLINE;
use xsan_tests::faults::rot::{overwrite, wait_destaged};
use xsan_tests::guests::pool::call;
use xsan_tests::support::random::Random;
use xsan_tests::support::wait::{Look, until};

use super::{MIB, PAGE, assert_has, in_the_end, ok, refused, start};
use crate::repositories::selections::create_overlay;

/// Regression: the mirror stayed `ok`, new points inherited the hole, and a planned failover stopped the good site.
#[test]
fn a_standby_that_has_lost_a_page_is_not_promoted_and_repairs_itself() {
    let sites = start([1, 1]);
    let [a, b] = &sites.clusters;
    ok(a, "volume create --name vm --size 4MiB");
    let content = a.fill(0, "vm", MIB, 1).unwrap();
    ok(a, "mirror create vm vm --to site-b --every 1h");
    sites.sync(0, "vm").unwrap();
    ok(b, "mirror pause vm");
    wait_destaged(b, "vm", 1).unwrap();
    let is_meant = |page: &[u8]| page == &content[8 * PAGE..][..PAGE];
    assert!(overwrite(&b.node(0).device_file(), is_meant, &mut Random::new(1)).unwrap() > 0);
    ok(b, "scrub start --deep");
    b.wait_finding("MIRROR_DAMAGED", "vm", true).unwrap();
    a.wait_finding("MIRROR_FAILING", "vm", true).unwrap();
    refused(b, "mirror promote vm", Code::MirrorRefused, "damaged");
    assert_has(a, "vm", &content);

    ok(b, "mirror resume vm");
    b.wait_finding("MIRROR_DAMAGED", "vm", false).unwrap();
    refused(b, "mirror promote vm", Code::MirrorRefused, "mirror forget");
    let damaged = b.cli_json(&["mirror", "status", "vm"]).unwrap()["points"].take();
    for point in damaged.as_array().unwrap().split_last().unwrap().1 {
        in_the_end(b, &format!("mirror forget vm {} --yes", super::name(point)));
    }
    // The layer of a deleted point is freed in the background, and a scrub before that still finds the page.
    let scrub = || {
        let promoted = b.run("mirror promote vm");
        b.run("scrub start --deep --volume vm")?;
        std::thread::sleep(std::time::Duration::from_secs(2));
        Ok(promoted.map_or_else(|error| Look::NotYet(error.to_string()), Look::Done))
    };
    until("a scrub without lost pages", RESYNC_DEADLINE, scrub).unwrap();
    assert_has(b, "vm", &content);
}

/// Regression: the deleted file filled the pool, the points filled the quota, and `exclusive` was lost.
#[test]
fn a_promoted_site_has_the_room_and_the_access_that_the_primary_had() {
    let sites = start([1, 1]);
    let [a, b] = &sites.clusters;
    ok(a, "volume create --name parent --size 100MiB");
    let serve = ServePoolRequest { volume: "parent".into(), pool: "vms".into() };
    call(a, async |mut client| client.serve_pool(serve).await).unwrap();
    ok(a, "volume create --name vms/old.img --size 60MiB");
    ok(a, "volume create --name red-db --size 8MiB");
    ok(a, "mirror create all parent red-db --to site-b --every 1h");
    ok(b, "quota set red- --used 20MiB");
    for round in 0..4 {
        a.fill(0, "red-db", 8 * MIB, round).unwrap();
        sites.sync(0, "all").unwrap();
    }
    in_the_end(a, "volume delete vms/old.img --yes");
    in_the_end(a, "volume set red-db --access exclusive");
    ok(a, "volume create --name vms/new.img --size 60MiB");
    for site in [b, a] {
        in_the_end(site, "mirror promote all");
        ok(site, "volume create --name vms/more.img --size 40MiB");
        in_the_end(site, "volume delete vms/more.img --yes");
        assert_eq!(site.cli_json(&["volume", "info", "red-db"]).unwrap()["access"], "exclusive");
        site.fill(0, "red-db", MIB, 9).unwrap();
    }
    assert!(ok(b, "volume list").contains("vms.old.img.left"));
    let used = b.cli_json(&["quota", "list"]).unwrap()[0]["used_bytes"].as_u64();
    assert!(used.is_some_and(|used| used <= 9 * MIB as u64), "{used:?}");
}

/// Regression: the mirror was ok, and the overlay could not be opened after the failover.
#[test]
fn an_overlay_without_its_backing_file_is_reported() {
    let sites = start([1, 1]);
    let [a, b] = &sites.clusters;
    for (volume, pool) in [("parent", "vms"), ("templates", "tpl")] {
        ok(a, &format!("volume create --name {volume} --size 100MiB"));
        let serve = ServePoolRequest { volume: volume.into(), pool: pool.into() };
        call(a, async |mut client| client.serve_pool(serve).await).unwrap();
    }
    ok(a, "volume create --name tpl/gold --size 4MiB");
    create_overlay(a, "vms/linked", "/run/xsan/pools/tpl/gold");
    ok(a, "mirror create all --pool vms --to site-b --every 1h");
    sites.sync(0, "all").unwrap();
    b.wait_finding("COPY_INCOMPLETE", "all", true).unwrap();
    let plan = b.cli(&["mirror", "promote", "all", "--dry-run"]).unwrap();
    assert!(format!("{plan:?}").contains("needs the backing file"), "{plan:?}");

    in_the_end(a, "mirror add all --pool tpl");
    sites.sync(0, "all").unwrap();
    b.wait_finding("COPY_INCOMPLETE", "all", false).unwrap();
    // Regression: the copies of an operator's pool went to a tenant.
    let credentials = b.credentials_file("tenant");
    ok(b, &format!("user create tenant --role tenant --prefix vms- --out {}", credentials.display()));
    b.cli(&["mirror", "test", "all"]).unwrap().refused_with(&[Code::PrefixTaken], &["vms-test"]).unwrap();
    ok(b, "user delete tenant");
    // Regression: the copy of an overlay named the original backing file, which the next point changes.
    for _ in 0..2 {
        ok(b, "mirror test all");
        let head = String::from_utf8_lossy(&b.content(0, "vms-test/linked", PAGE).unwrap()).into_owned();
        assert!(head.contains("../tpl-test/gold") && !head.contains("pools/tpl"), "{head:?}");
    }
    // Regression: so did the copy of an overlay on a link, and in an older point that of an overlay whose base was renamed since.
    let link = a.directory().join("link");
    std::os::unix::fs::symlink("/run/xsan/pools/tpl/gold", &link).unwrap();
    create_overlay(a, "vms/on-link", &link.display().to_string());
    sites.sync(0, "all").unwrap();
    b.wait_finding("COPY_INCOMPLETE", "all", false).unwrap();
    let older = b.cli_json(&["mirror", "status", "all"]).unwrap()["points"].take();
    let older = older.as_array().unwrap().iter().map(|point| point["name"].as_str().unwrap()).max().unwrap();
    in_the_end(a, "volume rename tpl/gold tpl/silver");
    sites.sync(0, "all").unwrap();
    ok(b, "mirror test all --end");
    ok(b, &format!("mirror test all --point {older}"));
    for copy in ["vms-test/linked", "vms-test/on-link"] {
        let head = String::from_utf8_lossy(&b.content(0, copy, PAGE).unwrap()).into_owned();
        assert!(head.contains("../tpl-test/gold"), "{head:?}");
    }
    in_the_end(a, "volume rename tpl/silver tpl/gold");
    // The copy of an image with a data file would write to the original of that file.
    let mut text = b"# Disk DescriptorFile\nRW 8192 FLAT \"/run/xsan/pools/tpl/gold\" 0\n".to_vec();
    text.resize(PAGE, 0);
    a.create_volume("vms/flat.vmdk", "1MiB", 1).unwrap();
    a.connect(0, "vms/flat.vmdk").unwrap().write(0, &text).unwrap();
    sites.sync(0, "all").unwrap();
    ok(b, "mirror test all --end");
    let rehearsal = b.cli(&["mirror", "test", "all"]).unwrap();
    assert!(rehearsal.stderr.contains("the rehearsal lacks vms-test/flat.vmdk"), "{rehearsal:?}");
    assert!(!ok(b, "volume list").contains("vms-test/flat.vmdk"));
    ok(b, "mirror test all --end");
    in_the_end(a, "volume delete vms/flat.vmdk --yes");
    // The standby keeps the file, but a failover would take it out of its pool.
    in_the_end(a, "mirror remove all --pool tpl");
    sites.sync(0, "all").unwrap();
    b.wait_finding("COPY_INCOMPLETE", "all", true).unwrap();

    // After a failover, the overlay protects its template at this site too.
    in_the_end(a, "mirror add all --pool tpl");
    sites.sync(0, "all").unwrap();
    ok(b, "mirror promote all");
    ok(b, "snapshot create tpl/gold@s");
    b.fill(0, "tpl/gold", PAGE, 3).unwrap();
    let refusal = b.cli(&["snapshot", "rollback", "tpl/gold@s", "--yes"]).unwrap();
    refusal.refused_with(&[Code::DiskIncomplete], &["file of vms/linked"]).unwrap();
}

/// Regression: a template of 16 MiB and six clones of it arrived as 112 MiB.
#[test]
fn clones_under_a_prefix_share_their_data_at_the_standby() {
    let sites = start([1, 1]);
    let [a, b] = &sites.clusters;
    ok(a, "volume create --name vm-gold --size 16MiB");
    let mut contents = vec![a.fill(0, "vm-gold", 16 * MIB, 1).unwrap(); 7];
    assert!(ok(a, "snapshot create --prefix vm- --name first").contains("vm-gold@first"));
    let mut add_clone = |index: usize| {
        ok(a, &format!("volume clone vm-gold@first vm-{index}"));
        contents[index][..PAGE]
            .copy_from_slice(&a.fill(0, &format!("vm-{index}"), PAGE, 9 + index as u64).unwrap());
    };
    (0..6).for_each(&mut add_clone);
    ok(a, "mirror create all --prefix vm- --to site-b --every 1h");
    sites.sync(0, "all").unwrap();
    // The later clone lacks these writes to its template.
    a.fill(0, "vm-gold", MIB, 2).unwrap();
    add_clone(6);
    in_the_end(a, "volume delete vm-5 --yes");
    ok(b, "mirror set all --keep-daily 7");
    ok(b, "mirror promote all");
    assert!(sites.cable_bytes() < 24 * MIB as u64, "{} bytes were sent", sites.cable_bytes());
    let used = b.status().unwrap().nodes[0].stores[0].used_bytes;
    assert!(used < 32 * MIB as u64, "{used} bytes are used");
    for (index, content) in contents.iter().enumerate() {
        assert_has(b, &if index == 5 { "left.vm-5".to_owned() } else { format!("vm-{index}") }, content);
    }
    let status = b.cli_json(&["mirror", "status", "all"]).unwrap();
    assert_eq!((&status["prefixes"][0], &status["keep_daily"]), (&"vm-".into(), &7.into()));
}
