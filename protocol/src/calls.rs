//! A type for each call of every service, with its row of `table`. A call without a row is refused.

use crate::feature::FeatureLevel;
use crate::grpc;

/// The callers of a call. A node may make every call but those of peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// Strangers too.
    Anyone,
    /// Viewers, tenants and operators.
    User,
    /// Viewers and operators.
    Viewer,
    /// Tenants and operators.
    Tenant,
    Operator,
    Node,
    /// A node that has proved its key, even while the cluster is still open.
    NodeKey,
    /// Only a node of another cluster. It may make no other call but those for anyone.
    Peer,
}

/// The rights of a call.
#[derive(Debug, PartialEq, Eq)]
pub struct Rule {
    pub service: &'static str,
    pub call: &'static str,
    pub need: Need,
    /// Whether the audit records each call. It records refusals of all calls.
    pub is_audited: bool,
}

/// The effect of running a call twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The call changes nothing.
    Read,
    /// A second run leads to the same result, so the call may always be repeated.
    Repeatable,
    /// A second run is refused or makes another change.
    Once,
}

/// A call of any service.
pub trait Row {
    const RULE: &Rule;
}

/// A call of the service `Cluster`.
pub trait ClusterCall: Row + grpc::Call {
    const EFFECT: Effect;
    /// The feature level that it needs, and the name of that feature.
    const LEVEL: Option<(FeatureLevel, &str)> = None;
    /// Whether a dry run replies with a plan.
    const PLANS: bool = false;

    /// Whether the request asks for a dry run.
    fn is_dry_run(_: &Self::Request) -> bool {
        false
    }
}

macro_rules! rules {
    (@audited changes) => { true };
    (@audited other) => { false };
    ($list:ident: $( $service:ident { $( $need:ident $kind:ident: $($call:ident)+; )+ } )+) => {
        $($($(
            pub struct $call;

            impl Row for $call {
                const RULE: &Rule = &Rule {
                    service: stringify!($service),
                    call: stringify!($call),
                    need: Need::$need,
                    is_audited: rules!(@audited $kind),
                };
            }
        )+)+)+
        pub(super) const $list: &[&Rule] = &[$($($( $call::RULE, )+)+)+];
    };
}

macro_rules! cluster {
    ($(
        $(#[$doc:meta])* $call:ident: $need:ident $kind:ident $effect:ident
        $(, needs $level:ident $what:literal)? $(, plans[$($is_dry_run:tt)+])?
        $(, tenant $names:tt -> $view:ident)? $(, sdk $method:tt)?;
    )+) => {
        rules! { CLUSTER: Cluster { $( $need $kind: $call; )+ } }

        $(impl ClusterCall for $call {
            const EFFECT: Effect = Effect::$effect;
            $( const LEVEL: Option<(FeatureLevel, &str)> = Some((FeatureLevel::$level, $what)); )?
            $(
                const PLANS: bool = true;

                fn is_dry_run(request: &Self::Request) -> bool {
                    request.$($is_dry_run)+
                }
            )?
        })+

        /// Passes all calls of `Cluster` to a macro, each with its part `tenant`.
        #[macro_export]
        macro_rules! with_cluster_calls {
            ($then:ident) => { $then! { $( $call [$($names $view)?] )+ } };
        }

        /// Calls a macro for each call of `Cluster`, with its comment and its part `sdk`.
        #[macro_export]
        macro_rules! for_each_sdk_method {
            ($then:ident) => { $( $then! { [$(#[$doc])*] $call $($method)? } )+ };
        }
    };
}

mod table;
pub use table::*;

impl Rule {
    /// The rules of all calls.
    pub fn all() -> impl Iterator<Item = &'static Self> {
        CLUSTER.iter().chain(OTHERS).copied()
    }

    /// Finds the rule for the path of a request, for example `/xsan.v1.Cluster/GetMap`.
    pub fn of(path: &str) -> Option<&'static Self> {
        let (service, call) = path.strip_prefix('/')?.split_once('/')?;
        let (_, service) = service.rsplit_once('.')?;
        Self::named(service, call)
    }

    /// Finds the rule of a call.
    pub fn named(service: &str, call: &str) -> Option<&'static Self> {
        Self::all().find(|rule| rule.call == call && rule.service == service)
    }

    /// Whether the call opens files or devices of a host, or acts on its guests.
    pub fn touches_host(&self) -> bool {
        [
            ChangeDevice::RULE,
            LocalChangeDevice::RULE,
            DefinePool::RULE,
            SetBackupSchedule::RULE,
            AttachDisk::RULE,
            SetGuestBus::RULE,
            DetachDisk::RULE,
            ProtectGuest::RULE,
            StartGuest::RULE,
            MoveGuests::RULE,
            ShutDown::RULE,
        ]
        .contains(&self)
    }

    /// Whether only nodes make the call, or hosts that want to become one. Client addresses refuse it.
    pub fn is_between_nodes(&self) -> bool {
        matches!(self.need, Need::Node | Need::NodeKey) || self.service == "Raft"
    }
}
