//! Pairs each request with its reply, and says whether it changes the object store.

use crate::proto::{self, reply, request};

/// A request to the service.
pub trait Call: Into<request::Body> + Clone + Send + Sync + 'static {
    /// The reply, unless the request is refused.
    type Output: Send;
    /// Whether the request needs a number, so that a repetition does not act again.
    const NEEDS_NUMBER: bool;

    /// Returns the content of a reply, or `None` if it is of another kind.
    fn output(body: reply::Body) -> Option<Self::Output>;
}

macro_rules! calls {
    ($($request:ident -> $variant:ident($output:ident), $changes:literal;)+) => {
        $(
            impl From<proto::$request> for request::Body {
                fn from(call: proto::$request) -> Self {
                    Self::$request(call)
                }
            }

            impl Call for proto::$request {
                type Output = proto::$output;
                const NEEDS_NUMBER: bool = $changes;

                fn output(body: reply::Body) -> Option<Self::Output> {
                    if let reply::Body::$variant(output) = body { Some(output) } else { None }
                }
            }
        )+

        impl request::Body {
            /// See [`Call::NEEDS_NUMBER`].
            pub const fn needs_number(&self) -> bool {
                match self { $(Self::$request(_) => $changes,)+ }
            }
        }
    };
}

calls! {
    OpenSession -> Opened(Opened), false;
    Beat -> Confirmed(Confirmed), false;
    CloseSession -> Done(Done), false;
    Allocate -> Extents(Extents), true;
    Release -> Done(Done), true;
    GetPart -> Part(Part), false;
    Put -> Stored(Stored), true;
    Delete -> Deleted(Deleted), true;
    LookUp -> Found(Found), false;
    List -> Page(Page), false;
    SetTags -> Stored(Stored), true;
    BeginUpload -> Upload(Upload), true;
    PutPart -> Done(Done), true;
    CompleteUpload -> Stored(Stored), true;
    AbortUpload -> Done(Done), true;
    ListParts -> Parts(Parts), false;
    GetBucket -> Bucket(BucketState), false;
    Configure -> Done(Done), true;
    CloseBucket -> Done(Done), true;
    Share -> Stored(Stored), true;
    Amend -> Stored(Stored), true;
    ListNotices -> Notices(Notices), false;
    DropNotices -> Done(Done), true;
    FindName -> Inode(Inode), false;
    GetInode -> Inode(Inode), false;
    MakeName -> Inode(Inode), true;
    Link -> Inode(Inode), true;
    Unlink -> Done(Done), true;
    Rename -> Done(Done), true;
    ListNames -> Names(Names), false;
    SetInode -> Inode(Inode), true;
    GetAttribute -> Data(Data), false;
    ListAttributes -> AttributeNames(AttributeNames), false;
    SetAttribute -> Inode(Inode), true;
    GetQuota -> Quota(Quota), false;
    SetQuota -> Quota(Quota), true;
    DescribeFiles -> Files(FilesState), false;
    GetContent -> Content(FileContent), false;
    TakeToken -> Content(FileContent), true;
    Publish -> Inode(Inode), true;
    ReleaseTokens -> Done(Done), true;
    Cut -> Cut(CutDone), true;
    Listen -> Recalls(Recalls), false;
    SetLock -> Inode(Inode), true;
    TestLock -> Lock(Lock), false;
    MakeUnnamed -> Inode(Inode), true;
    RenameOver -> Done(Done), true;
    ListLocks -> Locks(FileLocks), false;
    Evict -> Done(Done), false;
    TakeMapping -> Inode(Inode), true;
    KeepMapping -> Done(Done), false;
    ReleaseMapping -> Done(Done), true;
}
