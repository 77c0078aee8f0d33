//! `objects`: the speed of XSAN and of any other S3 server, takeovers under load, and a store with many keys.

pub mod s3;
mod speed;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use serde_json::json;
use xsan_tests::cluster::node::NodeOptions;
use xsan_tests::cluster::{Cluster, SETTLE_DEADLINE};
use xsan_tests::load::objects::{ObjectCrowd, service_node};
use xsan_tests::support::process;
use xsan_tests::support::random::Random;

use crate::objects::s3::Endpoint;
use crate::objects::speed::SMALL_CLIENTS;
use crate::shared::rounds::Figure;
use crate::shared::takeovers::{STALL_MAX, Stalls};
use crate::shared::{nodes, until_ok};

pub const BUCKET: &str = "xsan-bench";
/// The keys of the case keys ascend below each of these.
const PREFIXES: u64 = 128;
const PAGE_MAX: Duration = Duration::from_millis(50);
const MEMORY_MAX: u64 = 1 << 30;

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Case {
    Speed,
    Takeovers,
    Keys,
}

#[derive(Args)]
pub struct Arguments {
    #[arg(long, value_delimiter = ',', default_value = "speed")]
    cases: Vec<Case>,
    /// Addresses of another S3 server, without TLS. It must have the bucket xsan-bench
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', requires_all = ["access_key", "secret_key"])]
    endpoint: Vec<String>,
    #[arg(long, env = "AWS_ACCESS_KEY_ID", hide_env_values = true)]
    access_key: Option<String>,
    #[arg(long, env = "AWS_SECRET_ACCESS_KEY", hide_env_values = true)]
    secret_key: Option<String>,
    /// Measure the speed of the other server only
    #[arg(long, requires = "endpoint")]
    alone: bool,
    /// Data directory of the other server. It then reads large objects from the disk, as XSAN always does
    #[arg(long, value_name = "DIR", requires = "endpoint")]
    uncache: Option<PathBuf>,
    /// Directory with the programs of an earlier release. Its bucket has no access policy and no quota
    #[arg(long, value_name = "DIR", conflicts_with = "endpoint")]
    earlier: Option<PathBuf>,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
    /// Duration of the puts, and of the gets, of small objects in each round
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Number of faults in the case takeovers
    #[arg(long, default_value_t = 60)]
    faults: u32,
    /// Number of keys in the case keys
    #[arg(long, default_value_t = 10_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    for case in &arguments.cases {
        match case {
            Case::Speed => measure_speed(arguments)?,
            Case::Takeovers => measure_takeovers(arguments.faults)?,
            Case::Keys => measure_keys(arguments.keys)?,
        }
    }
    Ok(())
}

/// Creates a bucket with three replicas, and waits until every node serves it.
pub fn serve(cluster: &Cluster) -> Result<Endpoint> {
    nodes::create_replicated(cluster, "bucket", BUCKET)?;
    let key = cluster.cli_json(&["key", "create", "bench"])?;
    let text = |field: &str| key[field].as_str().map(str::to_owned).context("the key is incomplete");
    let endpoint = Endpoint {
        name: "XSAN".to_owned(),
        addresses: (0..3).map(|index| format!("{}:9000", cluster.network().address(index))).collect(),
        access_key: text("access_key")?,
        secret_key: text("secret_key")?,
        bucket: BUCKET.to_owned(),
    };
    until_ok("every node to serve S3", SETTLE_DEADLINE, || {
        (0..3).try_for_each(|index| endpoint.connect(index)?.ask("GET", "", "list-type=2", &[]))
    })?;
    Ok(endpoint)
}

/// Like `serve`, with an access policy and a quota.
fn serve_with_rules(cluster: &Cluster) -> Result<Endpoint> {
    let endpoint = serve(cluster)?;
    // Each request must be compared with the denial.
    let elsewhere = json!({ "NotIpAddress": { "aws:SourceIp": ["127.0.0.0/8", "10.0.0.0/8"] } });
    let denial = json!({ "Effect": "Deny", "Principal": "*", "Action": "s3:*", "Resource": "*", "Condition": elsewhere });
    endpoint.connect(0)?.ask("PUT", "", "policy=", json!({ "Statement": denial }).to_string().as_bytes())?;
    cluster.run(&format!("bucket set {BUCKET} --public-read --quota 1TiB"))?;
    Ok(endpoint)
}

fn measure_speed(arguments: &Arguments) -> Result<()> {
    let other = (!arguments.endpoint.is_empty()).then(|| Endpoint {
        name: arguments.endpoint[0].clone(),
        addresses: arguments.endpoint.clone(),
        access_key: arguments.access_key.clone().unwrap_or_default(),
        secret_key: arguments.secret_key.clone().unwrap_or_default(),
        bucket: BUCKET.to_owned(),
    });
    let cluster = (!arguments.alone).then(|| nodes::start("3GiB")).transpose()?;
    let earlier = cluster.as_ref().zip(arguments.earlier.clone()).map(|(cluster, programs)| {
        cluster.start_beside(3, NodeOptions { programs: Some(programs), ..nodes::options("3GiB") })
    });
    let earlier = earlier.transpose()?;
    let of_earlier =
        earlier.as_ref().map(serve).transpose()?.map(|one| Endpoint { name: "earlier".to_owned(), ..one });
    let endpoints = Vec::from_iter(
        other.or(of_earlier).into_iter().chain(cluster.as_ref().map(serve_with_rules).transpose()?),
    );
    speed::measure(
        &endpoints,
        arguments.rounds,
        Duration::from_secs(arguments.seconds),
        arguments.uncache.as_deref(),
    )
}

fn measure_takeovers(faults: u32) -> Result<()> {
    let mut cluster = nodes::start("2GiB")?;
    let crowd = ObjectCrowd::start(&cluster, BUCKET, 6)?;
    crowd.wait_operations(100)?;
    let stalls = Stalls::measure(&mut cluster, faults, || crowd.wait_operations(10), || crowd.take_stall())?;
    println!("{faults} faults, {} operations: no lost or doubled change, no stale read", crowd.finish()?);
    stalls.report()
}

fn measure_keys(count: u64) -> Result<()> {
    let cluster = nodes::start(&format!("{}MiB", 1024 + count / 1500))?;
    let endpoint = serve(&cluster)?;
    let node = service_node(&cluster)?;
    // Random keys, or a hop to the service, would make the filling take hours.
    let near = Endpoint { addresses: vec![endpoint.addresses[node].clone()], ..endpoint.clone() };
    let key = |number: u64| format!("{:02x}-{:013x}", number % PREFIXES, number / PREFIXES);
    let fill = |s3: &mut s3::Connection, number| s3.ask("PUT", &key(number), "", &[]);
    let (_, rate) = speed::run(&near, 4 * SMALL_CLIENTS, (count, Duration::MAX), fill)?;
    let service = cluster.node(node).child("xsan-meta")?;
    let memory = process::usage(service.pid)?.resident_bytes;
    println!("{count} keys at {rate:.0} a second; the service's process has {} MiB", memory >> 20);

    let (mut s3, began) = (endpoint.connect(node + 1)?, Instant::now());
    service.kill()?;
    s3.ask("PUT", &key(count), "", &[])?;
    let takeover = began.elapsed();
    println!("first put after the death of the service: {takeover:.2?}");
    // The new service has none of these pages in its cache.
    let page = |seed| {
        let number = Random::new(seed).within(0..count);
        let began = Instant::now();
        s3.ask("GET", "", &format!("list-type=2&start-after={}", key(number)), &[])?;
        Ok(began.elapsed().as_secs_f64() * 1000.0)
    };
    let Figure { median, max, .. } = Figure::of((0..100).map(page).collect::<Result<_>>()?);
    println!("a page of 1,000 keys: {median:.1} ms at the median, {max:.1} ms at most");
    ensure!(takeover < STALL_MAX, "the takeover is longer than {STALL_MAX:?}");
    ensure!(median < PAGE_MAX.as_secs_f64() * 1000.0, "a page takes longer than {PAGE_MAX:?}");
    ensure!(memory <= MEMORY_MAX, "the service has more than 1 GiB");
    Ok(())
}
