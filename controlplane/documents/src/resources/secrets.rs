//! Recognises secrets by the names of headers, variables and query parameters.

use super::listed::MASK;

/// Parts of names whose values are secrets.
const SECRET_PARTS: [&str; 13] = [
    "authorization",
    "cookie",
    "api-key",
    "apikey",
    "access-key",
    "auth-key",
    "private-key",
    "credential",
    "password",
    "passwd",
    "passphrase",
    "secret",
    "token",
];
/// Name suffixes that mark a value as secret, but only in jobs. In routes they would also hide
/// harmless headers such as `X-Shard-Key`.
const JOB_SECRET_SUFFIXES: [&str; 7] = ["auth", "dsn", "key", "pass", "pw", "sig", "signature"];

/// Whether the value of a header or parameter with this name is a secret.
pub(super) fn is_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase().replace('_', "-");
    SECRET_PARTS.iter().any(|part| name.contains(part))
}

/// Whether a job's variable, header or query parameter with this name is a secret.
pub(super) fn is_job_secret(name: &str) -> bool {
    let last = name.rsplit(['-', '_', '.']).next().unwrap_or_default();
    is_secret(name) || JOB_SECRET_SUFFIXES.iter().any(|suffix| last.eq_ignore_ascii_case(suffix))
}

/// Masks the password and the secret query parameters of a URL. Other texts stay as they are.
pub(super) fn mask_url(text: &str) -> String {
    let Some((scheme, rest)) = text.split_once("://") else { return text.into() };
    let (authority, rest) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
    let with_password =
        authority.rsplit_once('@').and_then(|(user, host)| Some((user.split_once(':')?.0, host)));
    let authority = with_password
        .map_or_else(|| authority.into(), |(user, host)| format!("{user}:{MASK}@{host}"));
    let Some((path, query)) = rest.split_once('?') else {
        return format!("{scheme}://{authority}{rest}");
    };
    let parameters = query.split('&').map(|parameter| match parameter.split_once('=') {
        Some((name, _)) if is_job_secret(name) => format!("{name}={MASK}"),
        _ => parameter.into(),
    });
    format!("{scheme}://{authority}{path}?{}", parameters.collect::<Vec<_>>().join("&"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::resources::listed::{has_mask, mask_document};

    #[test]
    fn secrets_of_jobs_are_masked_and_cannot_be_applied() {
        let job = |secret: &str| {
            json!({"spec": {
                "command": {"env": {"API_KEY": secret, "DB_PASS": secret, "KEYBOARD": "us", "DATABASE_URL": format!("pg://shop:{secret}@db:5432/shop")}},
                "http": {"headers": {"X-Auth-Key": secret}, "url": format!("http://a/b?day=1&token={secret}&X-Amz-Signature={secret}")},
            }})
        };
        let mut document = job("hunter2");
        assert!(!has_mask(&document.to_string()));
        mask_document(&mut document);
        assert_eq!(document, job("***"));
        for field in ["/spec/http/url", "/spec/command/env/DATABASE_URL"] {
            assert!(has_mask(&document.pointer(field).unwrap().to_string()), "{field}");
        }
    }
}
