//! `corelane purge`: removes responses from the HTTP caches of all nodes.

use clap::{ArgGroup, Args};
use controlplane::admin::purge::{PURGE, PurgeReport, PurgeRequest};

use super::limit::Common;

/// Flags of `corelane purge`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("responses").required(true))]
pub(crate) struct PurgeOptions {
    /// URL whose responses are removed, as in example.com/page. Its scheme and port do not matter.
    #[arg(group = "responses")]
    url: Option<String>,
    /// Remove the responses whose URLs begin with this one.
    #[arg(long, group = "responses", value_name = "URL")]
    prefix: Option<String>,
    /// Remove the responses that list this tag in Surrogate-Key or Cache-Tag.
    #[arg(long, group = "responses")]
    tag: Option<String>,
    #[command(flatten)]
    common: Common,
}

/// Runs `corelane purge`.
pub(crate) fn purge(PurgeOptions { url, prefix, tag, common }: PurgeOptions) -> Result<(), String> {
    let request = url
        .map(PurgeRequest::Url)
        .or(prefix.map(PurgeRequest::Prefix))
        .or(tag.map(PurgeRequest::Tag));
    common.print(&common.post_with_token(PURGE, &request)?, text)
}

fn text(PurgeReport { purged, nodes }: &PurgeReport) -> String {
    let plural = |is_one: bool| if is_one { "" } else { "s" };
    format!(
        "purged {purged} response{} on {nodes} node{}\n",
        plural(*purged == 1),
        plural(*nodes == 1)
    )
}
