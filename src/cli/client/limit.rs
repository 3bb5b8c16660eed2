//! `corelane limit`: explains rate limits, and shows and resets their buckets.

use clap::{Args, Subcommand};
use controlplane::admin::limits::{
    BucketRequest, BucketStatus, CHECK, CountedBy, EXPLAIN, Guarantee, RESET, RejectedBuckets, TOP,
    TopRequest,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Format, Server, error_message, show, token_file};
use crate::stdout::print_text;

/// Flags of `corelane limit`.
#[derive(Debug, Args)]
pub(crate) struct LimitOptions {
    #[command(subcommand)]
    command: LimitCommand,
}

#[derive(Debug, Subcommand)]
enum LimitCommand {
    /// Print the most that a limit admits: normally, after a node loss, and in a partition.
    Explain {
        /// Name of the limit. It is unique across namespaces.
        name: String,
        #[command(flatten)]
        common: Common,
    },
    /// List the buckets with the most rejections at one node.
    Top {
        /// Number of buckets.
        #[arg(long, default_value_t = 20)]
        count: usize,
        #[command(flatten)]
        common: Common,
    },
    /// Show one bucket without taking a token.
    Get(Bucket),
    /// Make one bucket full again.
    Reset(Bucket),
}

/// The flags that select the node and the output format.
#[derive(Debug, Args)]
pub(crate) struct Common {
    /// Output format.
    #[arg(short = 'o', long = "output", value_name = "FORMAT", value_enum, default_value_t = Format::Table)]
    output: Format,
    #[command(flatten)]
    server: Server,
}

#[derive(Debug, Args)]
struct Bucket {
    /// Name of the limit, or of a bucket as `limit top` prints it. It is unique across namespaces.
    name: String,
    /// One value for each part of the limit's key.
    #[arg(value_name = "VALUE")]
    key: Vec<String>,
    #[command(flatten)]
    common: Common,
}

impl Common {
    /// Sends a POST request with the node's admin token. Unlike documents, rate limit buckets can
    /// be changed under `--config`.
    pub(super) fn post_with_token<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T, String> {
        let client = self.server.client()?;
        client.post_with(token_file(&client)?, path, body).map_err(error_message)
    }

    pub(super) fn print<T: Serialize>(
        &self,
        value: &T,
        table: fn(&T) -> String,
    ) -> Result<(), String> {
        print_text(&match self.output {
            Format::Table => table(value),
            Format::Yaml => show::yaml_of(value)?,
            Format::Json => show::json_of(value)?,
        })
    }
}

impl Bucket {
    fn request(&self) -> BucketRequest {
        BucketRequest {
            limit: self.name.clone(),
            key: self.key.clone(),
            cost: Some(0),
            ..BucketRequest::default()
        }
    }
}

/// Runs `corelane limit`.
pub(crate) fn limit(options: &LimitOptions) -> Result<(), String> {
    match &options.command {
        LimitCommand::Explain { name, common } => {
            if !name.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c)) {
                return Err(format!("'{}' is not the name of a limit", name.escape_debug()));
            }
            let guarantee = common.server.client()?.get(&format!("{EXPLAIN}?name={name}"));
            common.print(&guarantee.map_err(error_message)?, guarantee_text)
        }
        LimitCommand::Top { count, common } => {
            common.print(&common.post_with_token(TOP, &TopRequest { count: *count })?, top_text)
        }
        LimitCommand::Get(bucket) => {
            let status = bucket.common.server.client()?.post_with(None, CHECK, &bucket.request());
            let status: BucketStatus = status.map_err(error_message)?;

            report_sidecars(&status, "shown")?;
            bucket.common.print(&status, bucket_text)
        }
        LimitCommand::Reset(bucket) => {
            let status: BucketStatus = bucket.common.post_with_token(RESET, &bucket.request())?;

            report_sidecars(&status, "reset")?;
            bucket.common.print(&status, bucket_text)
        }
    }
}

/// Fails if only sidecars count the bucket, and warns if they count beside the nodes.
fn report_sidecars(status: &BucketStatus, action: &str) -> Result<(), String> {
    let Some(counted_by) = status.counted_by else { return Ok(()) };

    let message = format!(
        "each instance counts {} in its own sidecar, and those buckets cannot be {action} from here; \
         with `scope: cluster` the nodes count for all",
        status.bucket
    );
    match counted_by {
        CountedBy::Sidecars => return Err(message),
        CountedBy::NodesAndSidecars => eprintln!("warning: {message}"),
    }
    Ok(())
}

fn guarantee_text(
    Guarantee { summary, normal, node_loss, partition, notes }: &Guarantee,
) -> String {
    let notes = notes.join("\n");
    format!(
        "{summary}\n\nnormal operation:   {normal}\nafter a node loss:  {node_loss}\n\
         in a partition:     {partition}\n\n{notes}\n"
    )
}

fn top_text(top: &RejectedBuckets) -> String {
    let rows = top.items.iter().map(|item| format!("{:>10}  {}\n", item.rejected, item.bucket));
    format!("  REJECTED  BUCKET\n{}", rows.collect::<String>())
}

fn bucket_text(
    BucketStatus { bucket, limit, remaining, reset_after_ms, .. }: &BucketStatus,
) -> String {
    format!("{bucket}: {remaining} of {limit} left, full in {} s\n", reset_after_ms.div_ceil(1_000))
}
