//! A small backup service: it mirrors a local directory, and keeps the last runs as snapshots.
//!
//! A run sends only the files whose size or time has changed. It leaves out links and special files.
//! A process test runs it. Create the file system `backups` first.
//!
//! Usage: `cargo run -p xsan-client --example backup -- ADDRESS DIRECTORY RUN`, with a new name for each run

use std::collections::BTreeMap;
use std::error::Error;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use xsan_client::{ControlClient, Credentials, FileSystem, ObjectClient, Options, PutFileOptions};
use xsan_protocol::proto::{FileInfo, FileTime, NewFile};

const NAME: &str = "backups";
const RUNS_KEPT: usize = 2;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

async fn list(files: &FileSystem, path: &[u8]) -> Result<BTreeMap<Vec<u8>, FileInfo>> {
    let (mut listing, mut all) = (files.list(path), BTreeMap::new());
    while let Some(page) = listing.next().await? {
        all.extend(
            page.into_iter()
                .map(|entry| ([path, b"/", &entry.name].concat(), entry.info.unwrap_or_default())),
        );
    }
    Ok(all)
}

async fn remove(files: &FileSystem, path: &[u8], info: &FileInfo) -> Result<()> {
    if !info.is_directory() {
        return Ok(files.remove(path).await?);
    }
    for (path, info) in list(files, path).await? {
        Box::pin(remove(files, &path, &info)).await?;
    }
    Ok(files.remove_directory(path).await?)
}

/// Makes the directory `path` equal to `source`. Returns the number of files that it has sent.
async fn mirror(files: &FileSystem, source: &Path, path: &[u8]) -> Result<usize> {
    let (mut stale, mut sent) = (list(files, path).await?, 0);
    for entry in std::fs::read_dir(source)? {
        let entry = entry?;
        let (local, target) = (entry.metadata()?, [path, b"/", entry.file_name().as_bytes()].concat());
        if !local.is_dir() && !local.is_file() {
            continue;
        }
        let mut present = stale.remove(&target);
        if let Some(other_kind) = present.take_if(|info| info.is_directory() != local.is_dir()) {
            remove(files, &target, &other_kind).await?;
        }
        let modified = Some(FileTime { seconds: local.mtime(), nanos: local.mtime_nsec().try_into()? });
        let new = NewFile {
            permissions: local.mode(),
            uid: local.uid(),
            gid: local.gid(),
            modified,
            ..NewFile::default()
        };
        if local.is_dir() {
            files.make_directory(&target, new, true).await?;
            sent += Box::pin(mirror(files, &entry.path(), &target)).await?;
        } else if present.is_none_or(|info| (info.size_bytes, info.modified) != (local.len(), modified)) {
            let options = PutFileOptions { new, ..PutFileOptions::default() };
            files.put_file(&target, tokio::fs::File::open(entry.path()).await?, &options).await?;
            sent += 1;
        }
    }
    for (path, info) in stale {
        remove(files, &path, &info).await?;
    }
    Ok(sent)
}

/// Makes one run, and returns the number of files that it has sent. A run that fails leaves no snapshot.
pub async fn run(control: &ControlClient, source: &Path, name: &str) -> Result<usize> {
    let client = ObjectClient::new(control);
    let sent = mirror(&client.file_system(NAME), source, b"").await?;
    control.create_file_snapshot(&format!("{NAME}@{name}")).await?;
    for old in control.list_file_snapshots(Some(NAME)).await?.iter().rev().skip(RUNS_KEPT) {
        client.file_system(&old.name).delete(false).await?;
    }
    Ok(sent)
}

#[tokio::main]
async fn main() -> Result<()> {
    let [_, address, source, name] = &Vec::from_iter(std::env::args())[..] else {
        return Err("give the address of a node, a directory, and a name for this run".into());
    };
    let mut control = ControlClient::new(vec![address.parse()?], Options::default());
    if let Some(file) = std::env::var_os("XSAN_CREDENTIALS") {
        control = control.with_credentials(&Credentials::read(file.as_ref())?);
    }
    let sent = run(&control, source.as_ref(), name).await?;
    println!("{sent} files were sent; restore with: xsan-cli file get -r {NAME}@{name}:/ DIRECTORY");
    Ok(())
}
