//! Serves the API on a Unix socket, so that tools without an address find the node of their host.
//!
//! Every user may connect, as to the node's port. Of several nodes on one host, the first has the socket.
//! In a secure cluster, root, the node's user and the group `xsan` are operators there.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tokio::net::{UnixListener, UnixStream};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use xsan_common::host::accounts;
use xsan_control_runtime::socket::bind;
use xsan_protocol::proto::Role;
use xsan_rpc::{Roles, Stream};
use xsan_trust::{Proof, pass};

use super::Context;
use crate::dispatch;

/// Serves until the task is dropped. A node that cannot have the socket runs without it.
pub async fn serve(path: PathBuf, context: Context) {
    let served = async {
        let (_lock, listener) = listen(&path)?;
        let server = Server::builder()
            .max_concurrent_streams(xsan_rpc::listen::STREAMS_MAX)
            .layer(Roles(context.security.guard()))
            .add_service(dispatch::service(&context));
        let connections = UnixListenerStream::new(listener)
            .map(|stream| stream.and_then(identify).map(|stream| stream.watched(&context.security.trust)));
        let serving = async { server.serve_with_incoming(connections).await.map_err(io::Error::other) };
        tokio::try_join!(serving, announce_passes(&path, &context))
    };
    if let Err(error) = served.await {
        tracing::info!(path = %path.display(), %error, "tools on this host need --address to reach this node");
    }
}

/// The lock keeps a second node from replacing the socket.
fn listen(path: &Path) -> io::Result<(File, UnixListener)> {
    fs::create_dir_all(path.parent().expect("the path has a directory"))?;
    let lock = File::create(path.with_extension("lock"))?;
    lock.try_lock().map_err(|_| io::Error::other("another node has the socket"))?;
    let listener = bind(path)?;
    fs::set_permissions(path, Permissions::from_mode(0o666))?;
    Ok((lock, listener))
}

fn identify(stream: UnixStream) -> io::Result<Stream> {
    let user = stream.peer_cred()?;
    let role = if accounts::is_operator(&stream) { Role::Operator } else { Role::Stranger };
    Ok(Stream::local(stream, Proof::Local { name: accounts::user_name(user.uid()), role }))
}

/// Tools ask for a pass only while the mark exists. So an open cluster costs them no call.
async fn announce_passes(socket: &Path, context: &Context) -> io::Result<()> {
    let mark = pass::mark_of(socket);
    if context.security.trust.view().key().is_none() {
        // A mark of an earlier cluster only costs that call.
        let _ = fs::remove_file(&mark);
        context
            .handle
            .watch_state()
            .wait_for(|state| state.roster().dials_tls())
            .await
            .map_err(io::Error::other)?;
    }
    File::create(mark).map(drop)
}
