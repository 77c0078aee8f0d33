//! Creates a volume, writes to it, and takes a snapshot. `docs/api.md` explains it, and a process test runs it.
//!
//! Usage: `cargo run -p xsan-client --example volume -- ADDRESS...`

use std::error::Error;

use xsan_client::view::{self, snapshot::SnapshotView};
use xsan_client::{Address, ControlClient, Credentials, Disk, Options};
use xsan_protocol::proto::CreateVolumeRequest;

/// Returns the new snapshot as JSON.
pub async fn run(addresses: Vec<Address>) -> Result<String, Box<dyn Error>> {
    let mut client = ControlClient::new(addresses, Options::default());
    if let Some(file) = std::env::var_os("XSAN_CREDENTIALS") {
        client = client.with_credentials(&Credentials::read(file.as_ref())?);
    }
    let request = CreateVolumeRequest { name: "example".into(), size_bytes: 64 << 20, ..Default::default() };
    let volume = client.create_volume(request).await?;

    let gateway = *client.gateways().await?.first().ok_or("no node serves volumes")?;
    let disk = Disk::open_with(&client.dialer().await, gateway, &volume.name, None).await?;
    disk.write(0, &[7; 4096]).await?;
    disk.flush().await?;
    disk.close().await;

    let snapshots = client.create_snapshots(&["example@first".into()]).await?;
    Ok(view::json(SnapshotView::of(&snapshots[0])))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let addresses: Vec<Address> =
        std::env::args().skip(1).map(|text| text.parse()).collect::<Result<_, _>>()?;
    if addresses.is_empty() {
        return Err("give the address of a node".into());
    }
    println!("{}", run(addresses).await?);
    Ok(())
}
