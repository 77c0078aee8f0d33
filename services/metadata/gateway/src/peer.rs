//! The connection to the xsan-meta of another node. All requests share one stream, which costs far less than a call each.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tonic::codegen::tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::{Channel, Endpoint};
use xsan_meta_core::proto::stores_client::StoresClient;
use xsan_meta_core::proto::{Appointed, Locate, Reply, Request, TaggedReply, TaggedRequest};
use xsan_protocol::limits::API_MESSAGE_MAX;
use xsan_rpc::Dialer;
use xsan_trust::Trust;

use crate::lock;

const CONNECT_WAIT: Duration = Duration::from_secs(1);

/// The last tag, and the callers by their tags. `None`: the stream has ended.
type Callers = Mutex<Option<(u64, HashMap<u64, oneshot::Sender<Reply>>)>>;

/// The stream ends when this is dropped.
pub struct Peer {
    client: StoresClient<Channel>,
    requests: mpsc::UnboundedSender<TaggedRequest>,
    callers: Arc<Callers>,
    task: AbortHandle,
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Peer {
    pub fn connect(address: &str, trust: &Trust) -> Option<Self> {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).ok()?;
        let channel = Dialer::Node(trust.clone()).lazy_channel(&endpoint.connect_timeout(CONNECT_WAIT));
        let client = StoresClient::new(channel).max_decoding_message_size(API_MESSAGE_MAX);
        let ((requests, queue), callers) =
            (mpsc::unbounded_channel(), Arc::new(Mutex::new(Some(Default::default()))));
        let task = tokio::spawn(receive(client.clone(), queue, Arc::clone(&callers))).abort_handle();
        Some(Self { client, requests, callers, task })
    }

    pub fn has_ended(&self) -> bool {
        lock(&self.callers).is_none()
    }

    /// Returns `None` if the node does not run the service, or the stream ends first.
    pub async fn call(&self, request: Request) -> Option<Reply> {
        let (caller, reply) = oneshot::channel();
        {
            let mut callers = lock(&self.callers);
            let (tag, callers) = callers.as_mut()?;
            *tag += 1;
            callers.insert(*tag, caller);
            self.requests.send(TaggedRequest { tag: *tag, request: Some(request) }).ok()?;
        }
        reply.await.ok()
    }

    /// Asks for the newest appointment that the node knows.
    pub async fn locate(&self, locate: Locate) -> Option<Appointed> {
        Some(self.client.clone().locate_service(locate).await.ok()?.into_inner())
    }
}

async fn receive(
    mut client: StoresClient<Channel>,
    queue: mpsc::UnboundedReceiver<TaggedRequest>,
    callers: Arc<Callers>,
) {
    if let Ok(mut replies) = client.call(UnboundedReceiverStream::new(queue)).await {
        while let Ok(Some(TaggedReply { tag, reply })) = replies.get_mut().message().await {
            let caller = lock(&callers).as_mut().and_then(|(_, callers)| callers.remove(&tag));
            if let (Some(caller), Some(reply)) = (caller, reply) {
                // The caller may have moved on.
                let _ = caller.send(reply);
            }
        }
    }
    *lock(&callers) = None;
}
