//! Freezes and thaws the file systems of a guest through its agent.
//!
//! Invariant: the marker file exists as long as this program may have left them frozen. It is locked while it runs.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use virt::connect::Connect;
use virt::domain::Domain;
use virt::error::{Error, ErrorNumber};
use virt::sys;

use crate::{Failure, answer, existing, find};

/// A file system is thawed after this time at the latest.
const FROZEN_MAX: Duration = Duration::from_secs(30);

fn of_marker(marker: &Path) -> impl Fn(io::Error) -> Failure {
    move |error| Failure::Other(format!("{}: {error}", marker.display()))
}

/// Freezes the file systems, answers, and thaws them when the input ends.
///
/// # Errors
/// They were not frozen, or not until the end of the input.
pub fn freeze(connection: &Connect, guest: &str, marker: &Path) -> Result<(), Failure> {
    // A service manager that stops the node sends this signal. The input ends then, too.
    // SAFETY: a plain system call that installs no handler.
    unsafe { libc::signal(libc::SIGTERM, libc::SIG_IGN) };
    let guest = existing(connection, guest)?;
    let is_abandoned = marker.exists();
    let create = || fs::create_dir_all(marker.parent().unwrap_or(marker)).and_then(|()| File::create(marker));
    let file = create().map_err(of_marker(marker))?;
    file.try_lock().map_err(|_| Failure::Other("another snapshot has frozen the guest".to_owned()))?;
    // SAFETY: the guest is valid as long as `guest` exists, and no list of mount points is given.
    let count = unsafe { sys::virDomainFSFreeze(guest.as_ptr(), std::ptr::null_mut(), 0, 0) };
    if count == 0 {
        thaw(&guest, marker)?;
        return Err(Failure::Other("the guest's agent has found no file system to freeze".to_owned()));
    }
    if count < 0 {
        let error = Error::last_error();
        if !is_abandoned && has_frozen_nothing(&error) && connection.is_alive().unwrap_or(false) {
            fs::remove_file(marker).map_err(of_marker(marker))?;
        }
        return Err(error.into());
    }
    answer(())?;
    let (sender, ended) = channel::<()>();
    thread::spawn(move || {
        let _ = io::stdin().read_to_end(&mut Vec::new());
        drop(sender);
    });
    let is_late = ended.recv_timeout(FROZEN_MAX) == Err(RecvTimeoutError::Timeout);
    thaw(&guest, marker)?;
    if is_late {
        return Err(Failure::Other(format!("they were thawed after {} s", FROZEN_MAX.as_secs())));
    }
    Ok(())
}

/// Whether the request has not reached the agent, or was refused by it. An agent that is late freezes all the same.
fn has_frozen_nothing(error: &Error) -> bool {
    use ErrorNumber::{ArgumentUnsupported, NoDomain, OperationInvalid, OperationTimeout};
    matches!(error.code(), ArgumentUnsupported | NoDomain | OperationInvalid | OperationTimeout)
        || ["is not connected", "unable to execute QEMU agent command"]
            .iter()
            .any(|text| error.message().contains(text))
}

/// Thaws the file systems, unless the program that froze them still runs.
pub fn thaw_abandoned(connection: &Connect, guest: &str, marker: &Path) -> Result<(), Failure> {
    let Some(_file) = File::open(marker).ok().filter(|file| file.try_lock().is_ok() && marker.exists())
    else {
        return Ok(());
    };
    match find(connection, guest)? {
        Some(guest) if guest.is_active()? => thaw(&guest, marker),
        // It continues with frozen file systems.
        Some(guest) if guest.has_managed_save(0)? => Ok(()),
        _ => fs::remove_file(marker).map_err(of_marker(marker)),
    }
}

fn thaw(guest: &Domain, marker: &Path) -> Result<(), Failure> {
    // SAFETY: the guest is valid as long as `guest` exists, and no list of mount points is given.
    if unsafe { sys::virDomainFSThaw(guest.as_ptr(), std::ptr::null_mut(), 0, 0) } < 0 {
        return Err(Error::last_error().into());
    }
    fs::remove_file(marker).map_err(of_marker(marker))
}
