//! `xsan-cli page`: links to the web page, and the files for a scraper.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde_json::json;
use xsan_client::ControlClient;
use xsan_common::logging::output::note;
use xsan_protocol::error::Code;
use xsan_trust::{certificates, write_private};

use super::values::interval;
use crate::failure::Failure;
use crate::text::{now_unix_ms, time};

pub const HELP: &str = "Examples:\n  xsan-cli page\n  \
    xsan-cli --credentials prometheus.xsan page --expires 365d --out /etc/prometheus/xsan\n\n\
    In a secure cluster, each link has a ticket with your role. Keep it secret.\n\
    It ends at its time, or with your credentials. One of root on a node lasts a day at most.";

#[derive(Clone, Debug, clap::Args)]
pub struct PageOptions {
    /// Lifetime of the ticket
    #[arg(long, value_name = "TIME", default_value = "12h", value_parser = interval)]
    expires: Duration,
    /// Write the files ticket and authority.pem to this directory, and print a job for Prometheus instead of links
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

pub async fn run(client: &ControlClient, options: PageOptions, as_json: bool) -> Result<String, Failure> {
    let status = client.cluster_status().await?;
    let pages =
        Vec::from_iter(status.nodes.iter().map(|node| node.page.as_str()).filter(|page| !page.is_empty()));
    if pages.is_empty() {
        return Err(Failure::Host {
            code: Code::NotFound,
            object: format!("cluster {}", status.cluster_id),
            message: "no node serves the page".to_owned(),
            remedy: "follow xsan-cli health; a node needs release 0.3.0, and a web.port other than 0"
                .to_owned(),
        });
    }
    let end = SystemTime::now().checked_add(options.expires).unwrap_or_else(SystemTime::now);
    let ticket = client.dialer().await.ticket(end);
    let expires = ticket.as_ref().map(|ticket| ticket.expires_unix_ms);
    let wanted = now_unix_ms().saturating_add(options.expires.as_millis() as u64);
    if let Some(end) = expires.filter(|end| end + 60_000 < wanted) {
        note(format_args!("note: without credentials, the ticket lasts only until {}", time(end)));
    }
    let text = ticket.map(|ticket| ticket.text);
    if let Some(directory) = &options.out {
        return for_scraper(client, directory, &pages, text.as_deref(), as_json).await;
    }
    let ending = text.as_ref().map_or_else(String::new, |text| format!("#ticket={text}"));
    let links = Vec::from_iter(pages.iter().map(|page| format!("{page}{ending}")));
    if as_json {
        return Ok(format!("{:#}", json!({ "links": links, "ticket": text, "expires_unix_ms": expires })));
    }
    let until = expires.map_or_else(String::new, |end| format!(" They have your role until {}.", time(end)));
    note(format_args!("Every node shows the whole cluster. Open one of these links.{until}"));
    Ok(links.join(if text.is_some() { "\n\n" } else { "\n" }))
}

async fn for_scraper(
    client: &ControlClient,
    directory: &Path,
    pages: &[&str],
    ticket: Option<&str>,
    as_json: bool,
) -> Result<String, Failure> {
    let places = pages.iter().filter_map(|page| page.trim_end_matches('/').split_once("://"));
    let (schemes, targets): (Vec<_>, Vec<_>) = places.unzip();
    let mut job =
        json!({ "job_name": "xsan", "scheme": schemes.first(), "static_configs": [{ "targets": targets }] });
    if let Some(ticket) = ticket {
        let write = |name: &str, content: &str| {
            let path = std::path::absolute(directory.join(name)).unwrap_or_else(|_| directory.join(name));
            let written =
                std::fs::create_dir_all(directory).and_then(|()| write_private(&path, content.as_bytes()));
            let path = path.display().to_string();
            written.map(|()| path.clone()).map_err(|source| Failure::Secret { path, source })
        };
        job["authorization"] = json!({ "credentials_file": write("ticket", ticket)? });
        job["tls_config"] =
            json!({ "ca_file": write("authority.pem", &certificates::to_pem(&client.authority().await?))? });
        note(format_args!(
            "Only you can read the files in {}. Give them to the user of Prometheus.",
            directory.display()
        ));
    }
    // JSON is YAML.
    let lines = job.as_object().into_iter().flatten().map(|(name, value)| format!("{name}: {value}"));
    Ok(if as_json {
        format!("{job:#}")
    } else {
        format!("scrape_configs:\n  - {}", Vec::from_iter(lines).join("\n    "))
    })
}
