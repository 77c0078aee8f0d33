//! Benchmarks of checksums, of the header of wire frames, and of the head of journal batches.
//!
//! Every write passes through this code on every replica.

use std::hint::black_box;

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use xsan_formats::checksum::crc32c;
use xsan_formats::disk::journal::{self, BatchHeader, Descriptor, HeadWriter, Kind};
use xsan_formats::ids::{
    BlockIndex, BlockKey, Epoch, GroupId, Layer, Lineage, PoolId, Seq, StoreId, Version,
};
use xsan_formats::units::{PAGE_SIZE, PageRange, UNIT_SIZE};
use xsan_formats::wire::header::{Header, Opcode};

/// Entries of the measured batch head. Each entry has one page of data.
const ENTRIES: u32 = 32;

fn group_id() -> GroupId {
    GroupId::new(PoolId(1), 17)
}

fn key(index: u32) -> BlockKey {
    BlockKey { lineage: Lineage(7), layer: Layer(1), index: BlockIndex(index) }
}

fn checksums(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("crc32c");
    for bytes in [PAGE_SIZE, UNIT_SIZE] {
        let data: Vec<u8> = (0..bytes).map(|index| index as u8).collect();
        group.throughput(Throughput::Bytes(bytes as u64));
        group.bench_function(format!("{} KiB", bytes / 1024), |bencher| {
            bencher.iter(|| crc32c(black_box(&data[..])));
        });
    }
    group.finish();
}

fn wire_header(criterion: &mut Criterion) {
    let header = Header {
        request_id: 1 << 40,
        group: group_id(),
        epoch: Epoch(3),
        key: key(5),
        length: PAGE_SIZE as u32,
        payload_length: PAGE_SIZE as u32,
        payload_crc: 0x1234_5678,
        ..Header::new(Opcode::Append)
    };
    let encoded = header.encode();
    assert_eq!(Header::decode(&encoded), Ok(header));
    let mut group = criterion.benchmark_group("wire header");
    group.bench_function("encode", |bencher| bencher.iter(|| black_box(&header).encode()));
    group.bench_function("decode", |bencher| bencher.iter(|| Header::decode(black_box(&encoded))));
    group.finish();
}

/// An entry that writes one page.
fn descriptor(index: u32) -> Descriptor {
    Descriptor {
        kind: Kind::Write,
        group: group_id(),
        version: Version::new(Epoch(3), Seq(u64::from(index) + 2)),
        acked: Seq(1),
        key: key(index),
        pages: PageRange::new(index as u16, 1),
        previous_first: Version::ZERO,
        previous_last: Version::ZERO,
        is_placed: false,
        data_page: index,
        start: 0,
        lost: 0,
    }
}

fn encode_head(header: BatchHeader, descriptors: &[Descriptor], head: &mut [u8]) {
    let mut writer = HeadWriter::new(header, head);
    for (checksum, descriptor) in (1..).zip(descriptors) {
        writer.push(descriptor, &[checksum], &[]);
    }
    writer.finish();
}

fn batch_head(criterion: &mut Criterion) {
    let position = 1 << 30;
    let header = BatchHeader {
        store: StoreId(5),
        position,
        previous_end: position,
        flushed: position,
        durable: position,
        session: 3,
        descriptor_count: ENTRIES,
        data_pages: ENTRIES,
        placed_pages: 0,
    };
    let descriptors: Vec<Descriptor> = (0..ENTRIES).map(descriptor).collect();
    let mut head = vec![0; header.head_bytes()];
    encode_head(header, &descriptors, &mut head);
    let decoded = journal::decode(&head).expect("the head was just encoded");
    assert_eq!(decoded.descriptors, descriptors);
    let mut group = criterion.benchmark_group("batch head");
    group.throughput(Throughput::Elements(ENTRIES.into()));
    group.bench_function("decode", |bencher| bencher.iter(|| journal::decode(black_box(&head[..]))));
    group.bench_function("encode", |bencher| {
        bencher.iter(|| encode_head(header, black_box(&descriptors[..]), black_box(&mut head[..])));
    });
    group.finish();
}

criterion_group!(benches, checksums, wire_header, batch_head);
criterion_main!(benches);
