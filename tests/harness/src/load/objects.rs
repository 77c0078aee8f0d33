//! Clients of the service `Objects` that put and get values through several nodes, and verify them.
//!
//! Each key has one writer, and any client reads it. The bucket keeps siblings, and each put names the last version.
//! So a put that acts twice leaves two siblings. `history` finds lost puts and stale reads.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tonic::codegen::tokio_stream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use xsan_protocol::limits::OBJECT_CHUNK_MAX;
use xsan_protocol::proto::objects_client::ObjectsClient;
use xsan_protocol::proto::put_object_request::Body;
use xsan_protocol::proto::{GetObjectRequest, ObjectInfo, PutEnd, PutHead, PutObjectRequest};
use xsan_rpc::Dialer;

use super::history::{History, PageOperation};
use crate::cluster::{Cluster, SETTLE_DEADLINE};
use crate::support::random::Random;
use crate::support::wait::{Look, until};

/// The default of `metadata.port`.
const PORT: u16 = 9001;
const KEYS_PER_CLIENT: u64 = 8;
/// Sizes of values: in the database, in small extents, and in large ones.
const SIZES: [usize; 8] = [8, 100, 4096, 4097, 20_000, 65_536, 300_000, 1_100_000];
/// A client tries the next node after this time. Each further attempt waits longer.
const ATTEMPT_WAIT: Duration = Duration::from_secs(1);
const OPERATION_DEADLINE: Duration = Duration::from_secs(60);

/// The address at which a node serves objects.
pub fn address(cluster: &Cluster, index: usize) -> SocketAddr {
    SocketAddr::new(cluster.network().address(index), PORT)
}

/// The index of the node that runs the service of the first object store or file system.
pub fn service_node(cluster: &Cluster) -> Result<usize> {
    until("a node to run the service", SETTLE_DEADLINE, || {
        let status = cluster.status()?;
        let stores = [status.object_stores, status.file_systems].concat();
        let name = stores.first().map(|store| store.node.as_str());
        let index = cluster.nodes().iter().position(|node| Some(node.name.as_str()) == name);
        Ok(index.map_or_else(|| Look::NotYet(format!("{stores:?}")), Look::Done))
    })
}

/// A value that names its generation, of one of the sizes.
pub(super) fn content(key: u64, generation: u64) -> Vec<u8> {
    let mut random = Random::new(key << 32 | generation);
    let mut bytes = vec![0; SIZES[random.index(SIZES.len())]];
    random.fill(&mut bytes);
    bytes[..8].copy_from_slice(&generation.to_le_bytes());
    bytes
}

/// The generation of a value of `content`. `Err` describes any other value.
pub(super) fn generation_of(key: u64, value: &[u8]) -> Result<u64, String> {
    let generation = value.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes));
    let is_right = value == content(key, generation);
    if is_right {
        Ok(generation)
    } else {
        Err(format!("key {key} has {} bytes that were never put", value.len()))
    }
}

/// A blocking client of one bucket at one node.
pub(super) struct Bucket {
    client: Client,
    runtime: Runtime,
}

impl Bucket {
    pub fn at(cluster: &Cluster, node: usize, name: &str) -> Result<Self> {
        let (bucket, addresses) = (name.to_owned(), vec![address(cluster, node)]);
        let client =
            Client { bucket, addresses, dialer: cluster.dialer(), home: 0, node: 0, connection: None };
        Ok(Self { client, runtime: tokio::runtime::Builder::new_current_thread().enable_all().build()? })
    }

    /// Makes one attempt.
    pub fn put(&mut self, key: u64, value: Vec<u8>) -> Result<()> {
        let head = PutHead { bucket: self.client.bucket.clone(), key: key.to_string(), ..PutHead::default() };
        let put = Operation::Put(head.into(), value);
        self.runtime.block_on(async {
            tokio::time::timeout(OPERATION_DEADLINE, self.client.attempt(&put)).await
        })??;
        Ok(())
    }

    /// Waits until the node answers. `None`: the key does not exist.
    pub fn get(&mut self, key: u64) -> Result<Option<Vec<u8>>> {
        let get = GetObjectRequest {
            bucket: self.client.bucket.clone(),
            key: key.to_string(),
            ..GetObjectRequest::default()
        };
        Ok(self.runtime.block_on(self.client.repeat(&Operation::Get(get)))?.map(|(_, value)| value))
    }
}

#[derive(Debug, Default)]
struct Shared {
    stops: AtomicBool,
    stall_us: AtomicU64,
}

/// Running clients, the same number for each node.
#[derive(Debug)]
pub struct ObjectCrowd {
    runtime: Runtime,
    shared: Arc<Shared>,
    /// Each with the number of its operations.
    clients: Vec<(JoinHandle<Result<History>>, Arc<AtomicU64>)>,
}

impl ObjectCrowd {
    /// Creates the bucket, and starts the clients.
    pub fn start(cluster: &Cluster, bucket: &str, count: usize) -> Result<Self> {
        cluster.cli(&["policy", "create", bucket, "--replica-count", "3"])?.succeeded()?;
        cluster
            .cli(&["bucket", "create", bucket, "--conflicts", "vector", "--policy", bucket])?
            .succeeded()?;
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let (shared, origin) = (Arc::new(Shared::default()), Instant::now());
        let addresses: Vec<_> = (0..cluster.nodes().len()).map(|index| address(cluster, index)).collect();
        let start = |index: usize| {
            let (addresses, operations) = (addresses.clone(), Arc::new(AtomicU64::new(0)));
            let client = Client {
                bucket: bucket.to_owned(),
                addresses,
                dialer: cluster.dialer(),
                home: index,
                node: index,
                connection: None,
            };
            let run = client.run(count as u64, origin, Arc::clone(&shared), Arc::clone(&operations));
            (runtime.spawn(run), operations)
        };
        let clients = (0..count).map(start).collect();
        Ok(Self { runtime, shared, clients })
    }

    /// Waits until each client has finished this many further operations.
    pub fn wait_operations(&self, more: u64) -> Result<()> {
        for (task, operations) in &self.clients {
            let wanted = operations.load(Ordering::Relaxed) + more;
            // `finish` reports the error of a client that has ended.
            until("clients of objects to go on", 2 * OPERATION_DEADLINE, || {
                let done = operations.load(Ordering::Relaxed);
                Ok(if done >= wanted || task.is_finished() {
                    Look::Done(())
                } else {
                    Look::NotYet(format!("{done} operations"))
                })
            })?;
        }
        Ok(())
    }

    /// The longest operation since the last call.
    pub fn take_stall(&self) -> Duration {
        Duration::from_micros(self.shared.stall_us.swap(0, Ordering::Relaxed))
    }

    /// Lets each client read its keys, and checks the history. Returns the number of operations.
    pub fn finish(self) -> Result<usize> {
        self.shared.stops.store(true, Ordering::Relaxed);
        let mut history = History::default();
        for (task, _) in self.clients {
            history.merge(self.runtime.block_on(task)??);
        }
        history.check()?;
        Ok(history.operation_count())
    }
}

struct Client {
    bucket: String,
    addresses: Vec<SocketAddr>,
    dialer: Dialer,
    home: usize,
    node: usize,
    connection: Option<ObjectsClient<Channel>>,
}

enum Operation {
    Put(Box<PutHead>, Vec<u8>),
    Get(GetObjectRequest),
}

impl Client {
    async fn run(
        mut self,
        clients: u64,
        origin: Instant,
        shared: Arc<Shared>,
        operations: Arc<AtomicU64>,
    ) -> Result<History> {
        let (mut random, mut history) = (Random::new(self.home as u64), History::default());
        let first = self.home as u64 * KEYS_PER_CLIENT;
        let mut own = vec![(0, Vec::new()); KEYS_PER_CLIENT as usize];
        while !shared.stops.load(Ordering::Relaxed) {
            let began = origin.elapsed();
            if random.index(2) == 0 {
                let index = random.index(own.len());
                let (key, (generation, seen)) = (first + index as u64, &mut own[index]);
                *generation += 1;
                let (bucket, request) = (self.bucket.clone(), random.next() | 1);
                let head = PutHead {
                    bucket,
                    key: key.to_string(),
                    seen: seen.clone(),
                    request,
                    ..PutHead::default()
                };
                let (info, _) = self
                    .repeat(&Operation::Put(head.into(), content(key, *generation)))
                    .await?
                    .context("a put has no reply")?;
                *seen = vec![info.version];
                history.record(
                    key,
                    PageOperation::Write { generation: *generation, began, ended: Some(origin.elapsed()) },
                );
            } else {
                self.read(random.within(0..clients * KEYS_PER_CLIENT), origin, &mut history).await?;
            }
            shared.stall_us.fetch_max((origin.elapsed() - began).as_micros() as u64, Ordering::Relaxed);
            // Clients return to their node, so that all nodes keep a load.
            if operations.fetch_add(1, Ordering::Relaxed).is_multiple_of(64) && self.node != self.home {
                (self.node, self.connection) = (self.home, None);
            }
        }
        for key in first..first + KEYS_PER_CLIENT {
            self.read(key, origin, &mut history).await?;
        }
        Ok(history)
    }

    async fn read(&mut self, key: u64, origin: Instant, history: &mut History) -> Result<()> {
        let get = GetObjectRequest {
            bucket: self.bucket.clone(),
            key: key.to_string(),
            ..GetObjectRequest::default()
        };
        let (began, mut generation) = (origin.elapsed(), 0);
        if let Some((_, data)) = self.repeat(&Operation::Get(get)).await? {
            generation = generation_of(key, &data).map_err(anyhow::Error::msg)?;
        }
        history.record(key, PageOperation::Read { generation, began, ended: origin.elapsed() });
        Ok(())
    }

    /// Tries one node after the other. `None`: the key does not exist.
    async fn repeat(&mut self, operation: &Operation) -> Result<Option<(ObjectInfo, Vec<u8>)>> {
        let (began, mut wait) = (Instant::now(), ATTEMPT_WAIT);
        loop {
            let problem = match tokio::time::timeout(wait, self.attempt(operation)).await {
                Ok(Ok((info, data))) => {
                    ensure!(info.siblings.len() == 1, "a put has acted twice: {info:?}");
                    return Ok(Some((info, data)));
                }
                Ok(Err(status)) if status.message().starts_with("error 351") => return Ok(None),
                Ok(Err(status)) if matches!(status.code(), Code::InvalidArgument | Code::NotFound) => {
                    bail!("{status}")
                }
                Ok(Err(status)) => status.to_string(),
                Err(_) => {
                    wait += ATTEMPT_WAIT / 2;
                    "no answer".to_owned()
                }
            };
            ensure!(
                began.elapsed() < OPERATION_DEADLINE,
                "no node has served a request; the last one: {problem}"
            );
            (self.node, self.connection) = (self.node + 1, None);
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    async fn attempt(&mut self, operation: &Operation) -> Result<(ObjectInfo, Vec<u8>), Status> {
        let address = self.addresses[self.node % self.addresses.len()];
        let connect = || {
            let endpoint =
                Endpoint::from_shared(format!("http://{address}")).expect("an address is a valid host");
            ObjectsClient::new(self.dialer.lazy_channel(&endpoint))
        };
        let client = self.connection.get_or_insert_with(connect);
        match operation {
            Operation::Put(head, data) => {
                let chunks = data.chunks(OBJECT_CHUNK_MAX).map(|chunk| Body::Data(chunk.to_vec().into()));
                let end = Body::End(PutEnd { size_bytes: data.len() as u64 });
                let bodies = [Body::Head(PutHead::clone(head))].into_iter().chain(chunks).chain([end]);
                let messages: Vec<_> = bodies.map(|body| PutObjectRequest { body: Some(body) }).collect();
                Ok((client.put_object(tokio_stream::iter(messages)).await?.into_inner(), Vec::new()))
            }
            Operation::Get(get) => {
                let mut replies = client.get_object(get.clone()).await?.into_inner();
                let (mut info, mut data) = (ObjectInfo::default(), Vec::new());
                while let Some(reply) = replies.message().await? {
                    info = reply.info.unwrap_or(info);
                    data.extend_from_slice(&reply.data);
                }
                let is_whole =
                    info.siblings.first().is_some_and(|first| first.size_bytes == data.len() as u64);
                if is_whole { Ok((info, data)) } else { Err(Status::aborted("the reply has ended early")) }
            }
        }
    }
}
