//! The client and the server of each service, under the names that tonic gives them. `build.rs` lists their calls.
//!
//! The kind of a call is the name of tonic's method for it, such as `unary` or `server_streaming`.

macro_rules! service {
    (
        $service:ident, $client_module:ident::$client:ident, $server_module:ident::$server:ident;
        $( $kind:ident $method:ident $call:ident $path:literal ($request:ty) -> $reply:ty; )+
    ) => {
        $( service!(@call $kind $call $path $request, $reply); )+

        pub mod $client_module {
            use tonic::service::interceptor::{InterceptedService, Interceptor};
            use tonic::transport::{Channel, Endpoint, Error};

            use super::*;

            /// Makes one attempt of each call, at one node.
            #[derive(Clone, Debug)]
            pub struct $client<T>(tonic::client::Grpc<T>);

            impl $client<Channel> {
                pub async fn connect(to: impl TryInto<Endpoint, Error: Into<tonic::codegen::StdError>>) -> Result<Self, Error> {
                    let endpoint = Endpoint::new(to)?;
                    endpoint.connect().await.map(Self::new)
                }
            }

            impl<T: grpc::Transport> $client<T> {
                pub fn new(channel: T) -> Self {
                    Self(tonic::client::Grpc::new(channel))
                }

                pub fn with_interceptor<F: Interceptor>(channel: T, interceptor: F) -> $client<InterceptedService<T, F>> {
                    $client(tonic::client::Grpc::new(InterceptedService::new(channel, interceptor)))
                }

                pub fn max_decoding_message_size(self, bytes: usize) -> Self {
                    Self(self.0.max_decoding_message_size(bytes))
                }

                pub fn max_encoding_message_size(self, bytes: usize) -> Self {
                    Self(self.0.max_encoding_message_size(bytes))
                }

                $( service!(@ask $kind $method $call $path $request, $reply); )+
            }
        }

        pub mod $server_module {
            use super::*;

            /// Implement it with `tonic::async_trait`. Each call has a default, so a mock needs only its own.
            pub trait $service: Send + Sync + 'static {$(
                fn $method<'a: 'f, 'f>(
                    &'a self,
                    _: tonic::Request<service!(@received $kind $request)>,
                ) -> grpc::Boxed<'f, grpc::Answer<service!(@sent $kind $reply)>> {
                    Box::pin(std::future::ready(Err(tonic::Status::unimplemented("Not yet implemented"))))
                }
            )+}

            pub struct Methods<T>(std::sync::Arc<T>);
            pub type $server<T> = grpc::Server<Methods<T>>;

            impl<T: $service> $server<T> {
                pub fn new(service: T) -> Self {
                    Self::of(Methods(service.into()))
                }
            }

            impl<T: $service> grpc::Routes for Methods<T> {
                const SERVICE: &str = concat!("xsan.v1.", stringify!($service));

                fn route(&self, incoming: grpc::Incoming) -> grpc::Outgoing<'_> {
                    match incoming.path() {
                        $( $path => service!(@answer $kind $method $service $call self incoming $request, $reply), )+
                        _ => incoming.refuse(),
                    }
                }
            }
        }
    };

    (@call unary $call:ident $path:literal $request:ty, $reply:ty) => {
        impl grpc::Call for crate::calls::$call {
            type Request = $request;
            type Reply = $reply;
            const PATH: &str = $path;

            service!(@codec encode_request decode_request $request);
            service!(@codec encode_reply decode_reply $reply);
        }
    };
    (@call $($stream:tt)+) => {};
    // prost's own functions are generic, so each program would compile them again.
    (@codec $encode:ident $decode:ident $message:ty) => {
        fn $encode(message: &$message) -> prost::bytes::Bytes {
            prost::Message::encode_to_vec(message).into()
        }

        fn $decode(bytes: prost::bytes::Bytes) -> Result<$message, tonic::Status> {
            prost::Message::decode(&bytes[..]).map_err(grpc::malformed)
        }
    };

    (@received client_streaming $message:ty) => { tonic::Streaming<$message> };
    (@received streaming $message:ty) => { tonic::Streaming<$message> };
    (@received $kind:ident $message:ty) => { $message };
    (@sent server_streaming $message:ty) => { tonic::codegen::BoxStream<$message> };
    (@sent streaming $message:ty) => { tonic::codegen::BoxStream<$message> };
    (@sent $kind:ident $message:ty) => { $message };
    (@reply client_streaming $message:ty) => { $message };
    (@reply streaming $message:ty) => { tonic::Streaming<$message> };

    (@ask unary $method:ident $call:ident $path:literal $request:ty, $reply:ty) => {
        pub fn $method(&mut self, request: impl tonic::IntoRequest<$request>) -> grpc::Boxed<'_, grpc::Answer<$reply>> {
            grpc::ask::<crate::calls::$call>(&mut self.0, request.into_request())
        }
    };
    (@ask server_streaming $method:ident $call:ident $path:literal $request:ty, $reply:ty) => {
        pub async fn $method(&mut self, request: impl tonic::IntoRequest<$request>) -> grpc::Answer<tonic::Streaming<$reply>> {
            service!(@open self server_streaming $path request.into_request())
        }
    };
    (@ask $kind:ident $method:ident $call:ident $path:literal $request:ty, $reply:ty) => {
        pub async fn $method(
            &mut self,
            request: impl tonic::IntoStreamingRequest<Message = $request>,
        ) -> grpc::Answer<service!(@reply $kind $reply)> {
            service!(@open self $kind $path request.into_streaming_request())
        }
    };
    (@open $client:ident $kind:ident $path:literal $request:expr) => {{
        grpc::until_ready(&mut $client.0).await?;
        let path = tonic::codegen::http::uri::PathAndQuery::from_static($path);
        $client.0.$kind($request, path, tonic_prost::ProstCodec::default()).await
    }};

    (@answer unary $method:ident $service:ident $call:ident $methods:ident $incoming:ident $request:ty, $reply:ty) => {
        $incoming.answer(&*$methods.0, |service, bytes| {
            grpc::handle::<crate::calls::$call>(bytes, |request| service.$method(request))
        })
    };
    (@answer $kind:ident $method:ident $service:ident $call:ident $methods:ident $incoming:ident $request:ty, $reply:ty) => {{
        struct Handler<T>(std::sync::Arc<T>);

        impl<T: $service> tonic::codegen::Service<tonic::Request<service!(@received $kind $request)>> for Handler<T> {
            type Response = tonic::Response<service!(@sent $kind $reply)>;
            type Error = tonic::Status;
            type Future = grpc::Boxed<'static, Result<Self::Response, Self::Error>>;

            fn poll_ready(&mut self, _: &mut std::task::Context<'_>) -> std::task::Poll<Result<(), Self::Error>> {
                std::task::Poll::Ready(Ok(()))
            }

            fn call(&mut self, request: tonic::Request<service!(@received $kind $request)>) -> Self::Future {
                let service = std::sync::Arc::clone(&self.0);
                Box::pin(async move { service.$method(request).await })
            }
        }

        let handler = Handler(std::sync::Arc::clone(&$methods.0));
        let mut grpc = $incoming.grpc(tonic_prost::ProstCodec::<$reply, $request>::default());
        Box::pin(async move { grpc.$kind(handler, $incoming.request).await })
    }};
}
pub(crate) use service;
