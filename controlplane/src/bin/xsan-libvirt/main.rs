//! `xsan-libvirt`: talks with the libvirtd of this host about XSAN's pools and disks.
//!
//! `xsan-control` starts it for each request, and once for `watch`. Answers are JSON.
//!
//! A program of its own, because it needs libvirt's library: xsan-control also runs on hosts without it.
//! The calls may block, and a fault in the library ends only this program.

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use virt::connect::Connect;
use virt::domain::Domain;
use virt::error::Error;

mod disk;
mod guests;
mod pools;
mod watch;

/// Changes pools and guests of this host's libvirtd. LIBVIRT_DEFAULT_URI chooses another one.
#[derive(Debug, Parser)]
#[command(name = "xsan-libvirt", version)]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Define and start a pool, also for later starts of libvirtd
    DefinePool { name: String, directory: String },
    /// Stop and forget a pool. Its files stay
    RemovePool { name: String },
    /// List all guests with their disks
    Guests,
    /// Print the phase of a guest with this NBD export: absent, starting, running or migrating
    Phase { guest: String, export: String },
    /// Attach a disk to a guest
    Attach(disk::NewDisk),
    /// Detach the disk with this name in the guest, for example vdb
    Detach { guest: String, target: String },
    /// Tell a guest the new size of a disk
    Resize { guest: String, target: String, size_bytes: u64 },
    /// Let the guest's agent freeze its file systems until stdin is closed
    Freeze { guest: String },
    /// Continue a paused guest
    Resume { guest: String },
    /// Report guests that libvirt paused because of an I/O error, until stdin is closed
    Watch {
        /// Directory with the sockets of disks. Other guests are left out
        directory: PathBuf,
    },
}

/// The reason why a request failed.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("{}", .0.message())]
    Libvirt(#[from] Error),
    #[error("{0}")]
    Other(String),
}

fn main() -> ExitCode {
    virt::error::clear_error_callback();
    match run(Args::parse().command) {
        Ok(answer) => {
            // After `freeze`, xsan-control has closed the pipe.
            let _ = writeln!(std::io::stdout(), "{answer}");
            ExitCode::SUCCESS
        }
        Err(failure) => {
            eprintln!("{failure}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> Result<serde_json::Value, Failure> {
    if let Command::Watch { directory } = command {
        watch::run(&directory);
        return Ok(serde_json::Value::Null);
    }
    let connection = Connect::open(None)?;
    match command {
        Command::DefinePool { name, directory } => pools::define(&connection, &name, &directory)?,
        Command::RemovePool { name } => pools::remove(&connection, &name)?,
        Command::Guests => return guests::list(&connection),
        Command::Phase { guest, export } => return Ok(guests::phase(&connection, &guest, &export)?.into()),
        Command::Attach(disk) => return disk::attach(&connection, &disk),
        Command::Detach { guest, target } => disk::detach(&connection, &guest, &target)?,
        Command::Resize { guest, target, size_bytes } => {
            disk::resize(&connection, &guest, &target, size_bytes)?;
        }
        Command::Freeze { guest } => guests::freeze(&connection, &guest)?,
        Command::Resume { guest } => drop(Domain::lookup_by_name(&connection, &guest)?.resume()?),
        Command::Watch { .. } => unreachable!("handled above"),
    }
    Ok(serde_json::Value::Null)
}

/// Returns text for XML.
fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('\'', "&apos;")
}
