//! The SDK and the CLI against a mock gateway, which fails at chosen steps of a call.

use std::collections::VecDeque;
use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tonic::codegen::{BoxStream, tokio_stream};
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};
use xsan_client::{Bucket, ControlClient, ObjectClient, Options, PutOptions};
use xsan_protocol::error::Code;
use xsan_protocol::proto::put_object_request::Body;
use xsan_protocol::proto::{self, cluster_server, objects_server};

use super::{block_on, pattern, piped};

const VALUE_BYTES: usize = 3000;
const VERSION: &str = "+1:7";

/// The gateway, and the control plane that names it.
#[derive(Clone, Default)]
struct Mock {
    gateways: Vec<SocketAddr>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The errors of the next calls. `Unreachable` stands for a connection that breaks.
    errors: VecDeque<Code>,
    /// The request number and the data of each put and delete.
    changes: Vec<(u64, Vec<u8>)>,
    /// The version and the offset of each get.
    gets: Vec<(String, u64)>,
    /// The ids of the deleted file systems.
    deleted: Vec<u64>,
}

fn status(code: Code) -> Status {
    // An `ErrorDetail` with only its first field, the number, as a varint of two bytes.
    let detail = vec![8, code.number() as u8 | 0x80, (code.number() >> 7) as u8];
    match code {
        Code::Unreachable => Status::unavailable("the connection broke"),
        _ => Status::with_details(tonic::Code::Aborted, "", detail.into()),
    }
}

#[tonic::async_trait]
impl cluster_server::Cluster for Mock {
    async fn list_gateways(
        &self,
        _: Request<proto::ListGatewaysRequest>,
    ) -> Result<Response<proto::ListGatewaysReply>, Status> {
        let process =
            |address: &SocketAddr| proto::MetaProcess { address: address.to_string(), ..Default::default() };
        Ok(Response::new(proto::ListGatewaysReply { gateways: self.gateways.iter().map(process).collect() }))
    }

    async fn list_object_stores(
        &self,
        _: Request<proto::ListObjectStoresRequest>,
    ) -> Result<Response<proto::ListObjectStoresReply>, Status> {
        let entry =
            Some(proto::ObjectStore { id: 7, kind: proto::StoreKind::Files.into(), ..Default::default() });
        let stores = vec![proto::ObjectStoreStatus { name: "home".into(), entry, ..Default::default() }];
        Ok(Response::new(proto::ListObjectStoresReply { stores }))
    }

    async fn delete_file_system(
        &self,
        request: Request<proto::DeleteFileSystemRequest>,
    ) -> Result<Response<proto::DeleteFileSystemReply>, Status> {
        self.state.lock().unwrap().deleted.push(request.get_ref().store);
        Ok(Response::new(proto::DeleteFileSystemReply {}))
    }
}

#[tonic::async_trait]
impl objects_server::Objects for Mock {
    async fn describe_bucket(
        &self,
        _: Request<proto::DescribeBucketRequest>,
    ) -> Result<Response<proto::BucketUsage>, Status> {
        Ok(Response::new(proto::BucketUsage::default()))
    }

    async fn describe_file_system(
        &self,
        _: Request<proto::DescribeFileSystemRequest>,
    ) -> Result<Response<proto::FileSystemUsage>, Status> {
        let client = |place: &str| proto::FileSystemClient {
            node: 2,
            mount_point: place.into(),
            ..Default::default()
        };
        Ok(Response::new(proto::FileSystemUsage {
            clients: vec![client(""), client("/mnt/home")],
            ..Default::default()
        }))
    }

    async fn list_services(
        &self,
        _: Request<proto::ListServicesRequest>,
    ) -> Result<Response<proto::ListServicesReply>, Status> {
        Ok(Response::new(proto::ListServicesReply::default()))
    }

    async fn put_object(
        &self,
        request: Request<Streaming<proto::PutObjectRequest>>,
    ) -> Result<Response<proto::ObjectInfo>, Status> {
        let (mut messages, mut number, mut data) = (request.into_inner(), 0, Vec::new());
        loop {
            match messages.message().await?.and_then(|message| message.body) {
                Some(Body::Head(head)) => number = head.request,
                Some(Body::Data(chunk)) => data.extend_from_slice(&chunk),
                Some(Body::End(_)) => return self.change(number, data),
                None => return Err(status(Code::InvalidArgument)),
            }
        }
    }

    async fn delete_object(
        &self,
        request: Request<proto::DeleteObjectRequest>,
    ) -> Result<Response<proto::ObjectInfo>, Status> {
        self.change(request.get_ref().request, Vec::new())
    }

    /// With an error, the data ends after 1,000 bytes.
    async fn get_object(
        &self,
        request: Request<proto::GetObjectRequest>,
    ) -> Result<Response<BoxStream<proto::GetObjectReply>>, Status> {
        let proto::GetObjectRequest { key, version, offset, .. } = request.into_inner();
        let mut state = self.state.lock().unwrap();
        state.gets.push((version, offset));
        let error = state.errors.pop_front();
        if error == Some(Code::VersionNotFound) {
            return Err(status(Code::VersionNotFound));
        }
        let sibling =
            proto::Sibling { version: VERSION.into(), size_bytes: VALUE_BYTES as u64, ..Default::default() };
        let info = Some(proto::ObjectInfo { key, version: "1:7".into(), siblings: vec![sibling] });
        let mut data = pattern(VALUE_BYTES).split_off(offset as usize);
        data.truncate(if error.is_some() { 1000 } else { VALUE_BYTES });
        let reply = proto::GetObjectReply { info, sibling: 0, data: data.into(), ..Default::default() };
        Ok(Response::new(Box::pin(tokio_stream::iter([Ok(reply)]))))
    }
}

impl Mock {
    /// Starts the servers. The gateways in `first` precede its own.
    fn start(first: &[SocketAddr]) -> (Self, SocketAddr) {
        let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = incoming.local_addr().unwrap();
        let mock = Self { gateways: [first, &[address]].concat(), ..Self::default() };
        let router = Server::builder().add_service(cluster_server::ClusterServer::new(mock.clone()));
        let router = router.add_service(objects_server::ObjectsServer::new(mock.clone()));
        tokio::spawn(router.serve_with_incoming(incoming));
        (mock, address)
    }

    fn change(&self, number: u64, data: Vec<u8>) -> Result<Response<proto::ObjectInfo>, Status> {
        let mut state = self.state.lock().unwrap();
        state.changes.push((number, data));
        state
            .errors
            .pop_front()
            .map_or_else(|| Ok(Response::new(Default::default())), |code| Err(status(code)))
    }

    /// Sets the next errors. Returns the record since the last call.
    fn fail_with(&self, errors: &[Code]) -> State {
        let next = State { errors: errors.iter().copied().collect(), ..State::default() };
        std::mem::replace(&mut self.state.lock().unwrap(), next)
    }
}

fn bucket(address: SocketAddr) -> Bucket {
    let long = Duration::from_secs(600);
    let options = Options { deadline: long, attempt_timeout: long, ..Options::default() };
    ObjectClient::new(&ControlClient::new(vec![address.into()], options)).bucket("mock")
}

#[test]
fn a_change_is_repeated_with_its_number_and_all_its_data() {
    block_on(async {
        let (mock, address) = Mock::start(&[]);
        let (bucket, options, data) = (bucket(address), PutOptions::default(), pattern(600_000));
        let errors = [Code::Timeout, Code::Unreachable, Code::Busy, Code::ServiceAbsent, Code::SessionEnded];
        let mut numbers = Vec::new();
        for kind in ["bytes", "file", "stream", "delete"] {
            mock.fail_with(&errors);
            match kind {
                "bytes" => bucket.put("a", data.clone(), &options).await,
                "file" => bucket.put_file("a", std::io::Cursor::new(&data), &options).await,
                "stream" => bucket.put_stream("a", &data[..], &options).await,
                _ => bucket.delete("a", &[]).await,
            }
            .unwrap();
            let changes = mock.fail_with(&[]).changes;
            let wanted = (changes[0].0, if kind == "delete" { Vec::new() } else { data.clone() });
            assert!(wanted.0 != 0 && !numbers.contains(&wanted.0), "{kind}");
            numbers.push(wanted.0);
            assert!(changes == vec![wanted; errors.len() + 1], "{kind}");
        }
        mock.fail_with(&[Code::TooManySiblings]);
        let refused = bucket.put("a", "", &options).await.unwrap_err();
        assert_eq!((refused.code(), refused.is_uncertain()), (Code::TooManySiblings, false));

        // A long stream cannot be read again.
        mock.fail_with(&[Code::Timeout]);
        let failed = bucket.put_stream("a", &vec![0; 17 << 20][..], &options).await.unwrap_err();
        assert_eq!((failed.code(), failed.is_uncertain()), (Code::Timeout, true));
        assert_eq!(mock.fail_with(&[]).changes.len(), 1);
    });
}

#[test]
fn a_download_resumes_or_leaves_no_file() {
    block_on(async {
        let (mock, address) = Mock::start(&[]);
        mock.fail_with(&[Code::Unreachable; 2]);
        assert_eq!(bucket(address).get("a").await.unwrap().data, pattern(VALUE_BYTES));
        let gets = mock.fail_with(&[Code::Unreachable, Code::VersionNotFound]).gets;
        assert_eq!(gets, [(String::new(), 0), (VERSION.into(), 1000), (VERSION.into(), 2000)]);

        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("file");
        fs::write(&file, "old").unwrap();
        let (answer, _) = piped(address, &["object", "get", "mock/a", file.to_str().unwrap()], b"");
        answer.refused_with(&[Code::VersionNotFound], &[]).unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"old");
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    });
}

/// The time limits of the client are far longer than the test, so only its pings can end the first attempt.
#[test]
fn a_gateway_that_hangs_is_passed() {
    block_on(async {
        let hanging = TcpListener::bind("127.0.0.1:0").unwrap();
        let (mock, address) = Mock::start(&[hanging.local_addr().unwrap()]);
        let (bucket, options) = (bucket(address), PutOptions::default());
        let put = bucket.put("a", pattern(8 << 20), &options);
        tokio::time::timeout(Duration::from_secs(60), put).await.unwrap().unwrap();
        assert!(mock.fail_with(&[]).changes.last().unwrap().1 == pattern(8 << 20));
    });
}

#[test]
fn only_force_deletes_a_mounted_file_system() {
    block_on(async {
        let (mock, address) = Mock::start(&[]);
        let delete = |more: &[&str]| {
            let arguments = [&["fs", "delete", "home", "--yes"], more].concat();
            tokio::task::block_in_place(|| piped(address, &arguments, b"").0)
        };
        delete(&[])
            .refused_with(&[Code::FileSystemMounted], &["is mounted at /mnt/home on node 2\n"])
            .unwrap();
        assert!(mock.fail_with(&[]).deleted.is_empty());
        delete(&["--force"]).succeeded().unwrap();
        assert_eq!(mock.fail_with(&[]).deleted, [7]);
    });
}

#[test]
fn a_gateway_that_hangs_does_not_hide_the_services_of_the_others() {
    block_on(async {
        let hangs = TcpListener::bind("127.0.0.1:0").unwrap();
        let (_, address) = Mock::start(&[hangs.local_addr().unwrap()]);
        let reports =
            ObjectClient::new(&ControlClient::new(vec![address.into()], Options::default())).services().await;
        let answers = reports.iter().filter(|report| report.services.is_some()).count();
        assert_eq!((reports.len(), answers), (2, 1));
    });
}
