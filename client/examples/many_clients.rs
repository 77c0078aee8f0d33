//! Many clients use one file system at once, as a queue of jobs. A rename gives each job to exactly one of them.
//!
//! A process test runs it. Usage: `cargo run -p xsan-client --example many_clients -- ADDRESS...`

use std::error::Error;

use tokio::task::JoinSet;
use xsan_client::{
    Address, ControlClient, Credentials, FileSystem, ObjectClient, ObjectError, Options, PutFileOptions,
};
use xsan_protocol::error::Code;
use xsan_protocol::proto::NewFile;

const NAME: &str = "example-queue";
const CLIENTS: usize = 8;
const JOBS: usize = 24;

/// Takes the jobs that no other client has taken, and returns their sum.
async fn work(files: FileSystem, client: usize) -> Result<usize, ObjectError> {
    let mut sum = 0;
    for job in 0..JOBS {
        let own = format!("/taken/{job}-by-{client}");
        match files.rename(format!("/waiting/{job}"), &own, false).await {
            Ok(()) => sum += files.get(&own).await?.len(),
            Err(error) if error.code() == Code::PathNotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(sum)
}

/// Leaves the cluster as it was.
pub async fn run(addresses: Vec<Address>) -> Result<(), Box<dyn Error>> {
    let credentials =
        std::env::var_os("XSAN_CREDENTIALS").map(|file| Credentials::read(file.as_ref())).transpose()?;
    // Each client prefers another node. One handle would also do: it takes any number of calls at a time.
    let connect = |client: usize| {
        let mut addresses = addresses.clone();
        let first = client % addresses.len();
        addresses.rotate_left(first);
        let control = ControlClient::new(addresses, Options::default());
        match &credentials {
            Some(credentials) => control.with_credentials(credentials),
            None => control,
        }
    };
    let open = |client| ObjectClient::new(&connect(client)).file_system(NAME);
    connect(0).create_file_system(NAME, "").await?;
    let (files, options) = (open(0), PutFileOptions::default());
    for directory in ["/waiting", "/taken"] {
        files.make_directory(directory, NewFile { permissions: 0o755, ..NewFile::default() }, false).await?;
    }
    for job in 0..JOBS {
        files.put(format!("/waiting/{job}"), vec![1; job], &options).await?;
    }

    let clients = JoinSet::from_iter((0..CLIENTS).map(|client| work(open(client), client)));
    let sums = clients.join_all().await.into_iter().collect::<Result<Vec<_>, _>>()?;
    println!("the clients have taken these shares: {sums:?}");
    assert_eq!(sums.iter().sum::<usize>(), (0..JOBS).sum::<usize>());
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
