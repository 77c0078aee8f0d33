//! A node dies in the middle of transfers of objects and files, and of writes to a volume. All of them continue.
//!
//! The program has no code for the failure: the SDK moves to another node. A process test runs it.
//! The cluster needs three nodes. Objects and files pass through the node of the first address.
//!
//! Usage: `cargo run -p xsan-client --example failover -- ADDRESS ADDRESS...`

use std::error::Error;
use std::time::Duration;

use tokio::io::{AsyncWriteExt, duplex};
use xsan_client::{
    Address, ControlClient, Credentials, GetOptions, ObjectClient, OpenVolume, Options, PutFileOptions,
    PutOptions,
};
use xsan_protocol::proto::{CreateBucketRequest, CreateVolumeRequest};

/// Creates a bucket, a file system and a volume called `name`. Calls `stop_node` in the middle of its work.
pub async fn run(
    addresses: Vec<Address>,
    name: &str,
    stop_node: impl FnOnce(),
) -> Result<(), Box<dyn Error>> {
    // The call that meets the failure also waits for an election and a takeover.
    let mut control =
        ControlClient::new(addresses, Options { deadline: Duration::from_secs(60), ..Options::default() });
    if let Some(file) = std::env::var_os("XSAN_CREDENTIALS") {
        control = control.with_credentials(&Credentials::read(file.as_ref())?);
    }
    control.create_bucket(CreateBucketRequest { name: name.into(), ..Default::default() }).await?;
    control
        .create_volume(CreateVolumeRequest { name: name.into(), size_bytes: 1 << 20, ..Default::default() })
        .await?;
    control.create_file_system(name, "").await?;
    let client = ObjectClient::new(&control);
    let (bucket, files) = (client.bucket(name), client.file_system(name));
    let volume = OpenVolume::open(&control, name).await?;
    println!("the volume is open at {:?}", volume.address().await);

    let (options, file_options) = (PutOptions::default(), PutFileOptions::default());
    let data: Vec<u8> = (0..3u32 << 20).flat_map(u32::to_le_bytes).collect();
    bucket.put("old", data.clone(), &options).await?;
    let mut download = bucket.get_stream("old", &GetOptions::default()).await?;
    let mut received = download.next().await?.unwrap_or_default().to_vec();
    files.put("/old", data.clone(), &file_options).await?;
    let mut file = files.get_stream("/old", 0).await?;
    let mut read = file.next().await?.unwrap_or_default().to_vec();
    volume.write(0, &[1; 4096]).await?;

    let ((mut pipe, reader), (mut file_pipe, file_reader)) = (duplex(64 << 10), duplex(64 << 10));
    let work = async {
        pipe.write_all(&data[..1 << 20]).await?;
        file_pipe.write_all(&data[..1 << 20]).await?;
        stop_node();
        volume.write(4096, &[2; 4096]).await?;
        volume.flush().await?;
        download.write_to(&mut received).await?;
        file.write_to(&mut read).await?;
        for pipe in [&mut pipe, &mut file_pipe] {
            pipe.write_all(&data[1 << 20..2 << 20]).await?;
            pipe.shutdown().await?;
        }
        Ok::<_, Box<dyn Error>>(())
    };
    let put_object = async { Ok(bucket.put_stream("new", reader, &options).await?) };
    let put_file = async { Ok(files.put_stream("/new", file_reader, &file_options).await?) };
    tokio::try_join!(put_object, put_file, work)?;

    assert!(received == data && read == data);
    assert!(files.get("/new").await? == data[..2 << 20]);
    assert!(bucket.get("new").await?.data == data[..2 << 20]);
    assert_eq!(volume.read(0, 8192).await?, [[1; 4096], [2; 4096]].concat());
    println!("nothing is lost, and the volume is open at {:?}", volume.address().await);
    volume.close().await;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let addresses: Vec<Address> =
        std::env::args().skip(1).map(|text| text.parse()).collect::<Result<_, _>>()?;
    if addresses.is_empty() {
        return Err("give the address of a node".into());
    }
    let ask_user = || {
        println!("stop the node of the first address, then press Enter");
        std::io::stdin().lines().next();
    };
    run(addresses, "example-failover", ask_user).await
}
