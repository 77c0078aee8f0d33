//! Reports the started guests and the pools of this host: after each event of libvirt, and when xsan-control asks.
//!
//! No call here waits for the monitor of a guest. So one that hangs hides no other guest.

use std::ffi::c_void;
use std::sync::{Condvar, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use virt::connect::Connect;
use virt::error::Error;
use virt::{event, sys};
use xsan_controlplane::guests::messages::Host;

use crate::{Connection, Failure, answer, describe, pools};

/// Interval of reports without an event. libvirt has none for some changes of a disk.
const INTERVAL: Duration = Duration::from_secs(5);
/// Events of this time share one report.
const SETTLE: Duration = Duration::from_millis(20);
/// Wait before the next connection.
const RETRY: Duration = Duration::from_secs(1);
const EVENTS: [sys::virDomainEventID; 6] = [
    sys::VIR_DOMAIN_EVENT_ID_LIFECYCLE,
    sys::VIR_DOMAIN_EVENT_ID_IO_ERROR,
    sys::VIR_DOMAIN_EVENT_ID_DEVICE_ADDED,
    sys::VIR_DOMAIN_EVENT_ID_DEVICE_REMOVED,
    sys::VIR_DOMAIN_EVENT_ID_TRAY_CHANGE,
    sys::VIR_DOMAIN_EVENT_ID_BLOCK_JOB_2,
];

/// Whether a report is due.
static DUE: (Mutex<bool>, Condvar) = (Mutex::new(false), Condvar::new());

fn wake() {
    *DUE.0.lock().unwrap_or_else(PoisonError::into_inner) = true;
    DUE.1.notify_one();
}

fn wait() {
    let due = DUE.0.lock().unwrap_or_else(PoisonError::into_inner);
    drop(DUE.1.wait_timeout_while(due, INTERVAL, |is_due| !*is_due));
    thread::sleep(SETTLE);
    *DUE.0.lock().unwrap_or_else(PoisonError::into_inner) = false;
}

/// libvirt passes further arguments for most events. Its interface takes this type for all of them.
extern "C" fn on_event(_: sys::virConnectPtr, _: sys::virDomainPtr, _: *mut c_void) {
    wake();
}

/// Ends the process with its input: `xsan-control` has ended.
pub fn run() -> Result<(), Failure> {
    thread::spawn(|| {
        std::io::stdin().lines().map_while(Result::ok).for_each(|_| wake());
        std::process::exit(0);
    });
    event::event_register_default_impl()?;
    thread::spawn(|| while event::event_run_default_impl().is_ok() {});
    loop {
        // libvirtd may not run, or may just restart.
        if let Ok(Connection(connection)) = &Connection::open() {
            let callbacks: Vec<i32> =
                EVENTS.into_iter().filter_map(|id| register(connection, id).ok()).collect();
            report(connection)?;
            for callback in callbacks {
                // Each callback keeps the connection open.
                // SAFETY: the connection is open, and the number is that of one of its callbacks.
                unsafe { sys::virConnectDomainEventDeregisterAny(connection.as_ptr(), callback) };
            }
            answer(None::<Host>)?;
        }
        thread::sleep(RETRY);
    }
}

fn register(connection: &Connect, id: sys::virDomainEventID) -> Result<i32, Error> {
    let (all, id) = (std::ptr::null_mut(), id.cast_signed());
    // SAFETY: the connection is open, and the callback reads none of its arguments.
    let callback = unsafe {
        sys::virConnectDomainEventRegisterAny(
            connection.as_ptr(),
            all,
            id,
            Some(on_event),
            std::ptr::null_mut(),
            None,
        )
    };
    if callback < 0 { Err(Error::last_error()) } else { Ok(callback) }
}

/// Reports until the connection breaks. A failed look reports nothing, because a missing guest would lose its holds.
fn report(connection: &Connect) -> Result<(), Failure> {
    while connection.is_alive().unwrap_or(false) {
        if let Ok(guests) = describe::guests(connection, sys::VIR_CONNECT_LIST_DOMAINS_ACTIVE) {
            // A host may lack libvirt's driver for storage.
            answer(Some(Host { guests, pools: pools::list(connection).unwrap_or_default() }))?;
        }
        if connection.is_alive().unwrap_or(false) {
            wait();
        }
    }
    Ok(())
}
