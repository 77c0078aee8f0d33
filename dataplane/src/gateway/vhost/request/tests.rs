use virtio_bindings::virtio_ring::{VRING_DESC_F_INDIRECT, VRING_DESC_F_NEXT, VRING_DESC_F_WRITE};
use vm_memory::{Bytes, GuestMemoryMmap};

use super::*;

const TABLE: GuestAddress = GuestAddress(0);
const SIZE: u16 = 16;
const HEADER: u64 = 0x1000;
const DATA: u64 = 0x10000;
const STATUS: u64 = 0x2000;
const READABLE: u32 = 0;
const WRITABLE: u32 = VRING_DESC_F_WRITE;
const NEXT: u32 = VRING_DESC_F_NEXT;

struct Guest(GuestMemoryMmap);

impl Guest {
    fn new() -> Self {
        Self(GuestMemoryMmap::from_ranges(&[(GuestAddress(0), 64 << 20)]).unwrap())
    }

    fn describe(&self, table: GuestAddress, index: u16, address: u64, bytes: u32, flags: u32, next: u16) {
        let descriptor = Descriptor::new(address, bytes, flags as u16, next);
        self.0.write_obj(descriptor, GuestAddress(table.0 + u64::from(index) * 16)).unwrap();
    }

    /// Writes a chain that begins with descriptor 0.
    fn chain(&self, table: GuestAddress, parts: &[(u64, u32, u32)]) {
        for (index, (address, bytes, flags)) in parts.iter().enumerate() {
            let next = if index + 1 == parts.len() { 0 } else { NEXT };
            self.describe(table, index as u16, *address, *bytes, flags | next, index as u16 + 1);
        }
    }

    fn header(&self, kind: u32, sector: u64) {
        self.0.write_obj(kind, GuestAddress(HEADER)).unwrap();
        self.0.write_obj(sector, GuestAddress(HEADER + 8)).unwrap();
    }

    fn range(&self, index: u64, sector: u64, sectors: u32, flags: u32) {
        self.0.write_obj(sector, GuestAddress(DATA + index * 16)).unwrap();
        self.0.write_obj([sectors, flags], GuestAddress(DATA + index * 16 + 8)).unwrap();
    }

    fn read(&self) -> Result<Request, InvalidChain> {
        Request::read(&self.0, TABLE, SIZE, 0)
    }

    /// Reads a request of the usual form: header, data, status.
    fn usual(&self, data_bytes: u32, data_flags: u32) -> Result<Operation, Status> {
        self.chain(TABLE, &[(HEADER, 16, READABLE), (DATA, data_bytes, data_flags), (STATUS, 1, WRITABLE)]);
        let request = self.read().unwrap();
        assert_eq!(request.status_at, GuestAddress(STATUS));
        request.operation
    }
}

#[test]
fn reads_and_writes_have_an_offset_and_data() {
    let guest = Guest::new();
    guest.header(VIRTIO_BLK_T_IN, 8);
    assert_eq!(guest.usual(4096, WRITABLE), Ok(Operation::Read { offset: 4096 }));
    guest.header(VIRTIO_BLK_T_OUT, 1);
    assert_eq!(guest.usual(512, READABLE), Ok(Operation::Write { offset: 512 }));
    let request = guest.read().unwrap();
    assert!(request.is_within(1024) && !request.is_within(1023) && request.writes());
}

/// The standard allows any layout, and some drivers put the status behind the data in one descriptor.
#[test]
fn descriptors_may_be_cut_anywhere() {
    let guest = Guest::new();
    guest.header(VIRTIO_BLK_T_OUT, 0);
    let parts = [
        (HEADER, 5, READABLE),
        (HEADER + 5, 11, READABLE),
        (DATA, 500, READABLE),
        (DATA + 9000, 12, READABLE),
    ];
    guest.chain(TABLE, &[&parts[..], &[(STATUS, 1, WRITABLE)]].concat());
    guest.0.write_obj(7u8, GuestAddress(DATA + 499)).unwrap();
    guest.0.write_obj(9u8, GuestAddress(DATA + 9000)).unwrap();
    let request = guest.read().unwrap();
    assert_eq!((request.operation, request.data.bytes), (Ok(Operation::Write { offset: 0 }), 512));
    let mut bytes = [0; 2];
    request.data.read(&guest.0, 499, &mut bytes).unwrap();
    assert_eq!(bytes, [7, 9]);
    assert_eq!(request.data.read(&guest.0, 511, &mut bytes), Err(InvalidChain));

    guest.header(VIRTIO_BLK_T_IN, 0);
    guest.chain(TABLE, &[(HEADER, 16, READABLE), (DATA, 1024 + 1, WRITABLE)]);
    let request = guest.read().unwrap();
    assert_eq!((request.data.bytes, request.status_at), (1024, GuestAddress(DATA + 1024)));
    request.data.write(&guest.0, 1022, &[3, 4]).unwrap();
    assert_eq!(guest.0.read_obj::<[u8; 3]>(GuestAddress(DATA + 1022)).unwrap(), [3, 4, 0]);
}

#[test]
fn indirect_tables_are_followed_once() {
    let guest = Guest::new();
    guest.header(VIRTIO_BLK_T_IN, 0);
    let table = GuestAddress(0x4000);
    guest.chain(table, &[(HEADER, 16, READABLE), (DATA, 512, WRITABLE), (STATUS, 1, WRITABLE)]);
    guest.describe(TABLE, 0, table.0, 3 * 16, VRING_DESC_F_INDIRECT, 0);
    assert_eq!(guest.read().unwrap().operation, Ok(Operation::Read { offset: 0 }));
    guest.describe(TABLE, 0, table.0, 2 * 16, VRING_DESC_F_INDIRECT, 0);
    assert_eq!(guest.read().unwrap_err(), InvalidChain, "the table is too short");
    guest.describe(table, 0, table.0, 3 * 16, VRING_DESC_F_INDIRECT, 0);
    assert_eq!(guest.read().unwrap_err(), InvalidChain, "a table inside a table");
}

#[test]
fn discards_have_ranges() {
    let guest = Guest::new();
    guest.header(VIRTIO_BLK_T_DISCARD, 0);
    guest.range(0, 8, 16, 0);
    guest.range(1, 80, 8, 0);
    let range = |offset, length, may_unmap| Range { offset, length, may_unmap };
    let both = vec![range(4096, 8192, false), range(40960, 4096, false)];
    assert_eq!(guest.usual(32, READABLE), Ok(Operation::Discard(both)));
    for bytes in [0, 8, 24, (RANGES_MAX + 1) * 16] {
        assert_eq!(guest.usual(bytes, READABLE), Err(Status::IoError), "{bytes} bytes of ranges");
    }
    guest.range(0, 8, 16, RANGE_UNMAP);
    assert_eq!(guest.usual(16, READABLE), Err(Status::Unsupported));
    guest.header(VIRTIO_BLK_T_WRITE_ZEROES, 0);
    assert_eq!(guest.usual(16, READABLE), Ok(Operation::WriteZeroes(vec![range(4096, 8192, true)])));
    guest.range(0, 8, RANGE_SECTORS_MAX + 1, 0);
    assert_eq!(guest.usual(16, READABLE), Err(Status::IoError));
}

#[test]
fn invalid_requests_get_a_status() {
    let guest = Guest::new();
    guest.header(77, 0);
    assert_eq!(guest.usual(512, WRITABLE), Err(Status::Unsupported));
    guest.header(VIRTIO_BLK_T_OUT, 0);
    assert_eq!(guest.usual(511, READABLE), Err(Status::IoError));
    let half = (DATA, 1 << 31, READABLE);
    guest.chain(TABLE, &[(HEADER, 16, READABLE), half, half, (STATUS, 1, WRITABLE)]);
    assert_eq!(guest.read().unwrap().operation, Err(Status::IoError), "4 GiB of data");
    guest.header(VIRTIO_BLK_T_IN, u64::MAX / 2);
    assert_eq!(guest.usual(512, WRITABLE), Err(Status::IoError));
    guest.chain(TABLE, &[(HEADER, 15, READABLE), (STATUS, 1, WRITABLE)]);
    assert_eq!(guest.read().unwrap().operation, Err(Status::IoError), "a short header");
    guest.chain(TABLE, &[(u64::MAX - 3, 16, READABLE), (STATUS, 1, WRITABLE)]);
    assert_eq!(guest.read().unwrap().operation, Err(Status::IoError), "a header outside the memory");
}

#[test]
fn invalid_chains_end() {
    let guest = Guest::new();
    guest.header(VIRTIO_BLK_T_IN, 0);
    guest.chain(TABLE, &[(HEADER, 16, READABLE), (DATA, 512, READABLE)]);
    assert_eq!(guest.read().unwrap_err(), InvalidChain, "no room for a status");
    guest.describe(TABLE, 1, DATA, u32::MAX, WRITABLE | NEXT, 0);
    assert_eq!(guest.read().unwrap_err(), InvalidChain, "a readable part after a writable one");
    guest.describe(TABLE, 1, DATA, 512, READABLE | NEXT, 0);
    assert_eq!(guest.read().unwrap_err(), InvalidChain, "a loop");
    guest.describe(TABLE, 1, DATA, 512, WRITABLE | NEXT, SIZE);
    assert_eq!(guest.read().unwrap_err(), InvalidChain, "a descriptor behind the table");
    assert!(Request::read(&guest.0, GuestAddress(u64::MAX - 15), SIZE, 3).is_err());
    // Regression: this request ended the process, and each later one that found it again.
    guest.chain(TABLE, &[(HEADER, 16, READABLE), (u64::MAX, 2, WRITABLE)]);
    assert_eq!(guest.read().unwrap_err(), InvalidChain, "a part that ends behind all addresses");
}
