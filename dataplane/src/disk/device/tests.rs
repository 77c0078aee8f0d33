use super::*;

fn directory() -> tempfile::TempDir {
    tempfile::tempdir().unwrap()
}

#[test]
fn a_created_file_is_preallocated_and_reads_as_zeroes() {
    let directory = directory();
    let path = directory.path().join("store.img");
    let device = FileDevice::open(&DeviceOptions::new(&path).create(1 << 20)).unwrap();
    assert!(device.is_created());
    assert_eq!(device.size_bytes(), 1 << 20);
    use std::os::unix::fs::MetadataExt;
    assert!(std::fs::metadata(&path).unwrap().blocks() * 512 >= 1 << 20, "no space was reserved");
    let mut page = vec![1; PAGE_SIZE];
    device.read_at(0, &mut page).unwrap();
    assert_eq!(page, vec![0; PAGE_SIZE]);
    drop(device);
    let again = FileDevice::open(&DeviceOptions::new(&path).create(2 << 20)).unwrap();
    assert!(!again.is_created());
    assert_eq!(again.size_bytes(), 1 << 20, "an existing device keeps its size");
}

#[test]
fn unaligned_slices_are_copied_through_an_aligned_buffer() {
    let directory = directory();
    let path = directory.path().join("store.img");
    let device = FileDevice::open(&DeviceOptions::new(path).create(2 << 20)).unwrap();
    let length = BOUNCE_BYTES + 3 * PAGE_SIZE;
    let data: Vec<u8> = (0..length + 1).map(|index| (index / 7) as u8).collect();
    for skew in 0..2 {
        device.write_at(PAGE_SIZE as u64, &data[skew..skew + length]).unwrap();
        device.flush().unwrap();
        let mut read = vec![0; length + 1];
        device.read_at(PAGE_SIZE as u64, &mut read[1 - skew..1 - skew + length]).unwrap();
        assert!(read[1 - skew..1 - skew + length] == data[skew..skew + length]);
    }
}

#[test]
fn a_locked_device_is_refused_after_the_wait() {
    let directory = directory();
    let path = directory.path().join("store.img");
    let _held = FileDevice::open(&DeviceOptions::new(&path).create(1 << 20)).unwrap();
    let mut options = DeviceOptions::new(&path);
    options.lock_wait = Duration::from_millis(50);
    let error = FileDevice::open(&options).unwrap_err();
    assert!(matches!(error, DeviceError::Locked { .. }), "{error}");
    assert_eq!(error.code(), Code::DeviceUnusable);
}

#[test]
fn the_next_process_opens_the_device_after_its_release() {
    let directory = directory();
    let path = directory.path().join("store.img");
    let held = FileDevice::open(&DeviceOptions::new(&path).create(1 << 20)).unwrap();
    let successor = std::thread::spawn(move || FileDevice::open(&DeviceOptions::new(&path)));
    std::thread::sleep(Duration::from_millis(60));
    assert!(!successor.is_finished(), "it opened a locked device");
    drop(held);
    successor.join().unwrap().unwrap();
}

#[test]
fn an_incomplete_file_from_a_crash_is_created_again() {
    let directory = directory();
    let path = directory.path().join("store.img");
    std::fs::write(directory.path().join("store.img.new"), b"left by a crash").unwrap();
    let device = FileDevice::open(&DeviceOptions::new(&path).create(1 << 20)).unwrap();
    let mut page = vec![1; PAGE_SIZE];
    device.read_at(0, &mut page).unwrap();
    assert_eq!(page, vec![0; PAGE_SIZE]);
}

#[test]
fn unusable_devices_are_refused_with_their_error_number() {
    let directory = directory();
    let missing = FileDevice::open(&DeviceOptions::new(directory.path().join("none"))).unwrap_err();
    assert_eq!(missing.code(), Code::DeviceUnusable);
    let is_directory = FileDevice::open(&DeviceOptions::new(directory.path())).unwrap_err();
    assert!(matches!(is_directory, DeviceError::NotADevice { .. }));
    let path = directory.path().join("small");
    let small = FileDevice::open(&DeviceOptions::new(&path).create(8192).minimum(1 << 20)).unwrap_err();
    assert!(matches!(small, DeviceError::TooSmall { bytes: 8192, minimum: 1_048_576, .. }), "{small}");
    assert_eq!(small.code(), Code::DeviceTooSmall);
    let huge =
        FileDevice::open(&DeviceOptions::new(directory.path().join("huge")).create(1 << 60)).unwrap_err();
    assert!(matches!(huge, DeviceError::Allocate { .. }), "{huge}");
    assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 0, "a failed file was left behind");
}

/// A write to a place that was only allocated is lost in a power failure, whatever the disk's cache does.
#[test]
fn a_file_without_flushes_has_no_unwritten_place_and_keeps_its_content() {
    const BYTES: u64 = 8 << 20;
    let directory = tempfile::tempdir().unwrap();
    let device = FileDevice::open(&DeviceOptions::new(directory.path().join("store")).create(BYTES)).unwrap();
    let mut expected = vec![0; BYTES as usize];
    // More extents than one call returns.
    for offset in (PAGE_SIZE..BYTES as usize - PAGE_SIZE).step_by(7 * PAGE_SIZE) {
        expected[offset..offset + PAGE_SIZE].fill(7);
        device.write_at(offset as u64, &expected[offset..offset + PAGE_SIZE]).unwrap();
    }
    assert!(!device.is_write_through());
    if let Err(refusal) = device.declare_write_through() {
        // This host's temporary files are in a place that needs flushes.
        assert!(["neither ext4", "layer of software"].iter().any(|why| refusal.to_string().contains(why)));
        return assert!(!device.is_write_through());
    }
    assert!(device.is_write_through());
    assert_eq!(write_cache::unwritten_ranges(&device.file, BYTES).unwrap(), []);
    let mut found = vec![1; BYTES as usize];
    device.read_at(0, &mut found).unwrap();
    assert!(found == expected);
}
