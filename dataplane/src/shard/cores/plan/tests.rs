//! The planner on topologies of real kinds of servers.

use super::*;

/// Numbers the threads as Linux does on x86: the first threads of all cores, and then the second ones.
fn server(sockets: usize, nodes_per_socket: usize, cores_per_node: usize, threads_per_core: usize) -> Host {
    let (nodes, cores) = (sockets * nodes_per_socket, sockets * nodes_per_socket * cores_per_node);
    let thread = |number| Thread {
        number,
        core: number % cores,
        numa_node: number % cores / cores_per_node,
        speed: 100,
        is_inherited: true,
    };
    Host {
        threads: (0..cores * threads_per_core).map(thread).collect(),
        sockets: (0..nodes).map(|node| (node, node / nodes_per_socket)).collect(),
        card: None,
    }
}

fn on(nodes: &[usize]) -> Vec<Disk> {
    nodes.iter().map(|node| Disk { numa_node: Some(*node), thread: None }).collect()
}

fn numbers(host: &Host, wish: Wish<'_>, disks: &[Disk], pins: &[Pin]) -> Vec<usize> {
    host.choose(wish, disks, pins).unwrap().iter().map(|thread| thread.number).collect()
}

fn auto(host: &Host, disks: &[Disk]) -> Vec<usize> {
    numbers(host, Wish::Auto, disks, &[])
}

/// The thread that serves each disk.
fn served_by(host: &Host, wish: Wish<'_>, disks: &[Disk]) -> Vec<usize> {
    let shards = host.choose(wish, disks, &[]).unwrap();
    let assigned = host.assign(&shards, &mut vec![0; shards.len()], disks);
    assigned.into_iter().map(|shard| shards[shard].number).collect()
}

#[test]
fn two_sockets_have_shards_at_their_disks_and_a_further_one_at_the_card() {
    let mut host = server(2, 1, 8, 2);
    assert_eq!(served_by(&host, Wish::Auto, &on(&[1, 0, 1])), [14, 7, 15]);
    assert_eq!(auto(&host, &on(&[0])), [6, 7]);
    assert_eq!(auto(&host, &[Disk::default(); 3]), [13, 14, 15]);
    host.card = Some(1);
    assert_eq!(auto(&host, &on(&[0])), [7, 15]);
    host.card = Some(0);
    assert_eq!(auto(&host, &[]), [6, 7]);
}

/// Stores got their shards by their position. After a replacement, both were on the wrong socket.
#[test]
fn the_order_of_the_disks_does_not_matter() {
    let (host, named) = (server(2, 1, 4, 1), Wish::Named(&[3, 7]));
    assert_eq!(served_by(&host, named, &on(&[0, 1])), [3, 7]);
    assert_eq!(served_by(&host, named, &on(&[1, 0])), [7, 3]);
    assert_eq!(served_by(&host, named, &on(&[0, 0, 1])), [3, 3, 7]);
    assert_eq!(served_by(&host, named, &[Disk::default(), on(&[0])[0]]), [7, 3]);
    assert_eq!(served_by(&host, named, &on(&[0, 0])), [3, 7], "a far core is better than half a core");
    assert_eq!(served_by(&host, named, &[Disk::default(); 3]), [3, 7, 3]);
}

#[test]
fn a_new_disk_gets_the_nearest_of_the_least_used_shards() {
    let host = server(2, 1, 4, 1);
    let shards = host.choose(Wish::Named(&[2, 3, 7]), &[], &[]).unwrap();
    assert_eq!(host.assign(&shards, &mut [1, 1, 1], &on(&[1])), [2]);
    assert_eq!(host.assign(&shards, &mut [1, 0, 1], &on(&[1])), [1]);
}

#[test]
fn with_four_nodes_in_a_socket_the_next_node_comes_before_the_other_socket() {
    let host = server(2, 4, 2, 2);
    assert_eq!(auto(&host, &on(&[1, 1, 1])), [2, 3, 7]);
    let distances =
        [Some(0), Some(3), Some(4), Some(9), None].map(|node| host.distance(&host.threads[0], node));
    let [same, socket, other] = [Distance::SameNode, Distance::SameSocket, Distance::OtherSocket];
    assert_eq!(distances, [same, socket, other, Distance::Unknown, Distance::Unknown]);
}

#[test]
fn shards_share_a_core_only_if_there_are_too_few() {
    assert_eq!(auto(&server(1, 1, 4, 2), &on(&[0; 4])), [0, 1, 2, 3]);
    assert_eq!(auto(&server(1, 1, 2, 2), &on(&[0; 3])), [0, 1, 3]);
    assert_eq!(auto(&server(1, 1, 2, 1), &on(&[0; 8])), [0, 1]);
    assert_eq!(auto(&server(1, 1, 1, 1), &[]), [0]);
}

/// The last cores of a hybrid processor are its slowest, and `auto` took them.
#[test]
fn a_hybrid_processor_gives_its_fast_cores() {
    let mut host = server(1, 1, 12, 1);
    for thread in &mut host.threads[..4] {
        (thread.core, thread.speed) = (thread.number / 2, 200);
    }
    assert_eq!(auto(&host, &on(&[0])), [0, 2]);
    assert_eq!(auto(&host, &on(&[0; 3])), [0, 2, 11]);
}

#[test]
fn neither_a_faster_core_of_another_socket_nor_a_favoured_one_attracts_a_shard() {
    let mut host = server(2, 1, 4, 1);
    host.threads[1].speed = 200;
    assert_eq!(auto(&host, &on(&[1])), [6, 7]);
    (host.threads[1].speed, host.threads[4].speed) = (100, 104);
    assert_eq!(auto(&host, &on(&[1])), [6, 7]);
}

#[test]
fn arm_servers_have_no_second_threads_and_arm_boards_have_small_cores() {
    assert_eq!(auto(&server(1, 1, 192, 1), &on(&[0; 100])).len(), SHARDS_MAX.min(100));
    let mut board = server(1, 1, 8, 1);
    board.threads.iter_mut().zip([414, 1024, 1024, 1024, 1024, 414, 414, 414]).for_each(
        |(thread, capacity)| {
            thread.speed = capacity;
        },
    );
    assert_eq!(auto(&board, &on(&[0])), [3, 4]);
}

/// With `isolcpus=2,3` and these cores named, the node refused to start.
#[test]
fn named_cores_may_be_isolated_but_not_outside_the_cpuset() {
    let mut host = server(2, 1, 4, 1);
    host.threads.truncate(4);
    host.threads[2..].iter_mut().for_each(|thread| thread.is_inherited = false);
    assert_eq!(numbers(&host, Wish::Named(&[3, 2]), &[], &[]), [3, 2]);
    assert_eq!(auto(&host, &on(&[1, 1, 1])), [0, 1]);
    assert_eq!(host.choose(Wish::Named(&[3, 4]), &[], &[]), Err(4));
    assert_eq!(host.choose(Wish::Auto, &[Disk { numa_node: None, thread: Some(5) }], &[]), Err(5));
}

#[test]
fn the_proposal_leaves_most_cores_to_guests_and_serves_each_socket() {
    let host = server(2, 1, 8, 2);
    assert_eq!(numbers(&host, Wish::Modest(&[]), &on(&[0, 0, 0, 0, 1, 1, 1, 1]), &[]), [6, 7, 14, 15]);
    assert_eq!(numbers(&server(1, 1, 2, 1), Wish::Modest(&[]), &[], &[]), [1]);
}

#[test]
fn the_cores_of_pinned_guests_are_left_to_them() {
    let host = server(1, 1, 4, 2);
    let pin = |threads: &[usize]| Pin { pid: 7, threads: threads.to_vec() };
    assert_eq!(numbers(&host, Wish::Auto, &[], &[pin(&[7]), pin(&[2, 6])]), [0, 1]);
    assert_eq!(numbers(&host, Wish::Auto, &[], &[pin(&[2, 3, 6, 7])]), [0, 1]);
    assert_eq!(numbers(&host, Wish::Auto, &[], &[pin(&[0, 1, 2, 3, 4, 5, 6, 7])]), [2, 3]);
    let competes = |threads| host.competes(&pin(threads), &host.threads[3], &[2, 3]);
    assert_eq!([&[2, 3][..], &[7], &[2], &[1, 3]].map(competes), [true, true, false, false]);
    let small = server(1, 1, 2, 1);
    assert!(!small.competes(&pin(&[0, 1]), &small.threads[0], &[0, 1]), "this guest is not pinned");
}

#[test]
fn a_disk_gets_the_core_that_the_operator_has_named() {
    let (host, mut disks) = (server(2, 1, 4, 1), on(&[0, 1, 1]));
    (disks[1].thread, disks[2].thread) = (Some(0), Some(0));
    assert_eq!(served_by(&host, Wish::Auto, &disks), [2, 0, 0]);
    assert_eq!(served_by(&host, Wish::Named(&[0, 7]), &disks), [7, 0, 0]);
}

#[test]
fn workers_stay_with_the_shards_unless_these_poll() {
    let mut host = server(2, 1, 4, 1);
    host.threads[2..].iter_mut().for_each(|thread| thread.is_inherited = false);
    let shards = host.choose(Wish::Named(&[2, 3, 7]), &[], &[]).unwrap();
    assert_eq!([0, 2].map(|shard| host.workers(&shards, shard, false)), [vec![2, 3], vec![7]]);
    assert_eq!([0, 2].map(|shard| host.workers(&shards, shard, true)), [[0, 1], [0, 1]]);
    assert_eq!(host.workers(&host.threads, 0, true), [0, 1, 2, 3]);
}

/// A host with 192 cores and one disk got two shards, and the disk was served by one of them.
#[test]
fn fast_drives_share_a_quarter_of_the_cores() {
    let nvme = Drive { is_fast: true, size_bytes: 4 << 40, ..Drive::default() };
    let stores = |cores, drives: &[Drive]| divide(drives, server(1, 1, cores, 2).budget(Wish::Auto));
    assert_eq!([1, 2, 8, 16, 192].map(|cores| stores(cores, &[nvme])[0]), [1, 2, 2, 4, 8]);
    assert_eq!([2, 4, 5, 24].map(|count| stores(192, &vec![nvme; count])[0]), [8, 4, 3, 1]);
    let others = [
        Drive { is_fast: false, ..nvme },
        Drive { size_bytes: 200 << 30, ..nvme },
        Drive { stores: Some(1), ..nvme },
    ];
    assert_eq!(stores(192, &[&[nvme], &others[..]].concat()), [5, 1, 3, 1]);
}

#[test]
fn present_cores_are_changed_only_for_better_ones() {
    let mut host = server(2, 1, 4, 2);
    host.threads.iter_mut().for_each(|thread| thread.is_inherited = ![0, 1].contains(&thread.number));
    let tuned = |present, pins: &[Pin]| numbers(&host, Wish::Modest(present), &on(&[0, 0]), pins);
    assert_eq!(tuned(&[0, 1], &[]), [0, 1], "isolated ones stay too");
    assert_eq!([tuned(&[1], &[]), tuned(&[1, 9], &[]), tuned(&[1, 5], &[])], [[1, 3]; 3]);
    let pins = [Pin { pid: 1, threads: vec![0] }];
    assert_eq!(tuned(&[0, 1], &pins), [1, 3]);
    let chosen = host.choose(Wish::Named(&[1, 3]), &[], &[]).unwrap();
    let flaws = [0, 9, 5, 99].map(|number| host.flaw(number, &chosen, &pins));
    assert!(
        flaws.iter().zip(["guest", "second", "farther", "offline"]).all(|(flaw, word)| flaw.contains(word))
    );
}
