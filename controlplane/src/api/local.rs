//! Serves the API on a Unix socket, so that tools without an address find the node of their host.
//!
//! Every user may connect, as to the node's port. Of several nodes on one host, the first has the socket.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server;
use xsan_protocol::proto::cluster_server::ClusterServer;

use super::Context;
use crate::link::server::bind;

/// Serves until the task is dropped. A node that cannot have the socket runs without it.
pub async fn serve(path: PathBuf, context: Context) {
    let served = async {
        let (_lock, listener) = listen(&path)?;
        let server = Server::builder().add_service(ClusterServer::new(context));
        server.serve_with_incoming(UnixListenerStream::new(listener)).await.map_err(io::Error::other)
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
