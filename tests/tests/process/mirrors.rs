//! Mirrors between two clusters: their commands and their members. `security::outsiders` has the rights of a peer.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::Value;
use xsan_protocol::error::Code;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::cluster::sites::Sites;
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::faults::switch::{Link, Ports};
use xsan_tests::guests::hypervisor::{Bus, Hypervisor};
use xsan_tests::guests::vhost;
use xsan_tests::load::files::Mount;
use xsan_tests::load::nbd::Client;
use xsan_tests::load::nvme::{Controller, Identity, gateway};
use xsan_tests::load::swarm;
use xsan_tests::support::random::Random;
use xsan_tests::support::wait::{Look, until};

#[path = "mirrors/faults.rs"]
mod faults;
#[path = "mirrors/standby.rs"]
mod standby;

const MIB: usize = 1 << 20;
const PAGE: usize = 4096;

pub fn start(node_counts: [usize; 2]) -> Sites {
    let options = NodeOptions { file_size: "512MiB".to_owned(), ..NodeOptions::one_shard() };
    Sites::start(node_counts, options, Duration::from_millis(20), 30 << 20).unwrap()
}

#[track_caller]
fn ok(cluster: &Cluster, line: &str) -> String {
    cluster.run(line).unwrap()
}

#[track_caller]
fn refused(cluster: &Cluster, line: &str, code: Code, word: &str) {
    cluster.cli(&Vec::from_iter(line.split(' '))).unwrap().refused_with(&[code], &[word]).unwrap();
}

/// Repeats a command until it succeeds.
#[track_caller]
pub fn in_the_end(cluster: &Cluster, line: &str) -> String {
    cluster.run_in_the_end(line).unwrap()
}

#[track_caller]
fn assert_has(cluster: &Cluster, volume: &str, content: &[u8]) {
    assert!(cluster.content(0, volume, content.len()).unwrap() == content, "{volume} has other bytes");
}

fn accepts_clients(cluster: &Cluster, volume: &str) -> bool {
    Client::connect(cluster.gateway(0), volume, SETTLE_DEADLINE).is_ok()
}

fn name(point: &Value) -> &str {
    point["name"].as_str().unwrap()
}

/// Writes 1 MiB in random pages of a volume, and into the copy of its content.
fn scatter(cluster: &Cluster, volume: &str, content: &mut [u8], seed: u64) {
    let (mut client, mut random) = (cluster.connect(0, volume).unwrap(), Random::new(seed));
    for _ in 0..MIB / PAGE {
        let offset = random.index(content.len() / PAGE) * PAGE;
        random.fill(&mut content[offset..][..PAGE]);
        client.write(offset as u64, &content[offset..][..PAGE]).unwrap();
    }
    client.flush().unwrap();
}

/// Only the leader asked the peer. All mirrors failed, and the old primary never heard of a failover.
#[test]
fn a_mirror_goes_on_while_only_the_leader_is_cut_off_from_the_peer() {
    let sites = start([2, 1]);
    let [a, b] = &sites.clusters;
    a.create_volume("db", "4MiB", 2).unwrap();
    ok(a, "mirror create db db --to site-b --every 1h");
    sites.sync(0, "db").unwrap();
    a.switch().set_both(a.leader().unwrap(), 2, Link::CUT);
    in_the_end(b, "mirror promote db");
    sites.wait_mirror(0, "db", |status| status["role"] == "standby" && status["state"] == "ok").unwrap();
}

#[test]
fn volumes_are_mirrored_fail_over_and_return() {
    let sites = start([2, 1]);
    let [a, b] = &sites.clusters;
    ok(a, "volume create --name db-data --size 64MiB");
    ok(a, "volume create --name db-log --size 8MiB");
    let (mut data, log) = (a.fill(0, "db-data", 48 * MIB, 1).unwrap(), a.fill(0, "db-log", MIB, 2).unwrap());
    refused(a, "mirror create db db-data --to elsewhere", Code::NotFound, "elsewhere");
    ok(a, "mirror create db db-data db-log --to site-b --every 1h --rate 50MiB");
    for line in [
        "mirror create db db-data --to site-b --every 1h --rate 50MiB --if-absent",
        "mirror add db db-log --if-absent",
        "mirror set db --every 1h",
        "mirror remove db none --if-present",
        "mirror forget db none --yes --if-present",
    ] {
        assert!(a.run(line).unwrap().contains("nothing changed"), "{line}");
    }
    refused(a, "mirror create db other --to site-b --if-absent", Code::AlreadyExists, "lacks volume other");
    let (first, old) = (sites.sync(0, "db").unwrap(), data.clone());
    assert_has(b, &format!("db-data@{}", name(&first)), &data);
    assert!(!accepts_clients(b, "db-data"));
    refused(a, "volume delete db-data --yes", Code::Mirrored, "db");

    // Regression: such writes made a diff of 15.5 MiB.
    scatter(a, "db-data", &mut data, 3);
    let before = sites.cable_bytes();
    sites.sync(0, "db").unwrap();
    let sent = sites.cable_bytes() - before;
    println!("1 MiB of pages took {sent} bytes on the cable");
    assert!(sent <= 3 * MIB as u64 / 2, "{sent} bytes");
    ok(b, "mirror verify db");

    // A rehearsal has copies of its own, while a new member and a new size arrive.
    ok(b, "mirror test db");
    b.fill(0, "db-log-test", MIB, 4).unwrap();
    ok(a, "volume create --name db-more --size 4MiB");
    ok(a, "mirror add db db-more");
    in_the_end(a, "volume resize db-log --size 12MiB");
    let newest = sites.sync(0, "db").unwrap();
    assert_has(b, "db-data-test", &data);
    assert_has(b, &format!("db-log@{}", name(&newest)), &[log.clone(), vec![0; 11 * MIB]].concat());
    in_the_end(b, "mirror test db --end");

    // A planned failover has the writes since the last point, and can be repeated.
    scatter(a, "db-data", &mut data, 5);
    ok(b, "mirror promote db");
    ok(b, "mirror promote db");
    assert_has(b, "db-data", &data);
    assert!(accepts_clients(b, "db-more") && !accepts_clients(a, "db-data"));
    scatter(b, "db-data", &mut data, 6);
    sites.sync(1, "db").unwrap();

    // Both sites write after a forced failover. No data moves until an operator says so.
    sites.cut();
    refused(a, "mirror promote db", Code::PeerSilent, "site-b");
    ok(a, "mirror promote db --force --yes");
    assert_has(a, "db-data", &data);
    let mut diverged = data.clone();
    scatter(b, "db-data", &mut diverged, 7);
    scatter(a, "db-data", &mut data, 8);
    sites.link();
    b.wait_finding("MIRROR_DIVERGED", "db", true).unwrap();
    ok(b, "mirror rejoin db --dry-run");
    let before = sites.cable_bytes();
    ok(b, "mirror rejoin db");
    let newest = sites.sync(0, "db").unwrap();
    assert!(sites.cable_bytes() - before <= 3 * MIB as u64 / 2, "{} bytes", sites.cable_bytes() - before);
    assert_has(b, &format!("db-data@{}", name(&newest)), &data);
    let status = b.cli_json(&["mirror", "status", "db"]).unwrap();
    let kept =
        status["points"].as_array().unwrap().iter().find(|point| point["state"] == "diverged").unwrap();
    assert_has(b, &format!("db-data@{}", name(kept)), &diverged);
    in_the_end(b, &format!("mirror forget db {} --yes", name(kept)));

    // A failover to an older point drops the later writes of the primary, for example after an attack.
    let oldest = &status["points"][0];
    ok(b, &format!("mirror promote db --force --yes --point {}", name(oldest)));
    assert_has(b, "db-data", &old);
    assert!(!accepts_clients(a, "db-data"));
    refused(a, "mirror delete db --yes", Code::MirrorRefused, "--force");
    ok(a, "mirror delete db --force --yes");
    assert_has(a, "db-data", &data);
}

#[test]
fn file_systems_and_object_stores_fail_over_and_return() {
    let sites = start([1, 1]);
    let [a, b] = &sites.clusters;
    let (local, fetched) = (a.directory().join("local"), a.directory().join("fetched"));
    let put = |cluster: &Cluster, name: &str| {
        fs::write(&local, name.repeat(100_000)).unwrap();
        in_the_end(cluster, &format!("file put {} home:/{name}", local.display()));
        in_the_end(cluster, &format!("object put photos/{name} {}", local.display()));
    };
    let assert_holds = |cluster: &Cluster, names: &[&str]| {
        for (name, start) in
            names.iter().flat_map(|name| [(name, "file get home:"), (name, "object get photos")])
        {
            let _ = fs::remove_file(&fetched);
            in_the_end(cluster, &format!("{start}/{name} {}", fetched.display()));
            assert!(fs::read_to_string(&fetched).unwrap() == name.repeat(100_000), "{start}/{name}");
        }
    };
    ok(a, "fs create home");
    ok(a, "bucket create photos");
    ok(b, "bucket create local");
    put(a, "one");
    ok(a, "bucket set photos --public-read");
    ok(a, "mirror create shared home: --store default --to site-b --every 1h");
    sites.sync(0, "shared").unwrap();
    refused(b, "file ls home:/", Code::Standby, "home");
    ok(b, "mirror test shared");
    assert!(in_the_end(b, "file ls home-test:/").contains("one"));
    assert!(in_the_end(b, "object list photos-test").contains("one"));
    // Regression: its policy names the original, so the copy refused all requests of S3.
    let url = format!("https://{}:9000/photos-test/one", b.node(0).control.ip());
    let mut curl = std::process::Command::new("curl");
    let answer =
        xsan_tests::cluster::Answer::of(curl.args(["-sS", "--insecure", "--noproxy", "*", &url])).unwrap();
    assert!(answer.stdout.starts_with("oneone"), "{answer:?}");
    in_the_end(b, "mirror test shared --end");

    put(a, "two");
    ok(b, "mirror promote shared");
    assert_holds(b, &["one", "two"]);
    refused(a, "object list photos", Code::Standby, "mirror");
    put(b, "three");
    ok(b, "bucket create later --store site-a.default");
    sites.sync(1, "shared").unwrap();
    put(b, "lost");
    let mount = Mount::start(b, 0, "home").unwrap();
    ok(a, "mirror promote shared --force --yes");
    assert_holds(a, &["one", "two", "three"]);
    assert!(!ok(a, "file ls home:/").contains("lost") && !ok(a, "object list later").contains("one"));
    put(a, "four");
    // Regression: the mount ended, so its programs wrote to the directory below it.
    assert!(fs::write(mount.path("late"), "data").is_err());
    drop(mount);
    in_the_end(b, "mirror rejoin shared");
    sites.sync(0, "shared").unwrap();
    ok(b, "mirror promote shared");
    assert_holds(b, &["three", "four"]);
    b.debug(&["fs-check", "home"]).unwrap().succeeded().unwrap();
}

#[test]
fn both_sites_report_a_late_mirror_and_the_source_deletes_no_point() {
    let sites = start([1, 1]);
    let a = &sites.clusters[0];
    ok(a, "volume create --name vm --size 4MiB");
    let content = a.fill(0, "vm", MIB, 1).unwrap();
    ok(a, "mirror create vm vm --to site-b --every 1s --late-after 8s");
    sites.wait_mirror(1, "vm", |status| status["points"].as_array().unwrap().len() >= 2).unwrap();
    sites.cut();
    sites.clusters.iter().for_each(|cluster| cluster.wait_finding("MIRROR_LATE", "vm", true).unwrap());
    sites.link();
    sites.clusters.iter().for_each(|cluster| cluster.wait_finding("MIRROR_LATE", "vm", false).unwrap());

    let b = &sites.clusters[1];
    let first = b.cli_json(&["mirror", "status", "vm"]).unwrap()["points"][0].take();
    ok(a, "mirror set vm --keep 1 --keep-for off");
    (0..14).for_each(|_| drop(sites.sync(0, "vm").unwrap()));
    ok(a, "mirror remove vm vm");
    sites.sync(0, "vm").unwrap();
    in_the_end(a, "mirror delete vm --yes");
    in_the_end(a, "volume delete vm --yes");
    ok(a, "peer delete site-b");
    b.wait_finding("MIRROR_FAILING", "vm", true).unwrap();
    assert_has(b, &format!("vm@{}", name(&first)), &content);
}

#[test]
fn a_pool_arrives_with_its_later_files_while_a_node_of_each_site_is_dead() {
    let mut sites = start([3, 3]);
    let host = Hypervisor::start(&sites.clusters[0]).unwrap();
    let add_file = |sites: &Sites, file: &str, seed| {
        host.libvirt.virsh(&["vol-create-as", "xsan-pool", file, "16M"]).unwrap();
        sites.clusters[0].fill(0, &format!("xsan-pool/{file}"), 6 * MIB, seed).unwrap()
    };
    let first = add_file(&sites, "first.img", 1);
    ok(&sites.clusters[0], "mirror create vms --pool xsan-pool --to site-b --every 1h --rate 500KiB");
    sites
        .wait_mirror(1, "vms", |status| status["percent"].as_u64() > Some(0) && status["worker"].is_string())
        .unwrap();
    sites.clusters[0].kill_node(1).unwrap();
    sites.clusters[1].kill_node(2).unwrap();
    in_the_end(&sites.clusters[0], "mirror set vms --rate 50MiB");
    let later = add_file(&sites, "later.img", 2);
    in_the_end(&sites.clusters[1], "mirror promote vms");
    assert_has(&sites.clusters[1], "xsan-pool/first.img", &first);
    assert_has(&sites.clusters[1], "xsan-pool/later.img", &later);
}

/// Regression: the definition had the other site's `1.sock`, so the guest ran on another guest's disk, and wrote to it.
#[test]
fn the_definition_of_a_guest_leads_to_its_own_disks_at_the_other_site() {
    let sites = start([1, 1]);
    let [a, b] = &sites.clusters;
    let host = Hypervisor::start(a).unwrap();
    host.libvirt.define("web", "none").unwrap();
    host.add_disk(a, "web", Bus::VhostUser, "vda", "4MiB").unwrap();
    host.add_disk(a, "web", Bus::Nbd, "vdb", "4MiB").unwrap();
    host.libvirt
        .virsh(&["attach-disk", "web", "/srv/local.img", "vdc", "--config", "--sourcetype", "file"])
        .unwrap();
    let content = a.fill(0, "vhost-user~web", PAGE, 1).unwrap();
    for other in ["first", "second", "third"] {
        b.create_volume(other, "4MiB", 1).unwrap();
        ok(b, &format!("vm socket {other}"));
    }
    ok(a, "mirror create web --guest web --to site-b --every 1h");
    sites.sync(0, "web").unwrap();
    in_the_end(b, "mirror promote web");

    refused(b, "mirror guest web web", Code::DiskUntranslated, "--without vdc");
    let xml = ok(b, "mirror guest web web --without vdc");
    let attribute = |start| xml.split_once(start).unwrap().1.split('\'').next().unwrap();
    assert!(
        Path::new(attribute("socket='")).starts_with(&b.node(0).data_dir) && !xml.contains("vdc"),
        "{xml}"
    );
    let mut guest = vhost::Guest::connect(Path::new(attribute("type='unix' path='")), 1).unwrap();
    assert!(guest.read(0, PAGE).unwrap() == content);
}

/// Regression: the limits of a volume delayed the last point, while no site served.
#[test]
fn a_failover_during_a_transfer_ignores_the_limits_of_clients() {
    let sites = start([1, 1]);
    let [a, b] = &sites.clusters;
    ok(a, "volume create --name vm --size 192MiB");
    ok(a, "mirror create vm vm --to site-b --every 1h --rate 1MiB");
    sites.sync(0, "vm").unwrap();
    let (mut client, mut content, mut random) =
        (a.connect(0, "vm").unwrap(), vec![0; 192 * MIB], Random::new(1));
    for offset in (0..content.len()).step_by(16 * PAGE) {
        random.fill(&mut content[offset..][..PAGE]);
        client.write(offset as u64, &content[offset..][..PAGE]).unwrap();
    }
    drop(client);
    ok(a, "volume qos vm --rate-max 1MB");
    ok(a, "quota set vm --rate-max 1MB");
    ok(a, "mirror set vm --every 1s");
    let started = Instant::now();
    sites.wait_mirror(1, "vm", |status| status["percent"].as_u64() > Some(0)).unwrap();
    in_the_end(b, "mirror promote vm");
    assert!(started.elapsed().as_secs() < 190, "under either limit, the changed units take 200 s to read");
    assert_has(b, "vm", &content);
}

/// Regression: the paths of all NVMe hosts waited for the peer, and `peer list` tried only the control port.
#[test]
fn a_silent_peer_delays_only_the_hosts_of_mirrored_volumes() {
    let mut sites = start([1, 1]);
    let a = &sites.clusters[0];
    ok(a, "cluster secure --yes --allow 0.0.0.0/0=tenant:none-");
    let [mirrored, plain] = ["mirrored", "plain"].map(|name| {
        ok(a, &format!("volume create --name {name} --size 4MiB"));
        let host = Identity::add(a, name).unwrap();
        (host.export(a, name).unwrap(), host)
    });
    ok(a, "mirror create vm mirrored --to site-b --every 1h");
    sites.sync(0, "vm").unwrap();
    assert!(ok(a, "peer list").contains("answers in"));
    sites.close(Ports::Objects);
    assert!(ok(a, "peer list").contains("not at port 9001"));
    refused(&sites.clusters[1], "mirror promote vm", Code::MirrorRefused, "port 9001");

    sites.cut();
    sites.clusters[0].kill_all().and_then(|()| sites.clusters[0].restart(0)).unwrap();
    let write = |(namespace, host): &(u32, Identity)| {
        let mut controller = Controller::active(gateway(&sites.clusters[0], 0), host)?;
        anyhow::Ok(controller.io.write(*namespace, 0, &[1; PAGE])?)
    };
    let wait_written = |export| {
        let look = || Ok(write(export).map_or_else(|error| Look::NotYet(error.to_string()), Look::Done));
        until("a write", SETTLE_DEADLINE, look).unwrap();
    };
    wait_written(&plain);
    assert!(write(&mirrored).is_err(), "the peer may have taken the volume over");
    sites.link();
    wait_written(&mirrored);
}

#[test]
fn random_commands_leave_every_good_copy_whole() {
    let mut tally = swarm::Tally::new();
    (1..=2).for_each(|seed| swarm::run(seed, 60, &mut tally).unwrap());
    assert!(tally.values().filter(|[done, _]| *done > 0).count() >= 15, "{tally:?}");
}
