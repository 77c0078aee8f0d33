//! `xsan-libvirt`: talks with the libvirtd of this host for `xsan-control`, which starts it for each request.
//!
//! The messages are in `xsan_control_guests::messages`.
//!
//! A program of its own, because it needs libvirt's library: xsan-control also runs on hosts without it.
//! The calls may block, and a fault in the library ends only this program.

use std::io::{self, Write};
use std::process::ExitCode;

use clap::Parser;
use serde::Serialize;
use virt::connect::Connect;
use virt::domain::Domain;
use virt::error::{Error, ErrorNumber};
use xsan_control_guests::messages::{Answer, Request};

mod bus;
mod describe;
mod disk;
mod freeze;
mod needs;
mod pools;
mod runs;
mod tpm;
mod watch;

/// Used by xsan-control to reach this host's libvirtd. LIBVIRT_DEFAULT_URI chooses another one.
#[derive(Debug, Parser)]
#[command(name = "xsan-libvirt", version)]
struct Args {}

/// The reason why a request failed.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("{}", .0.message())]
    Libvirt(#[from] Error),
    #[error("its XML is invalid: {0}")]
    Xml(#[from] roxmltree::Error),
    #[error("{0}")]
    Other(String),
}

/// Answers one request.
pub fn main() -> ExitCode {
    let Args {} = Args::parse();
    virt::error::clear_error_callback();
    let line = io::stdin().lines().next().and_then(Result::ok).unwrap_or_default();
    let request =
        serde_json::from_str(&line).map_err(|error| Failure::Other(format!("xsan-libvirt: {error}")));
    match request.and_then(run) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            send(&Answer::<()>::Err(failure.to_string()));
            ExitCode::FAILURE
        }
    }
}

fn run(request: Request) -> Result<(), Failure> {
    if matches!(request, Request::Watch) {
        return watch::run();
    }
    let connection = &Connection::open()?.0;
    match request {
        Request::Watch => unreachable!("handled above"),
        Request::List => answer(describe::guests(connection)?),
        Request::Describe { guest, with_backing } => {
            let found = find(connection, &guest)?;
            answer(found.map(|guest| describe::guest(connection, &guest, with_backing)).transpose()?)
        }
        Request::Definition { guest } => {
            let flags = virt::sys::VIR_DOMAIN_XML_INACTIVE;
            answer(existing(connection, &guest)?.get_xml_desc(flags)?)
        }
        Request::WholeDefinition { guest } => answer(runs::definition(&existing(connection, &guest)?)?),
        Request::Lacking { needs } => {
            answer(Vec::from_iter(needs.into_iter().filter(|need| !needs::is_met(connection, need))))
        }
        Request::Install { guest, xml } => runs::install(connection, &guest, xml.as_deref()).and_then(answer),
        Request::Undefine { guest } => runs::undefine(connection, &guest).and_then(answer),
        Request::FindFiles { files } => runs::find_files(connection, &files).and_then(answer),
        Request::Start { guest, drops_save } => runs::start(connection, &guest, drops_save).and_then(answer),
        Request::Stop { guest, saves } => {
            let guest = existing(connection, &guest)?;
            // libvirt saves no transient guest, and none with a device of the host.
            let is_saved = saves && guest.managed_save(0).is_ok();
            answer(if is_saved { Ok(0) } else { guest.shutdown() }.map(drop)?)
        }
        Request::Migrate { guest, uri, memory_uri } => {
            runs::migrate(connection, &guest, &uri, memory_uri.as_deref()).and_then(answer)
        }
        Request::MoveVariables { guest, to } => {
            runs::move_variables(connection, &guest, &to).and_then(answer)
        }
        Request::MoveTpm { guest, to } => tpm::move_state(connection, &guest, &to).and_then(answer),
        Request::IsLeaving { guest } => answer(describe::is_leaving(&existing(connection, &guest)?)?),
        Request::FailedDisks { guest } => answer(describe::failed_disks(&existing(connection, &guest)?)?),
        Request::Resume { guest } => {
            existing(connection, &guest)?.resume().map_err(Failure::from).and_then(|_| answer(()))
        }
        Request::DefinePool { name, directory } => {
            pools::define(connection, &name, &directory).and_then(answer)
        }
        Request::StartPool { name } => pools::start(connection, &name).and_then(answer),
        Request::RemovePool { name } => pools::remove(connection, &name).and_then(answer),
        Request::Attach { guest, disk } => answer(disk::attach(connection, &guest, &disk)?),
        Request::VhostFit { guest } => answer(bus::fit(connection, &guest)?),
        Request::Replace { guest, disks } => bus::replace(connection, &guest, &disks).and_then(answer),
        Request::Detach { guest, target } => disk::detach(connection, &guest, &target).and_then(answer),
        Request::Enlarge { guest, target, source, size_bytes } => {
            disk::enlarge(connection, &guest, &target, &source, size_bytes).and_then(answer)
        }
        Request::Freeze { guest, marker } => freeze::freeze(connection, &guest, &marker).and_then(answer),
        Request::Thaw { guest, marker } => {
            freeze::thaw_abandoned(connection, &guest, &marker).and_then(answer)
        }
    }
}

/// A connection to libvirtd. `virt` does not close one when it is dropped.
struct Connection(Connect);

impl Connection {
    fn open() -> Result<Self, Error> {
        let is_root = rustix::process::geteuid().is_root();
        // For other users, libvirt would start a daemon of their own.
        let has_default = is_root || std::env::var_os("LIBVIRT_DEFAULT_URI").is_some();
        Connect::open((!has_default).then_some("qemu:///system")).map(Self)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // A broken connection is freed all the same.
        let _ = self.0.close();
    }
}

/// Finds a guest by its UUID, or else by its name.
fn find(connection: &Connect, guest: &str) -> Result<Option<Domain>, Error> {
    match Domain::lookup_by_uuid_string(connection, guest)
        .or_else(|_| Domain::lookup_by_name(connection, guest))
    {
        Err(error) if error.code() == ErrorNumber::NoDomain => Ok(None),
        found => found.map(Some),
    }
}

fn existing(connection: &Connect, guest: &str) -> Result<Domain, Failure> {
    find(connection, guest)?.ok_or_else(|| Failure::Other(format!("guest {guest} does not exist")))
}

/// Sends a successful answer.
fn answer<T: Serialize>(value: T) -> Result<(), Failure> {
    send(&Answer::Ok(value));
    Ok(())
}

/// Never fails: xsan-control may have ended, and a guest may still have to be thawed.
fn send<T: Serialize>(answer: &Answer<T>) {
    let line = serde_json::to_string(answer).expect("answers are text and numbers, and paths come from text");
    let _ = writeln!(io::stdout(), "{line}");
}

/// Returns text for XML.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('\'', "&apos;")
}
