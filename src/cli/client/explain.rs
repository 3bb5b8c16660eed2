//! `corelane explain request`: shows what a node would do with a request.

use std::net::IpAddr;

use clap::Subcommand;
use controlplane::admin::explain::{EXPLAIN_REQUEST, RequestExplanation, RequestToExplain};

use super::limit::Common;

/// The subcommands of `corelane explain`.
#[derive(Debug, Subcommand)]
pub(crate) enum ExplainCommand {
    /// Show which route, authentication, access rule, limits, filters and backend a request gets at a
    /// running node, and why. Nothing is sent, and no token is taken.
    Request {
        /// Method, such as GET.
        method: String,
        /// URL, as in http://shop.example.com/cart.
        url: String,
        /// Header, as in 'X-Api-Key: abc'. Can be repeated.
        #[arg(short = 'H', long = "header", value_name = "HEADER")]
        headers: Vec<String>,
        /// Address of the client.
        #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1")]
        client: IpAddr,
        #[command(flatten)]
        common: Common,
    },
}

/// Runs `corelane explain request`.
pub(crate) fn explain(command: ExplainCommand) -> Result<(), String> {
    let ExplainCommand::Request { method, url, headers, client, common } = command;
    let request = RequestToExplain { method, url, headers, client: Some(client) };
    common.print(&common.post_with_token(EXPLAIN_REQUEST, &request)?, text)
}

fn text(explanation: &RequestExplanation) -> String {
    let (mut text, mut previous) = (String::new(), "");
    let steps = explanation.steps.iter().map(|step| (&*step.phase, &step.text));
    for (phase, line) in steps.chain([("result", &explanation.result)]) {
        let is_new = std::mem::replace(&mut previous, phase) != phase;
        text += &format!("{:16}{line}\n", if is_new { phase } else { "" });
    }
    text
}
