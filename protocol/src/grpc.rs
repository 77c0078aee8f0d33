//! The one path of all calls over tonic. Clients and servers move bytes, and each `Call` only encodes and decodes.
//!
//! tonic's own stubs would compile its transport once for each call, in each program.
//! Streams keep tonic's typed path, which copies their data once less.

pub(crate) mod stubs;

use std::any::Any;
use std::fmt::Debug;
use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use prost::bytes::{Buf, BufMut, Bytes};
use tonic::body::Body;
use tonic::client::{Grpc, GrpcService};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::codegen::{Service, StdError, http};
use tonic::server::NamedService;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::limits::API_MESSAGE_MAX;

/// A future whose code is compiled in the crate that makes it, and not again in each one that awaits it.
pub type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;
/// The result of a call.
pub type Answer<T> = Result<Response<T>, Status>;

/// A call with one request and one reply. The types of `calls` implement it.
pub trait Call: 'static {
    type Request: Debug + Send + Sync;
    type Reply: Send;
    /// For example `/xsan.v1.Cluster/GetMap`.
    const PATH: &str;

    fn encode_request(request: &Self::Request) -> Bytes;
    fn decode_request(bytes: Bytes) -> Result<Self::Request, Status>;
    fn encode_reply(reply: &Self::Reply) -> Bytes;
    fn decode_reply(bytes: Bytes) -> Result<Self::Reply, Status>;
}

pub(crate) fn malformed(error: prost::DecodeError) -> Status {
    Status::internal(error.to_string())
}

/// The codec of messages that are bytes already.
struct Verbatim;

impl Codec for Verbatim {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// A channel, with or without an interceptor.
pub trait Transport:
    GrpcService<
        Body,
        Future: Send,
        ResponseBody: tonic::codegen::Body<Data = Bytes, Error: Into<StdError>> + Send + 'static,
    > + Send
{
}

impl<T> Transport for T where
    T: GrpcService<
            Body,
            Future: Send,
            ResponseBody: tonic::codegen::Body<Data = Bytes, Error: Into<StdError>> + Send + 'static,
        > + Send
{
}

pub(crate) async fn until_ready(grpc: &mut Grpc<impl Transport>) -> Result<(), Status> {
    grpc.ready().await.map_err(|error| Status::unknown(format!("Service was not ready: {}", error.into())))
}

fn send<'a>(
    grpc: &'a mut Grpc<impl Transport>,
    path: &'static str,
    request: Request<Bytes>,
) -> Boxed<'a, Answer<Bytes>> {
    Box::pin(async move {
        until_ready(grpc).await?;
        grpc.unary(request, PathAndQuery::from_static(path), Verbatim).await
    })
}

/// Makes one attempt of a call.
pub(crate) fn ask<C: Call>(
    grpc: &mut Grpc<impl Transport>,
    request: Request<C::Request>,
) -> Boxed<'_, Answer<C::Reply>> {
    let sent = send(grpc, C::PATH, request.map(|message| C::encode_request(&message)));
    Box::pin(async move {
        let (metadata, bytes, extensions) = sent.await?.into_parts();
        Ok(Response::from_parts(metadata, C::decode_reply(bytes)?, extensions))
    })
}

/// A request of any call. Loops of retries take it, so that they exist once.
pub struct AnyRequest {
    path: &'static str,
    bytes: Bytes,
    decode: fn(Bytes) -> Result<AnyReply, Status>,
}

impl AnyRequest {
    pub fn of<C: Call>(request: &C::Request) -> Self {
        let decode = |bytes| Ok(AnyReply(Box::new(C::decode_reply(bytes)?)));
        Self { path: C::PATH, bytes: C::encode_request(request), decode }
    }

    /// Like `of`, for a call whose reply always has content. An empty one would decode as a success.
    pub fn with_content<C: Call>(request: &C::Request) -> Self {
        let decode = |bytes: Bytes| match bytes.is_empty() {
            true => Err(Status::unimplemented("its answer is empty")),
            false => Ok(AnyReply(Box::new(C::decode_reply(bytes)?))),
        };
        Self { decode, ..Self::of::<C>(request) }
    }

    /// Makes one attempt.
    pub fn send(&self, channel: Channel) -> Boxed<'_, Result<AnyReply, Status>> {
        self.send_with(channel, Request::new(()))
    }

    /// Makes one attempt, with the metadata of `head`.
    pub fn send_with(&self, channel: Channel, head: Request<()>) -> Boxed<'_, Result<AnyReply, Status>> {
        Box::pin(async move {
            let mut grpc = Grpc::new(channel).max_decoding_message_size(API_MESSAGE_MAX);
            (self.decode)(send(&mut grpc, self.path, head.map(|()| self.bytes.clone())).await?.into_inner())
        })
    }
}

/// The reply to an `AnyRequest`.
pub struct AnyReply(Box<dyn Any + Send>);

impl AnyReply {
    /// # Panics
    /// The request was one of another call.
    pub fn of<C: Call>(self) -> C::Reply {
        *self.0.downcast().expect("the request was one of this call")
    }
}

/// Finds the handler for each request of one service.
pub trait Routes: Send + Sync + 'static {
    /// For example `xsan.v1.Cluster`.
    const SERVICE: &str;

    fn route(&self, incoming: Incoming) -> Outgoing<'_>;
}

/// The answer to an `Incoming`.
pub type Outgoing<'a> = Boxed<'a, http::Response<Body>>;
type Handler<'a> = &'a (dyn Fn(Request<Bytes>) -> Boxed<'a, Answer<Bytes>> + Sync);

/// A request whose message is not read yet.
pub struct Incoming {
    pub(crate) request: http::Request<Body>,
    limits: Limits,
}

/// The longest messages, in bytes. `None`: tonic's default.
#[derive(Clone, Copy, Default)]
struct Limits {
    request: Option<usize>,
    reply: Option<usize>,
}

impl Incoming {
    pub fn path(&self) -> &str {
        self.request.uri().path()
    }

    pub(crate) fn grpc<C: Codec>(&self, codec: C) -> tonic::server::Grpc<C> {
        tonic::server::Grpc::new(codec).apply_max_message_size_config(self.limits.request, self.limits.reply)
    }

    /// Reads the one message of the request, and answers with the result of `handler`.
    pub fn answer<'a, S: Sync>(
        self,
        server: &'a S,
        handler: fn(&S, Request<Bytes>) -> Boxed<'_, Answer<Bytes>>,
    ) -> Outgoing<'a> {
        Box::pin(async move { self.answer_by(&|request| handler(server, request)).await })
    }

    fn answer_by(self, handler: Handler<'_>) -> Outgoing<'_> {
        Box::pin(async move { self.grpc(Verbatim).unary(Unary(handler), self.request).await })
    }

    /// Answers a call that the service does not have.
    pub fn refuse<'a>(self) -> Outgoing<'a> {
        Box::pin(ready(Status::unimplemented("").into_http()))
    }
}

struct Unary<'a>(Handler<'a>);

impl<'a> tonic::server::UnaryService<Bytes> for Unary<'a> {
    type Response = Bytes;
    type Future = Boxed<'a, Answer<Bytes>>;

    fn call(&mut self, request: Request<Bytes>) -> Self::Future {
        self.0(request)
    }
}

/// Runs a handler of messages on bytes.
pub(crate) fn handle<'a, C: Call>(
    request: Request<Bytes>,
    handler: impl FnOnce(Request<C::Request>) -> Boxed<'a, Answer<C::Reply>>,
) -> Boxed<'a, Answer<Bytes>> {
    let (metadata, extensions, bytes) = request.into_parts();
    let begun =
        C::decode_request(bytes).map(|message| handler(Request::from_parts(metadata, extensions, message)));
    Box::pin(async move { Ok(begun?.await?.map(|reply| C::encode_reply(&reply))) })
}

/// A service for tonic's server.
pub struct Server<R> {
    routes: Arc<R>,
    limits: Limits,
}

impl<R> Server<R> {
    pub fn of(routes: R) -> Self {
        Self { routes: Arc::new(routes), limits: Limits::default() }
    }

    #[must_use]
    pub fn max_decoding_message_size(mut self, bytes: usize) -> Self {
        self.limits.request = Some(bytes);
        self
    }

    #[must_use]
    pub fn max_encoding_message_size(mut self, bytes: usize) -> Self {
        self.limits.reply = Some(bytes);
        self
    }
}

impl<R> Clone for Server<R> {
    fn clone(&self) -> Self {
        Self { routes: Arc::clone(&self.routes), limits: self.limits }
    }
}

impl<R: Routes> NamedService for Server<R> {
    const NAME: &'static str = R::SERVICE;
}

impl<R: Routes> Service<http::Request<Body>> for Server<R> {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = Boxed<'static, Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let Self { routes, limits } = self.clone();
        Box::pin(async move { Ok(routes.route(Incoming { request, limits }).await) })
    }
}
