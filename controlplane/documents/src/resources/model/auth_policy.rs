//! The parsed form of an AuthPolicy document.

use base::time::Nanos;
use http::Uri;
use routing::config::auth::{AcceptedIssuer, ApiKey, Auth, Basic, Forward, Issuer, Jwt};

use super::extension_filters::templates;
use super::filters::is_true;
use super::policy::{gateways, targets};
use super::{GatewayRef, Id, ModelReader, ServiceRef, Spanned, TargetRef, mesh};
use crate::resources::backend_url::BackendUrl;
use crate::resources::formats::duration;
use crate::resources::tree::Node;

const DEFAULT_TIMEOUT: Nanos = Nanos(5 * Nanos::SECOND.0);
/// Name suffixes of the headers in which forward authentication services return the user name.
const CONSUMER_HEADERS: [&str; 4] = ["user", "username", "user-id", "email"];

/// An AuthPolicy: the methods that authenticate the requests of its targets.
#[derive(Clone, Debug)]
pub struct AuthPolicy {
    /// The policy's namespace and name.
    pub id: Id,
    /// The routes that use the policy.
    pub targets: Vec<TargetRef>,
    /// The Gateways that use the policy.
    pub gateways: Vec<GatewayRef>,
    /// The Services whose sidecars enforce the policy.
    pub services: Vec<ServiceRef>,
    /// The policy's authentication methods.
    pub auth: Auth,
    /// The policy's references to Secrets.
    pub secrets: Vec<SecretRef>,
}

/// An AuthPolicy's reference to a Secret in its namespace.
#[derive(Clone, Debug)]
pub struct SecretRef {
    /// Field path for errors, such as `spec.basic.secretRef`.
    pub path: String,
    /// The Secret's name.
    pub name: Spanned<String>,
    /// Whether the policy uses the Secret's htpasswd file rather than its API keys.
    pub is_for_users: bool,
}

pub(super) fn read(id: Id, document: &Node, reader: &mut ModelReader<'_>) -> AuthPolicy {
    let spec = document.get("spec").unwrap_or(document);
    if ["jwt", "apiKey", "basic", "forward"].iter().all(|method| spec.get(method).is_none())
        && reader.misspelt.is_empty()
    {
        reader.error(spec.at, "spec: expected at least one of jwt, apiKey, basic and forward");
    }
    let secrets = secret_refs(spec, reader);
    let names = |is_for_users: bool| {
        let own = secrets.iter().filter(move |it| it.is_for_users == is_for_users);
        own.map(|it| format!("{}/{}", id.namespace, it.name.value))
    };
    let auth = Auth {
        policy: id.to_string(),
        is_optional: is_true(spec, "optional"),
        is_client_path_only: is_true(spec, "clientPathOnly"),
        jwt: spec.get("jwt").and_then(|node| read_jwt(node, reader)),
        api_key: spec.get("apiKey").map(|node| {
            reject_reserved("spec.apiKey.header", node.get("header"), reader);
            let header = text(node, "header").unwrap_or("X-Api-Key").into();
            ApiKey { secrets: names(false).collect(), header }
        }),
        basic: spec.get("basic").zip(names(true).next()).map(|(node, secret)| Basic {
            secret,
            realm: text(node, "realm").unwrap_or("corelane").into(),
        }),
        forward: spec.get("forward").and_then(|node| read_forward(node, reader)),
    };
    let references = items(spec, "targetRefs");
    AuthPolicy {
        targets: targets(references, reader),
        gateways: gateways(references, reader),
        services: mesh::service_refs(&id, document, "targetRefs", reader),
        id,
        auth,
        secrets,
    }
}

/// The settings of forward authentication with the service at `url`, and defaults for the rest.
///
/// # Errors
/// `url` is no URL with `http://`, `https://` or `h2c://`.
pub fn forward(url: &str, response_headers: Vec<String>) -> Result<Forward, String> {
    let parsed = absolute_url(url, &["http", "https", "h2c"]);
    let expected = || "expected a URL as in http://auth:4180/check, without credentials".to_owned();
    let (uri, scheme, host) = parsed.ok_or_else(expected)?;
    let origin = BackendUrl::parse(&format!("{scheme}://{host}"), false)?.name;
    let target = match uri.query() {
        Some(query) => format!("{}?{query}", uri.path()),
        None => uri.path().into(),
    };
    let names_consumer =
        |name: &&String| CONSUMER_HEADERS.iter().any(|it| name.to_ascii_lowercase().ends_with(it));
    let consumer_header = response_headers.iter().find(names_consumer).cloned();
    let timeout_ns = DEFAULT_TIMEOUT.0;
    Ok(Forward {
        origin,
        host,
        target,
        response_headers,
        consumer_header,
        timeout_ns,
        ..Forward::default()
    })
}

/// Parses a URL with one of these schemes, and also returns its scheme and authority.
fn absolute_url(url: &str, schemes: &[&str]) -> Option<(Uri, String, String)> {
    let uri: Uri = Some(url).filter(|url| url.is_ascii())?.parse().ok()?;
    let scheme = uri.scheme_str().filter(|scheme| schemes.contains(scheme))?.into();
    let authority = uri.authority().filter(|it| !it.as_str().contains('@'))?.to_string();
    Some((uri, scheme, authority))
}

fn text<'a>(node: &'a Node, field: &str) -> Option<&'a str> {
    node.get(field)?.text()
}

fn items<'a>(node: &'a Node, field: &str) -> &'a [Node] {
    node.get(field).map_or(&[], Node::items)
}

fn texts(node: &Node, field: &str) -> Vec<String> {
    items(node, field).iter().filter_map(Node::text).map(String::from).collect()
}

fn secret_refs(spec: &Node, reader: &ModelReader<'_>) -> Vec<SecretRef> {
    let single = |method: &str| {
        Some((
            format!("spec.{method}.secretRef"),
            spec.get(method)?.get("secretRef")?,
            method == "basic",
        ))
    };
    let list = spec.get("apiKey").map_or(&[][..], |it| items(it, "secretRefs")).iter().enumerate();
    let list = list.map(|(n, node)| (format!("spec.apiKey.secretRefs[{n}]"), node, false));
    let reference = |(path, node, is_for_users)| {
        Some(SecretRef { path, name: reader.is_valid(reader.text(node, "name"))?, is_for_users })
    };
    single("apiKey").into_iter().chain(list).chain(single("basic")).filter_map(reference).collect()
}

/// Reads the issuer at `path`. The fields that `node` lacks come from `jwt`, except for the keys
/// of an issuer that `jwt` names itself, which could otherwise sign for the others.
fn read_issuer(
    (path, node): (&str, &Node),
    jwt: &Node,
    reader: &mut ModelReader<'_>,
) -> Option<AcceptedIssuer> {
    let owner = |field| {
        let is_inherited = field != "jwksUri" || jwt.get("issuer").is_none();
        if node.get(field).is_none() && is_inherited { ("spec.jwt", jwt) } else { (path, node) }
    };
    let (name, jwks_uri) = (text(node, "issuer")?, text(owner("jwksUri").1, "jwksUri"));
    if absolute_url(jwks_uri.unwrap_or(name), &["http", "https"]).is_none() {
        let (field, advice) =
            if jwks_uri.is_some() { ("jwksUri", "") } else { ("issuer", "; or add jwksUri") };
        let (path, node) = owner(field);
        let problem = format!(
            "{path}.{field}: expected a URL with https:// or http://, without credentials{advice}"
        );
        reader.error(node.get(field)?.at, problem);
    }
    Some(AcceptedIssuer {
        issuer: Issuer { name: name.into(), jwks_uri: jwks_uri.map(String::from) },
        audiences: texts(owner("audiences").1, "audiences"),
    })
}

fn read_jwt(node: &Node, reader: &mut ModelReader<'_>) -> Option<Jwt> {
    let mut issuers = Vec::from_iter(read_issuer(("spec.jwt", node), node, reader));
    for (n, item) in items(node, "issuers").iter().enumerate() {
        let path = format!("spec.jwt.issuers[{n}]");
        let accepted = read_issuer((&path, item), node, reader)?;
        if issuers.iter().any(|it| it.issuer.name == accepted.issuer.name) {
            reader.error(item.at, format!("{path}.issuer: the policy already has this issuer"));
        }
        issuers.push(accepted);
    }
    issuers.first()?;
    Some(Jwt {
        issuers,
        clock_skew_us: text(node, "clockSkew").and_then(duration).map(|it| it.0 / 1_000),
        logged_claims: node.get("logClaims").map(|_| texts(node, "logClaims")),
    })
}

fn read_forward(node: &Node, reader: &mut ModelReader<'_>) -> Option<Forward> {
    for (n, name) in items(node, "responseHeaders").iter().enumerate() {
        reject_reserved(&format!("spec.forward.responseHeaders[{n}]"), Some(name), reader);
    }
    let timeout = text(node, "timeout").and_then(duration).unwrap_or(DEFAULT_TIMEOUT);
    if timeout == Nanos(0) {
        reader.error(node.get("timeout")?.at, "spec.forward.timeout: expected more than 0");
    }
    let url = node.get("url")?;
    let parsed = forward(url.text()?, texts(node, "responseHeaders"));
    let parsed =
        parsed.map_err(|it| reader.error(url.at, format!("spec.forward.url: {it}"))).ok()?;
    let consumer_header = text(node, "consumerHeader").map(String::from).or(parsed.consumer_header);
    let request_headers = templates("spec.forward", node, "requestHeaders", reader);
    if request_headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("via")) {
        reader.error(node.at, String::from("spec.forward.requestHeaders: Via detects loops"));
    }
    Some(Forward {
        consumer_header,
        request_headers,
        timeout_ns: timeout.0,
        passes_cookies: is_true(node, "passCookies"),
        is_client_path_only: is_true(node, "clientPathOnly"),
        ..parsed
    })
}

fn reject_reserved(path: &str, header: Option<&Node>, reader: &mut ModelReader<'_>) {
    if let Some(node) = header
        && let Some(name) = node.text()
        && routing::config::is_framing_header(name)
        // Earlier releases accept `Max-Forwards`, so stored policies may have it.
        && !name.eq_ignore_ascii_case("max-forwards")
    {
        reader.error(node.at, format!("{path}: {name} belongs to HTTP itself; use another header"));
    }
}
