//! The one way of every call of `Cluster` to its handler, from gRPC and from the page.
//!
//! The table of calls decides about feature level, tenants and dry runs. A row without a handler does not compile.

use prost::bytes::Bytes;
use tonic::{Request, Status};
use xsan_control_raft::trial::Trial;
use xsan_protocol::calls::{self, ClusterCall, Effect};
use xsan_protocol::feature::FeatureLevel;
use xsan_protocol::grpc::{self, Answer, Boxed, Incoming, Outgoing, Routes};
use xsan_rpc::Admission;

use crate::admitted::Call;
use crate::error::ApiError;
use crate::observe::Context;
use crate::tenants::{self, Checked, Tenant};
use crate::upgrade::check_level;

pub(crate) trait Handler: ClusterCall {
    fn handle(
        context: &Context,
        by: &Admission,
        request: Self::Request,
    ) -> impl Future<Output = Result<Self::Reply, ApiError>> + Send;
}

/// Gives calls their handlers. Each gets the node and the request, and may name the admission.
macro_rules! handlers {
    ($( $call:ident => |$node:ident, $request:pat_param $(, $by:ident)?| $handler:expr; )+) => {$(
        impl $crate::dispatch::Handler for xsan_protocol::calls::$call {
            async fn handle($node: &Context, _by: &xsan_rpc::Admission, $request: Self::Request) -> Result<Self::Reply, ApiError> {
                $( let $by = _by; )?
                $handler
            }
        }
    )+};
}
pub(crate) use handlers;

/// The part `tenant` of a row. Without one, a tenant is refused.
trait Confined: ClusterCall {
    const HAS_IDS: bool = false;

    fn check(_: &Self::Request, _: &mut Tenant) -> Checked {
        Err("make this call".to_owned())
    }

    fn filter(_: &mut Self::Reply, _: &Tenant) {}
}

macro_rules! confine {
    ((checked)) => {
        const HAS_IDS: bool = <Self::Request as tenants::Request>::HAS_IDS;

        fn check(request: &Self::Request, tenant: &mut Tenant) -> Checked {
            tenants::Request::check(request, tenant)
        }
    };
    (($($field:ident: $noun:ident),*)) => {
        fn check(_request: &Self::Request, _tenant: &mut Tenant) -> Checked {
            $( _tenant.$noun(&_request.$field)?; )*
            Ok(())
        }
    };
    (filtered) => {
        fn filter(reply: &mut Self::Reply, tenant: &Tenant) {
            tenants::Reply::filter(reply, tenant);
        }
    };
    (whole) => {};
}

/// The node and the caller.
type Asked = Box<(Context, Admission)>;
type Work = Boxed<'static, Result<Bytes, ApiError>>;

struct Route {
    call: &'static str,
    level: Option<(FeatureLevel, &'static str)>,
    prepare: fn(Asked, Bytes) -> Result<Work, Status>,
}

macro_rules! routes {
    ($( $call:ident [$($part:tt)*] )+) => {
        $( impl Confined for calls::$call { $( confine!($part); )* } )+

        const ROUTES: &[Route] = &[$(
            Route { call: stringify!($call), level: calls::$call::LEVEL, prepare: prepare::<calls::$call> },
        )+];
    };
}
xsan_protocol::with_cluster_calls!(routes);

fn prepare<C: Handler + Confined>(asked: Asked, bytes: Bytes) -> Result<Work, Status> {
    let request = C::decode_request(bytes)?;
    Ok(Box::pin(async move {
        let (context, by) = &*asked;
        let call =
            Call::begin(context, by, &request, C::HAS_IDS, &|tenant| C::check(&request, tenant)).await?;
        let trial = (C::is_dry_run(&request) && !context.handle.is_trial()).then(Trial::default);
        let tried = trial.as_ref().map(|trial| context.for_trial(trial));
        let mut reply = None;
        let handler = async {
            reply = Some(C::handle(tried.as_ref().unwrap_or(context), by, request).await?);
            Ok(())
        };
        let has_plan = C::PLANS || C::EFFECT == Effect::Read;
        match run(context, trial, has_plan, Box::pin(handler))
            .await
            .map(|()| reply.expect("it has succeeded"))
        {
            Ok(mut reply) => {
                call.end(Ok(&mut |tenant| C::filter(&mut reply, tenant)));
                Ok(C::encode_reply(&reply))
            }
            Err(mut error) => {
                crate::joins::name_applicants(context, by, &mut error).await;
                call.end(Err(&mut error));
                Err(error)
            }
        }
    }))
}

/// Runs a handler. `trial`: its request asks for a plan. `has_plan`: a dry run of the page gets its reply.
async fn run(
    context: &Context,
    trial: Option<Trial>,
    has_plan: bool,
    handler: Boxed<'_, Result<(), ApiError>>,
) -> Result<(), ApiError> {
    match trial {
        Some(trial) => trial.run(handler).await.unwrap_or(Err(ApiError::Unexpected))?,
        None => handler.await?,
    }
    if !has_plan {
        context.handle.for_real().await;
    }
    Ok(())
}

/// Answers the call that the `Admission` of the request names.
pub fn answer(context: &Context, request: Request<Bytes>) -> Boxed<'_, Answer<Bytes>> {
    Box::pin(async move {
        let by = Admission::of(&request)?;
        let route = ROUTES
            .iter()
            .find(|route| route.call == by.rule.call)
            .ok_or_else(|| Status::unimplemented(""))?;
        let work = (route.prepare)(Box::new((context.clone(), by)), request.into_inner())?;
        if let Some((level, what)) = route.level {
            check_level(&context.handle.state(), level, what)?;
        }
        context.answer(work).await
    })
}

/// Returns the service `Cluster`, for a server with the layer `Roles`.
pub fn service(context: &Context) -> grpc::Server<Context> {
    grpc::Server::of(context.clone())
}

impl Routes for Context {
    const SERVICE: &str = "xsan.v1.Cluster";

    fn route(&self, incoming: Incoming) -> Outgoing<'_> {
        incoming.answer(self, answer)
    }
}

#[cfg(test)]
mod tests {
    use xsan_protocol::calls::{self, ClusterCall, Need, Row};
    use xsan_protocol::grpc::Call;

    /// Handlers do not read the field, so without that part of its row a dry run would make its change.
    #[test]
    fn each_request_with_a_dry_run_has_a_row_that_plans() {
        macro_rules! rows {
            ($( $call:ident $parts:tt )+) => {
                [$( (format!("{:?}", <calls::$call as Call>::Request::default()), calls::$call::PLANS) ),+]
            };
        }
        for (request, plans) in xsan_protocol::with_cluster_calls!(rows) {
            assert_eq!(
                request.contains("dry_run") || request.starts_with("ChangeDevice"),
                plans,
                "{request}"
            );
        }
    }

    #[test]
    fn exactly_the_calls_of_tenants_say_how_they_are_confined() {
        macro_rules! rows {
            ($( $call:ident [$($part:tt)*] )+) => { [$( (calls::$call::RULE, stringify!($($part)*)) ),+] };
        }
        let rows = xsan_protocol::with_cluster_calls!(rows);
        for (rule, part) in rows.into_iter().filter(|(rule, _)| rule.need != Need::Anyone) {
            assert_eq!(matches!(rule.need, Need::User | Need::Tenant), !part.is_empty(), "{}", rule.call);
        }
    }
}
