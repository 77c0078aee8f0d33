//! Makes each call about files and directories once. A process test runs it.
//!
//! Usage: `cargo run -p xsan-client --example files -- ADDRESS...`

use std::error::Error;
use std::io::Cursor;

use xsan_client::{Address, ControlClient, Credentials, FileChange, ObjectClient, Options, PutFileOptions};
use xsan_protocol::error::Code;
use xsan_protocol::files::escape;
use xsan_protocol::proto::NewFile;

/// Leaves the cluster as it was.
pub async fn run(addresses: Vec<Address>) -> Result<(), Box<dyn Error>> {
    let mut control = ControlClient::new(addresses, Options::default());
    if let Some(file) = std::env::var_os("XSAN_CREDENTIALS") {
        control = control.with_credentials(&Credentials::read(file.as_ref())?);
    }
    control.create_file_system("example", "").await?;
    let files = ObjectClient::new(&control).file_system("example");

    let directory = NewFile { permissions: 0o755, uid: 1000, gid: 1000, ..NewFile::default() };
    files.make_directory("/anna/notes", directory, true).await?;
    files.set_quota("/anna/notes", Some(1 << 30), None).await?;

    // A `tokio::fs::File` fits `put_file`, and a socket or pipe fits `put_stream`.
    let new = NewFile { permissions: 0o644, ..directory };
    let options = PutFileOptions { new, ..PutFileOptions::default() };
    files.put("/anna/notes/a", "from memory", &options).await?;
    files.put_file("/anna/notes/b", Cursor::new("from a file"), &options).await?;
    files.put_stream("/anna/notes/draft", "from a stream".as_bytes(), &options).await?;
    files.rename("/anna/notes/draft", "/anna/notes/c", false).await?;
    files.make_symlink("/anna/notes/latest", "c", new, false).await?;
    files.change("/anna/notes/c", FileChange { permissions: Some(0o600), ..FileChange::default() }).await?;

    assert_eq!(files.get("/anna/notes/latest").await?, b"from a stream");
    assert_eq!(files.info("/anna/notes/latest").await?.permissions(), 0o600);
    assert_eq!(files.link_info("/anna/notes/latest").await?.target, b"c");
    let mut rest = Vec::new();
    files.get_stream("/anna/notes/b", 7).await?.write_to(&mut rest).await?;
    assert_eq!(rest, b"file");
    assert_eq!(files.quota("/anna/notes").await?.file_count, 4);
    assert_eq!(files.check().await?.problem_count, 0);

    // Names are bytes, which need not be UTF-8.
    let mut listing = files.list("/anna/notes");
    while let Some(page) = listing.next().await? {
        for entry in page {
            println!("removing {}", escape(&entry.name));
            files.remove([b"/anna/notes/", &entry.name[..]].concat()).await?;
        }
    }
    files.remove_directory("/anna/notes").await?;
    assert!(files.info("/anna/notes").await.is_err_and(|error| error.code() == Code::PathNotFound));
    Ok(files.delete(false).await?)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let addresses: Vec<Address> =
        std::env::args().skip(1).map(|text| text.parse()).collect::<Result<_, _>>()?;
    if addresses.is_empty() {
        return Err("give the address of a node".into());
    }
    run(addresses).await
}
