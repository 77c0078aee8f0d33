//! Two clients read one version of a shopping cart, and both write. A process test runs it.
//!
//! The bucket has the rule `vector`, so it keeps both values until a write names both.
//!
//! Usage: `cargo run -p xsan-client --example conflict -- ADDRESS...`

use std::collections::BTreeSet;
use std::error::Error;

use xsan_client::{
    Address, Bucket, ControlClient, Credentials, GetOptions, ObjectClient, Options, PutOptions,
};
use xsan_protocol::proto::{Conflicts, CreateBucketRequest};

/// Leaves the cluster as it was.
pub async fn run(addresses: Vec<Address>) -> Result<(), Box<dyn Error>> {
    let mut control = ControlClient::new(addresses, Options::default());
    if let Some(file) = std::env::var_os("XSAN_CREDENTIALS") {
        control = control.with_credentials(&Credentials::read(file.as_ref())?);
    }
    let conflicts = Conflicts::Vector.into();
    control
        .create_bucket(CreateBucketRequest { name: "example-carts".into(), conflicts, ..Default::default() })
        .await?;
    let client = |id| ObjectClient::new(&control).with_client_id(id).bucket("example-carts");
    let (phone, laptop) = (client("phone"), client("laptop"));

    let first = phone.put("cart", "bread", &PutOptions::default()).await?;
    let seen = PutOptions::replacing(&first.version);
    tokio::try_join!(phone.put("cart", "bread,milk", &seen), laptop.put("cart", "bread,tea", &seen))?;
    assert_eq!(phone.info("cart").await?.siblings.len(), 2);

    merge(&laptop, "cart").await?;
    let cart = phone.get("cart").await?;
    assert_eq!((cart.info.siblings.len(), &cart.data[..]), (1, &b"bread,milk,tea"[..]));

    phone.delete("cart", &[cart.info.version]).await?;
    Ok(phone.delete_bucket().await?)
}

/// Replaces the siblings of a cart by the union of their items. A write that arrives meanwhile stays.
async fn merge(bucket: &Bucket, key: &str) -> Result<(), Box<dyn Error>> {
    let info = bucket.info(key).await?;
    let mut items = BTreeSet::new();
    for sibling in &info.siblings {
        let options = GetOptions { version: sibling.version.clone(), offset: 0 };
        let text = String::from_utf8(bucket.get_stream(key, &options).await?.into_object().await?.data)?;
        println!("{} wrote {text} as version {}", sibling.client_id, sibling.version);
        items.extend(text.split(',').map(str::to_owned));
    }
    bucket.put(key, Vec::from_iter(items).join(","), &PutOptions::replacing(&info.version)).await?;
    Ok(())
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
