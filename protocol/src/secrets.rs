//! The messages of the API that have secrets, each with the fields that logs and the audit may show.

use crate::proto;

xsan_formats::without_secret! {
    AddNvmeHostRequest { name, nqn, has_no_secret, networks, replaces }
    AddPeerRequest { name, own_name, policy, replaces }
    CapturedGuest { name, uuid, images }
    CreateKeyRequest { name, buckets, read_only, access_policy, with_tenants }
    CreatePeerTokenReply { expires_unix_ms }
    CreateTokenReply { expires_unix_ms }
    FetchAuthorityReply {}
    JoinRequest { name, address, control_port }
    PairRequest { name }
    RestorePointReply { is_running, notes }
}
