//! Reports guests that libvirt paused because their storage had failed. `xsan-control` continues them.
//!
//! QEMU keeps the failed requests and repeats them when the guest continues. So no data is lost.
//! While the storage is still away, the guest is paused again at once, and the next report waits longer.

use std::collections::HashMap;
use std::ffi::CStr;
use std::io::{Read, Write};
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use virt::connect::Connect;
use virt::domain::Domain;
use virt::error::Error;
use virt::sys;

use crate::{Failure, guests};

const INTERVAL: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The pause itself may end the connection of a vhost-user disk. QEMU 7.2 must reconnect before the guest continues.
const VHOST_PAUSE_MIN: Duration = Duration::from_millis(1500);

/// Errors of further disks are seen when the guest has been continued.
const DISKS_MAX: usize = 64;

/// When a guest is reported next, and the wait after that.
type Attempts = HashMap<String, (Instant, Duration)>;
/// When each guest was first seen in its present pause.
type Pauses = HashMap<String, Instant>;

/// Returns when stdin is closed: `xsan-control` has ended.
pub fn run(directory: &Path) {
    let (sender, ended) = channel::<()>();
    thread::spawn(move || {
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        drop(sender);
    });
    let (mut attempts, mut pauses) = (Attempts::new(), Pauses::new());
    while wait(&ended) {
        // libvirtd may not run, or may just restart.
        let Ok(connection) = Connect::open(None) else { continue };
        while look(&connection, directory, &mut attempts, &mut pauses).is_ok() {
            if !wait(&ended) {
                return;
            }
        }
    }
}

/// Returns the names of the guest's disks that had an I/O error since the guest was last continued.
fn failed_disks(guest: &Domain) -> Result<Vec<String>, Failure> {
    const NONE: sys::virDomainDiskError = sys::virDomainDiskError { disk: std::ptr::null_mut(), error: 0 };
    let mut errors = [NONE; DISKS_MAX];
    // SAFETY: libvirt writes at most `DISKS_MAX` errors, and the guest is valid as long as `guest` exists.
    let count = unsafe {
        sys::virDomainGetDiskErrors(guest.as_ptr(), errors.as_mut_ptr(), DISKS_MAX as libc::c_uint, 0)
    };
    let count = usize::try_from(count).map_err(|_| Error::last_error())?;
    let names = errors[..count].iter().map(|error| {
        // SAFETY: libvirt has written a string that belongs to the caller, who frees it once.
        unsafe {
            let name = CStr::from_ptr(error.disk).to_string_lossy().into_owned();
            libc::free(error.disk.cast());
            name
        }
    });
    Ok(names.collect())
}

/// Whether the guest starts or moves here. libvirt answers no question about its disks until that has ended.
fn is_arriving(guest: &Domain) -> Result<bool, Error> {
    Ok(match guest.get_state()?.1.cast_unsigned() {
        sys::VIR_DOMAIN_PAUSED_STARTING_UP => true,
        // Only the target of a migration refuses this call.
        sys::VIR_DOMAIN_PAUSED_MIGRATION => guest.get_job_info().is_err(),
        _ => false,
    })
}

fn wait(ended: &Receiver<()>) -> bool {
    ended.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout)
}

fn look(
    connection: &Connect,
    directory: &Path,
    attempts: &mut Attempts,
    pauses: &mut Pauses,
) -> Result<(), Failure> {
    let (now, earlier) = (Instant::now(), std::mem::take(pauses));
    for guest in connection.list_all_domains(sys::VIR_CONNECT_LIST_DOMAINS_PAUSED)? {
        if is_arriving(&guest)? {
            continue;
        }
        // The reason that libvirt gives is not reliable when a guest pauses twice within a moment.
        let failed = failed_disks(&guest)?;
        if failed.is_empty() {
            continue;
        }
        let name = guest.get_name()?;
        let (due, pause) = attempts.get(&name).copied().unwrap_or((now, INTERVAL));
        let disks = guests::disks(connection, &guest.get_xml_desc(0)?)?;
        let is_ours = |disk: &Value| {
            let path = Path::new(disk["path"].as_str().unwrap_or_default());
            failed.iter().any(|target| disk["target"] == **target)
                && (disk["volume"].is_string() || path.starts_with(directory))
        };
        let since = earlier.get(&name).copied().unwrap_or(now);
        pauses.insert(name.clone(), since);
        let may_reconnect =
            now < since + VHOST_PAUSE_MIN && disks.iter().any(|disk| disk["bus"] == "vhost-user");
        if due > now || may_reconnect || !disks.iter().any(is_ours) {
            continue;
        }
        attempts.insert(name.clone(), (now + pause, (pause * 2).min(PAUSE_MAX)));
        let mut out = std::io::stdout();
        let _ = writeln!(out, "{}", json!({ "paused": name })).and_then(|()| out.flush());
    }
    attempts.retain(|_, (due, _)| now < *due + 2 * PAUSE_MAX);
    Ok(())
}
