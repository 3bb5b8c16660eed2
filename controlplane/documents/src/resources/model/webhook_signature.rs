//! Reads the `signature` of the Enqueue filter.

use routing::config::enqueue::{
    HmacFormat, Signature, SignatureEncoding, SignatureScheme, SignedPart,
};

use super::ModelReader;
use super::filters::text;
use crate::resources::formats::HEADER;
use crate::resources::tree::Node;

const BODY: &str = "${body}";
const TIMESTAMP: &str = "${timestamp}";
/// The fields that describe a format.
const HMAC_FIELDS: [&str; 5] = ["header", "prefix", "encoding", "signedText", "timestampHeader"];

#[derive(Debug, thiserror::Error)]
enum FormatError {
    #[error("{0} needs the scheme HMAC")]
    UnusedField(&'static str),
    #[error("the scheme HMAC needs header")]
    NoHeader,
    #[error("signedText: expected ${{body}} once")]
    Body,
    #[error("signedText: expected ${{body}}, ${{timestamp}} or ${{header:NAME}}, not ${{{0}}}")]
    UnknownVariable(String),
    #[error("signedText: a ${{ has no closing brace")]
    Unclosed,
    // A time that is not signed would protect against no replay.
    #[error("timestampHeader and ${{timestamp}} in signedText need each other")]
    Timestamp,
}

/// `path` is that of the filter.
pub(super) fn read(path: &str, node: &Node, reader: &mut ModelReader<'_>) -> Option<Signature> {
    let name = node.get("scheme")?.text()?;
    let secret = text(node.get("secretRef")?, "name")?;

    let scheme = scheme(name, node)
        .map_err(|error| reader.error(node.at, format!("{path}.signature: {error}")))
        .ok()??;
    Some(Signature { scheme, secret, answers_challenge: name == "Slack" })
}

/// `None` for an unknown name, which the schema has reported.
fn scheme(name: &str, node: &Node) -> Result<Option<SignatureScheme>, FormatError> {
    let scheme = match name {
        "GitHub" => SignatureScheme::GitHub,
        "Stripe" => SignatureScheme::Stripe,
        "StandardWebhooks" => SignatureScheme::StandardWebhooks,
        "Shopify" => SignatureScheme::Hmac(shopify()),
        "Slack" => SignatureScheme::Hmac(slack()),
        "HMAC" => return Ok(Some(SignatureScheme::Hmac(hmac_format(node)?))),
        _ => return Ok(None),
    };

    match HMAC_FIELDS.into_iter().find(|field| node.get(field).is_some()) {
        Some(field) => Err(FormatError::UnusedField(field)),
        None => Ok(Some(scheme)),
    }
}

fn shopify() -> HmacFormat {
    HmacFormat {
        header: "x-shopify-hmac-sha256".into(),
        prefix: String::new(),
        encoding: SignatureEncoding::Base64,
        timestamp_header: None,
        before_body: Vec::new(),
        after_body: Vec::new(),
    }
}

fn slack() -> HmacFormat {
    let timestamp = "x-slack-request-timestamp";

    HmacFormat {
        header: "x-slack-signature".into(),
        prefix: "v0=".into(),
        encoding: SignatureEncoding::Hex,
        timestamp_header: Some(timestamp.into()),
        before_body: vec![
            SignedPart::Text("v0:".into()),
            SignedPart::Header(timestamp.into()),
            SignedPart::Text(":".into()),
        ],
        after_body: Vec::new(),
    }
}

fn hmac_format(node: &Node) -> Result<HmacFormat, FormatError> {
    let header_name = |field| text(node, field).map(|name| name.to_ascii_lowercase());
    let header = header_name("header").ok_or(FormatError::NoHeader)?;
    let timestamp_header = header_name("timestampHeader");

    let signed = text(node, "signedText").unwrap_or_else(|| BODY.into());
    let around_body = signed.split_once(BODY).filter(|(_, after)| !after.contains(BODY));
    let (before, after) = around_body.ok_or(FormatError::Body)?;
    if timestamp_header.is_some() && !signed.contains(TIMESTAMP) {
        return Err(FormatError::Timestamp);
    }

    Ok(HmacFormat {
        header,
        prefix: text(node, "prefix").unwrap_or_default(),
        encoding: match node.get("encoding").and_then(Node::text) {
            Some("Base64") => SignatureEncoding::Base64,
            _ => SignatureEncoding::Hex,
        },
        before_body: signed_parts(before, timestamp_header.as_deref())?,
        after_body: signed_parts(after, timestamp_header.as_deref())?,
        timestamp_header,
    })
}

fn signed_parts(
    mut rest: &str,
    timestamp_header: Option<&str>,
) -> Result<Vec<SignedPart>, FormatError> {
    let mut parts = Vec::new();

    while let Some((fixed, opened)) = rest.split_once("${") {
        let (variable, after) = opened.split_once('}').ok_or(FormatError::Unclosed)?;
        let header = match variable.strip_prefix("header:") {
            Some(name) if (HEADER.accepts)(name) => name,
            None if variable == "timestamp" => timestamp_header.ok_or(FormatError::Timestamp)?,
            _ => return Err(FormatError::UnknownVariable(variable.escape_debug().to_string())),
        };

        parts.push(SignedPart::Text(fixed.into()));
        parts.push(SignedPart::Header(header.to_ascii_lowercase()));
        rest = after;
    }

    parts.push(SignedPart::Text(rest.into()));
    Ok(parts)
}
