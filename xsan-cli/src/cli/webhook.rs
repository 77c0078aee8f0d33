//! `xsan-cli webhook`: the targets for the notifications of buckets.

use std::path::PathBuf;

use clap::Subcommand;
use xsan_client::ControlClient;
use xsan_client::view::bucket::WebhookView;
use xsan_client::view::json;
use xsan_protocol::proto::Webhook;

use super::secret;
use crate::failure::{About, Failure};
use crate::text::{Text, table};

#[derive(Clone, Debug, Subcommand)]
pub enum WebhookCommand {
    /// Add a webhook, or change its URL and token
    #[command(
        after_help = "Example:\n  xsan-cli webhook set thumbnails https://app.example.org/events --token-file token"
    )]
    Set {
        /// Name of the webhook
        name: String,
        /// URL to which nodes post each notification
        url: String,
        /// File with a bearer token that they send along; - is standard input
        #[arg(long, value_name = "FILE")]
        token_file: Option<PathBuf>,
    },
    /// List webhooks, with the ARNs by which buckets name them
    #[command(after_help = "Example:\n  xsan-cli webhook list")]
    List,
    /// Delete a webhook, and the notifications that wait for it
    #[command(after_help = "Example:\n  xsan-cli webhook delete thumbnails")]
    Delete {
        /// Name of the webhook
        name: String,
    },
}

/// Runs a command, and returns its output.
pub async fn run(client: &ControlClient, command: WebhookCommand, as_json: bool) -> Result<String, Failure> {
    match command {
        WebhookCommand::Set { name, url, token_file } => {
            let webhook = Webhook {
                name,
                url,
                token: token_file.as_deref().map(secret::read).transpose()?.unwrap_or_default(),
            };
            let is_unchanged =
                client.ensure_webhook(webhook.clone()).await.about("webhook", &webhook.name)?;
            let view = WebhookView::of(&webhook);
            let text = format!("webhook {} set; buckets name it as {}", view.name, view.arn);
            Ok(super::change::reported(view, text, !is_unchanged, as_json))
        }
        WebhookCommand::List => {
            let webhooks = client.list_webhooks().await?;
            let views = Vec::from_iter(webhooks.iter().map(WebhookView::of));
            let row = |view: WebhookView| vec![view.name.to_owned(), view.url.to_owned(), view.arn];
            Ok(match views.is_empty() {
                _ if as_json => json(views),
                true => "no webhooks".to_owned(),
                false => table(&[Text("WEBHOOK"), Text("URL"), Text("ARN")], views.into_iter().map(row)),
            })
        }
        WebhookCommand::Delete { name } => {
            client.delete_webhook(&name).await.about("webhook", &name)?;
            Ok(if as_json {
                json(serde_json::json!({ "deleted": name }))
            } else {
                format!("webhook {name} deleted")
            })
        }
    }
}
