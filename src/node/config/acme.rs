//! The `--acme` flags, and startup of the thread that obtains certificates.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use controlplane::ControlPlane;
use net::acme::{AcmeSettings, DEFAULT_DIRECTORY, ExternalAccount};

use crate::node::config::listeners::default_of;
use crate::node::config::upstream_tls;
use crate::node::options::{Listen, ServeOptions, TLS};
use crate::node::signals::Orders;

/// The flags for automatic HTTPS.
#[derive(Clone, Debug, Args)]
pub(crate) struct AcmeOptions {
    /// Get and renew a certificate for each host name of the routes that has none, and redirect HTTP to
    /// HTTPS. Opens --https. You agree to the CA's terms of service, and it gets this contact address.
    #[arg(long = "acme", id = "acme", help_heading = TLS, value_name = "EMAIL", conflicts_with = "kubernetes", value_parser = email)]
    pub(crate) email: Option<String>,
    /// ACME directory of the CA.
    #[arg(long, help_heading = TLS, value_name = "URL", requires = "acme", default_value = DEFAULT_DIRECTORY, value_parser = directory)]
    acme_directory: String,
    /// PEM file with CA certificates for the connection to --acme-directory, in addition to the CAs of the system.
    #[arg(long, help_heading = TLS, value_name = "FILE", requires = "acme")]
    acme_ca: Option<PathBuf>,
    /// Shell command that sets and removes TXT records, which wildcard names need. It gets the arguments
    /// `present` or `cleanup`, the name of the record, and its value.
    #[arg(long, help_heading = TLS, value_name = "COMMAND", requires = "acme", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    acme_dns_hook: Option<String>,
    /// Key identifier for external account binding, which CAs such as ZeroSSL require.
    #[arg(long, help_heading = TLS, value_name = "ID", requires_all = ["acme", "acme_eab_key_file"], value_parser = clap::builder::NonEmptyStringValueParser::new())]
    acme_eab_kid: Option<String>,
    /// File with the MAC key of --acme-eab-kid, in base64url.
    #[arg(long, help_heading = TLS, value_name = "FILE", requires_all = ["acme", "acme_eab_kid"])]
    pub(crate) acme_eab_key_file: Option<PathBuf>,
}

fn email(text: &str) -> Result<String, &'static str> {
    let is_part = |part: &str| {
        !part.is_empty() && !part.contains(|c: char| c.is_whitespace() || "@,?:".contains(c))
    };
    let is_valid = text.split_once('@').is_some_and(|(user, host)| is_part(user) && is_part(host));
    is_valid.then(|| text.into()).ok_or("expected an email address, as in admin@example.com")
}

fn directory(text: &str) -> Result<String, &'static str> {
    let is_valid = |url: hyper::Uri| {
        matches!(url.scheme_str(), Some("https" | "http")) && url.host().is_some()
    };
    text.parse()
        .is_ok_and(is_valid)
        .then(|| text.into())
        .ok_or("expected a URL, as in https://ca.example.com/directory")
}

/// Returns the default `--https` address under `--acme`: the host of `--http`, with port 443 if
/// HTTP uses port 80, and 8443 otherwise.
pub(crate) fn https_default(http: Option<Listen>) -> SocketAddr {
    let http = default_of(http);
    SocketAddr::new(http.ip(), if http.port() == 80 { 443 } else { 8443 })
}

/// Builds the ACME settings from the flags; `None` without `--acme`.
pub(crate) fn settings(options: &ServeOptions) -> Option<AcmeSettings> {
    let flags = &options.acme;
    let binding = flags.acme_eab_kid.clone().zip(flags.acme_eab_key_file.clone());
    Some(AcmeSettings {
        email: flags.email.clone()?,
        directory: flags.acme_directory.clone(),
        trusted: upstream_tls::trusted_for("--acme-ca", flags.acme_ca.clone()),
        dns_hook: flags.acme_dns_hook.clone(),
        external_account: binding.map(|(key_id, key_file)| ExternalAccount { key_id, key_file }),
        has_http: options.http != Some(Listen::Off),
    })
}

/// Starts getting certificates, if the node has `--acme`. `directory` is the open data directory.
///
/// # Errors
/// Returns a one-line error message for the operator.
pub(crate) fn start(
    settings: Option<AcmeSettings>,
    plane: &Arc<ControlPlane>,
    directory: Option<PathBuf>,
    orders: &Orders,
) -> Result<(), String> {
    let Some(settings) = settings else { return Ok(()) };
    if directory.is_none() {
        tracing::warn!(
            "--acme: without a data directory, each start orders new certificates, and CAs limit those; \
             add --data-dir DIR"
        );
    }
    let names = orders.run(|reload| reload.certificates.acme_names())?;
    let orders = orders.clone();
    let serve = move |state| orders.run(|reload| reload.serve_acme(Some(state))).unwrap_or(false);
    let started = plane.start_acme(settings, directory, names, Box::new(serve));
    started.map_err(|error| format!("--acme: {error}"))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct Flags {
        #[command(flatten)]
        serve: ServeOptions,
    }

    fn parse(flags: &str) -> Result<ServeOptions, clap::Error> {
        Flags::try_parse_from(["corelane"].into_iter().chain(flags.split(' '))).map(|it| it.serve)
    }

    #[test]
    fn defaults_follow_the_http_address() {
        let options = parse("--acme a@example.com --http 0.0.0.0:80").unwrap();
        assert_eq!(options.acme.acme_directory, "https://acme-v02.api.letsencrypt.org/directory");
        assert_eq!(options.https_address(), "0.0.0.0:443".parse().ok());
        assert_eq!(options.resp_tls_address(), None);
        assert_eq!(
            parse("--acme a@example.com").unwrap().https_address(),
            "127.0.0.1:8443".parse().ok()
        );
    }

    #[test]
    fn wrong_flags_are_rejected() {
        for flags in [
            "--acme example.com",
            "--acme a@example.com --kubernetes",
            "--acme a@example.com --acme-eab-kid id",
            "--acme a@example.com --acme-eab-key-file key",
            "--acme-eab-kid id --acme-eab-key-file key",
            "--acme a@example.com --acme-directory ca.example.com",
            "--acme-directory https://ca.example.com",
            "--https 127.0.0.1:443",
        ] {
            assert!(parse(flags).is_err(), "{flags}");
        }
    }
}
