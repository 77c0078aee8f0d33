//! Keeps the secrets of messages out of logs and the audit. `build.rs` names these messages too.

use crate::proto;

/// Implements `Debug` with only the listed fields.
#[macro_export]
macro_rules! without_secret {
    ($( $message:ident { $($field:ident),* } )+) => {$(
        impl std::fmt::Debug for proto::$message {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($message))$(.field(stringify!($field), &self.$field))*.finish_non_exhaustive()
            }
        }
    )+};
}

without_secret! {
    BackupPlan { name, volumes, repository, node, every_ms, keep }
    BeatKey { run }
    GuestProtection { priority, apart_from }
    NvmeHost { id, name, nqn, networks, controllers, active, volumes, first, paths, twins, steady }
    PeerToken {}
    TpmFiles {}
    Webhook { name }
}
