//! The exports of a volume by NVMe, which take the place of its lock.
//!
//! A host that is connected keeps its export. That of an absent host ends when the volume is needed, which fences it.

use xsan_client::ControlClient;
use xsan_client::view::nvme::HostView;

use crate::error::Result;

/// Ends the exports to absent hosts, and returns the names of the connected ones. `own` is left out.
pub async fn end_absent(client: &ControlClient, volume: &str, own: Option<&str>) -> Result<Vec<String>> {
    let (hosts, mut connected) = (client.list_nvme_hosts().await?, Vec::new());
    for host in
        hosts.iter().map(HostView::of).filter(|host| Some(host.name) != own && host.volumes.contains(&volume))
    {
        if host.active.is_some() {
            connected.push(host.name.to_owned());
        } else {
            tracing::warn!("host {} is not connected, and loses {volume}", host.name);
            client.unexport_volume(volume, host.name).await?;
        }
    }
    Ok(connected)
}
