//! The methods that only make one call. The table of calls has their names, types and comments.

use xsan_protocol::calls;
use xsan_protocol::grpc::Call;
use xsan_protocol::proto::*;

use super::ControlClient;
use crate::error::ClientError;

macro_rules! method {
    ([] $call:ident) => {};
    ([$(#[$doc:meta])*] $call:ident [$name:ident(request) $($result:tt)*]) => {
        $(#[$doc])*
        pub async fn $name(&self, request: <calls::$call as Call>::Request) -> Result<method!(@type $($result)*), ClientError> {
            let reply = self.call::<calls::$call>(request).await;
            method!(@value reply $($result)*)
        }
    };
    ([$(#[$doc:meta])*] $call:ident [$name:ident($($field:ident: $type:ty),*) $($result:tt)*]) => {
        $(#[$doc])*
        pub async fn $name(&self, $($field: $type),*) -> Result<method!(@type $($result)*), ClientError> {
            type Request = <calls::$call as Call>::Request;
            let reply = self.call::<calls::$call>(Request { $($field: $field.into()),* }).await;
            method!(@value reply $($result)*)
        }
    };
    (@type) => { () };
    (@type -> $type:ty $(= $field:ident)?) => { $type };
    (@value $reply:ident) => { $reply.map(drop) };
    (@value $reply:ident -> $type:ty) => { $reply };
    (@value $reply:ident -> $type:ty = $field:ident) => { Ok($reply?.$field) };
}

impl ControlClient {
    xsan_protocol::for_each_sdk_method!(method);
}
