//! Makes each call about buckets, objects, keys and open volumes once. A process test runs it.
//!
//! Usage: `cargo run -p xsan-client --example objects -- ADDRESS...`

use std::error::Error;
use std::io::Cursor;

use xsan_client::{
    Address, ControlClient, Credentials, GetOptions, ObjectClient, OpenVolume, Options, PutOptions,
    once_closed,
};
use xsan_protocol::proto::{CreateBucketRequest, CreateVolumeRequest};

/// Leaves the cluster as it was.
pub async fn run(addresses: Vec<Address>) -> Result<(), Box<dyn Error>> {
    let mut control = ControlClient::new(addresses, Options::default());
    if let Some(file) = std::env::var_os("XSAN_CREDENTIALS") {
        control = control.with_credentials(&Credentials::read(file.as_ref())?);
    }
    objects(&control).await?;
    keys(&control).await?;
    volume(&control).await
}

async fn objects(control: &ControlClient) -> Result<(), Box<dyn Error>> {
    control.create_bucket(CreateBucketRequest { name: "example".into(), ..Default::default() }).await?;
    println!("the cluster has {} buckets", control.list_buckets().await?.len());
    println!("its store: {:?}", control.get_bucket("example").await?.store);
    let bucket = ObjectClient::new(control).with_client_id("example").bucket("example");

    // A `tokio::fs::File` fits `put_file`, and a socket or pipe fits `put_stream`.
    let options = PutOptions { content_type: "text/plain".into(), ..PutOptions::default() };
    bucket.put("notes/a", "from memory", &options).await?;
    bucket.put_file("notes/b", Cursor::new("from a file"), &options).await?;
    bucket.put_stream("notes/c", "from a stream".as_bytes(), &options).await?;

    assert_eq!(bucket.get("notes/a").await?.data, b"from memory");
    let mut download =
        bucket.get_stream("notes/b", &GetOptions { offset: 7, ..GetOptions::default() }).await?;
    let mut rest = Vec::new();
    download.write_to(&mut rest).await?;
    assert_eq!(rest, b"file");
    println!("notes/c has version {}", bucket.info("notes/c").await?.version);
    assert_eq!(bucket.usage().await?.object_count, 3);

    let mut after = String::new();
    loop {
        let page = bucket.list("notes/", &after, 2).await?;
        for object in &page.objects {
            bucket.delete(&object.key, &[]).await?;
        }
        if page.next.is_empty() {
            break;
        }
        after = page.next;
    }
    Ok(bucket.delete_bucket().await?)
}

async fn keys(control: &ControlClient) -> Result<(), Box<dyn Error>> {
    let key = control.create_key("example", &["example*".into()]).await?;
    for gateway in control.list_gateways().await? {
        println!("S3 clients can use {} at {}", key.access_key, gateway.s3_address);
    }
    assert!(control.list_keys().await?.iter().any(|listed| listed.access_key == key.access_key));
    Ok(control.delete_key("example").await?)
}

async fn volume(control: &ControlClient) -> Result<(), Box<dyn Error>> {
    let request =
        CreateVolumeRequest { name: "example-io".into(), size_bytes: 1 << 20, ..Default::default() };
    control.create_volume(request).await?;
    let volume = OpenVolume::open(control, "example-io").await?;

    // These requests are in flight together.
    tokio::try_join!(volume.write(0, &[1; 4096]), volume.write(4096, &[2; 4096]))?;
    volume.zero(0, 4096).await?;
    volume.flush().await?;
    volume.write_stable(8192, &[3; 4096]).await?;
    assert_eq!(volume.read(0, 3 * 4096).await?, [[0; 4096], [2; 4096], [3; 4096]].concat());

    volume.close().await;
    Ok(once_closed(|| control.delete_volume("example-io")).await?)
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
