//! `corelane cluster token`, `tokens`, `revoke` and `export`.

use clap::{ArgGroup, Args};
use controlplane::api::{
    ExportRequest, Invitation, RevokeRequest, RevokeTokenRequest, RoleTokenRequest, TokenList,
    TokenState, TokenStatus,
};
use controlplane::table::table;
use documents::light_member::{InvalidName, MemberName, Right, Role, TokenParts, WorkerScope};

use super::error::CommandError;
use super::{Format, Server, error_message, show};
use crate::cli::namespace::{Namespace, local_name};
use crate::durations::{DurationError, whole_seconds};
use crate::node::options::label;
use crate::stdout::print_text;

const DAY: u64 = 86_400;
const DEFAULT_VALID_SECONDS: u64 = 365 * DAY;

const CERTIFICATES_STAY: &str =
    "their certificates stay valid for up to 72 hours, or until `corelane cluster rotate` is done";
const SHARE_UNSUPPORTED: &str = "--share: the node runs an earlier release; upgrade it first";

/// Flags of `corelane cluster token`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("role").args(["service", "worker"])))]
pub(super) struct TokenOptions {
    /// Create a token for the sidecars of this service.
    #[arg(long, value_name = "[NAMESPACE/]NAME", value_parser = member)]
    service: Option<String>,
    /// Create a token for workers. `cluster revoke` takes the name, which is `worker` by default.
    #[arg(long, value_name = "NAME", num_args = 0..=1, default_missing_value = "worker")]
    worker: Option<MemberName>,
    /// Let the workers run only jobs of this namespace. Can be repeated. Default: all namespaces.
    /// With --service, the namespace of the service.
    #[arg(short = 'n', long, value_name = "NAMESPACE", requires = "role", value_delimiter = ',', value_parser = namespace)]
    namespace: Vec<String>,
    /// Give the workers this label, and forbid all others. Can be repeated. Default: they choose their own.
    #[arg(long, value_name = "NAME=VALUE", requires = "worker", conflicts_with = "service", value_parser = label)]
    label: Vec<(String, String)>,
    /// Time for which sidecars or workers can start with the token, such as 90s, 10m, 12h or 30d.
    /// Default: 365d.
    #[arg(long, value_name = "DURATION", requires = "role", value_parser = seconds)]
    valid: Option<u64>,
    /// SPIFFE trust domain of the cluster. Only the first token with a role can set it. Default: that of
    /// `serve --trust-domain`, or a random one.
    #[arg(long, value_name = "DOMAIN", requires = "role")]
    trust_domain: Option<String>,
    /// Print only TOKEN@HOST:PORT.
    #[arg(short = 'q', long)]
    quiet: bool,
    #[command(flatten)]
    server: Server,
}

/// Flags of `corelane cluster tokens`.
#[derive(Debug, Args)]
pub(super) struct ListOptions {
    /// Output format.
    #[arg(short = 'o', long = "output", value_name = "FORMAT", value_enum, default_value_t = Format::Table)]
    output: Format,
    #[command(flatten)]
    server: Server,
}

/// Flags of `corelane cluster revoke`.
#[derive(Debug, Args)]
pub(super) struct RevokeOptions {
    /// Name of the service or of the workers.
    #[arg(value_name = "[NAMESPACE/]NAME", value_parser = member, required_unless_present = "id")]
    name: Option<String>,
    /// End only the token with this ID, which `cluster tokens` lists.
    #[arg(long, value_name = "ID", conflicts_with_all = ["name", "share"])]
    id: Option<String>,
    #[command(flatten)]
    namespace: Namespace,
    /// End only this right of the tokens of cluster/NAME: `limits` or `keys`.
    #[arg(long, value_name = "RIGHT", value_delimiter = ',')]
    share: Vec<Right>,
    #[command(flatten)]
    server: Server,
}

/// Flags of `corelane cluster export`.
#[derive(Debug, Args)]
pub(super) struct ExportOptions {
    /// Name of this cluster in the others, for `failover`, `sharedWith` and `standbyOf`. `cluster revoke cluster/NAME` ends the document's
    /// token.
    name: String,
    /// Give the token this right: `limits`, or `keys` for a standby. The document is then a secret.
    #[arg(long, value_name = "RIGHT", value_delimiter = ',')]
    share: Vec<Right>,
    #[command(flatten)]
    server: Server,
}

pub(super) fn export(ExportOptions { name, share, server }: &ExportOptions) -> Result<(), String> {
    let request = ExportRequest { name: name.clone(), share: share.clone() };
    let document: serde_json::Value =
        server.client()?.post("/api/v1/cluster/export", &request).map_err(error_message)?;
    let token = document["spec"]["token"].as_str().and_then(TokenParts::decode);
    if !share.is_empty() && token.is_none_or(|token| token.claims.rights.is_empty()) {
        return Err(SHARE_UNSUPPORTED.into());
    }
    print_text(&show::yaml_of(&document)?)
}

pub(super) fn token(options: &TokenOptions) -> Result<(), String> {
    let scope = WorkerScope {
        namespaces: options.namespace.clone(),
        labels: options.label.iter().cloned().collect(),
    };
    let (command, role) = match (&options.service, &options.worker) {
        (Some(name), _) => ("sidecar", Some((Role::Service, service(name, &options.namespace)?))),
        (_, Some(name)) => ("worker", Some((Role::Worker(scope), name.clone()))),
        (None, None) => ("serve", None),
    };
    let client = options.server.client()?;
    let invited = match role {
        Some((role, name)) => {
            let request = RoleTokenRequest {
                role,
                name,
                valid_seconds: Some(options.valid.unwrap_or(DEFAULT_VALID_SECONDS)),
                trust_domain: options.trust_domain.clone(),
            };
            client.post("/api/v1/cluster/role-token", &request)
        }
        None => client.post("/api/v1/cluster/token", &()),
    };
    let Invitation { join, note } = invited.map_err(error_message)?;
    if let Some(note) = note {
        eprintln!("corelane: note: {note}");
    }
    print_text(&match options.quiet {
        true => format!("{join}\n"),
        false => format!("corelane {command} --join {join}\n"),
    })
}

pub(super) fn list(options: &ListOptions) -> Result<String, CommandError> {
    let list: TokenList = options.server.connect()?.get("/api/v1/cluster/tokens")?;

    show::formatted(&list, options.output, |list| {
        let head = ["ID", "ROLE", "NAME", "CREATED", "EXPIRES", "STATE"].map(String::from);
        let rows = std::iter::once(head.to_vec()).chain(list.items.iter().map(row));
        table(&rows.collect::<Vec<_>>())
    })
}

fn row(token: &TokenStatus) -> Vec<String> {
    let time = |seconds: Option<u64>| {
        let at = seconds.and_then(|it| jiff::Timestamp::from_second(it.try_into().ok()?).ok());
        at.map_or_else(|| "never".into(), |at| at.to_string())
    };
    let state = match token.state {
        TokenState::Valid => "valid",
        TokenState::Expired => "expired",
        TokenState::Replaced => "replaced",
        TokenState::Revoked => "revoked",
    };

    vec![
        token.id.clone(),
        token.role.clone(),
        token.name.to_string(),
        time(Some(token.created)),
        time(token.expires),
        state.into(),
    ]
}

fn revoke_by_id(server: &Server, id: &str) -> Result<String, CommandError> {
    let request = RevokeTokenRequest { id: id.into() };
    server.connect()?.post::<()>("/api/v1/cluster/tokens/revoke", &request)?;

    Ok(format!("token {id} is revoked, and its members stop; {CERTIFICATES_STAY}\n"))
}

pub(super) fn revoke(options: &RevokeOptions) -> Result<(), String> {
    let RevokeOptions { name, id, namespace, share, server } = options;
    let name = match (name, id) {
        (_, Some(id)) => return print_text(&revoke_by_id(server, id)?),
        (Some(name), None) => name,
        (None, None) => return Err("give a name or --id".into()),
    };

    let name = namespace.qualify(name)?.parse::<MemberName>().map_err(|error| error.to_string())?;
    let request = RevokeRequest { name: name.clone(), share: share.clone() };
    let client = server.client()?;
    if !share.is_empty() {
        // An earlier release would ignore the rights, and revoke the whole tokens.
        let api: serde_json::Value = client.get("/api/v1/openapi.json").map_err(error_message)?;
        api.pointer("/components/schemas/RevokeRequest/properties/share")
            .ok_or(SHARE_UNSUPPORTED)?;
    }
    client.post::<()>("/api/v1/cluster/revoke", &request).map_err(error_message)?;
    if !share.is_empty() {
        let line = |right| format!("the tokens of {name} no longer share {right}\n");
        return print_text(&share.iter().map(line).collect::<String>());
    }
    print_text(&format!(
        "the tokens of {name} are revoked, and its members stop; {CERTIFICATES_STAY}\n"
    ))
}

/// Checks the namespace of a member. Unlike that of a document, it is one DNS label, without dots.
fn namespace(text: &str) -> Result<String, &'static str> {
    let name = MemberName::new(text, "worker");
    name.map(|_| text.into())
        .map_err(|_| "expected at most 63 lowercase letters, digits and dashes")
}

fn seconds(text: &str) -> Result<u64, DurationError> {
    Some(whole_seconds(text)?).filter(|seconds| *seconds > 0).ok_or(DurationError::TooShort(1))
}

/// Checks a member's name. It stays text, since `-n` may still add its namespace.
fn member(text: &str) -> Result<String, InvalidName> {
    text.parse::<MemberName>().map(|_| text.into())
}

/// The service of `--service`, in the namespace of `-n`.
fn service(name: &str, namespaces: &[String]) -> Result<MemberName, String> {
    let parsed = match namespaces {
        [] => name.parse(),
        [namespace] => MemberName::new(namespace, local_name(namespace, name)?),
        _ => return Err("a service has only one namespace".into()),
    };
    parsed.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::seconds;

    #[test]
    fn durations_need_units() {
        assert_eq!(seconds("1h30m"), Ok(5_400));
        assert_eq!(seconds("2d"), Ok(172_800));
        for text in ["", "5", "0s", "-1s", "1é", "s", "5ms"] {
            assert!(seconds(text).is_err(), "{text}");
        }
    }
}
