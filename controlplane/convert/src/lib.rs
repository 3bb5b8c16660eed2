//! `corelane convert`: the documents and flags that replace an nginx or Caddy configuration.
//! `ratelimit` converts the files of Envoy's rate limit service, which have no sites.
//!
//! ```text
//! nginx, caddy --> model: ordered rules for each port and host --> precedence --> documents
//! ```

#![forbid(unsafe_code)]

mod access_log;
mod arguments;
mod caddy;
mod conditions;
mod continuations;
mod documents;
mod encoded;
mod fastcgi;
mod file_root;
mod filters;
mod header_filters;
mod headers;
mod includes;
mod loops;
mod model;
mod nginx;
mod path_change;
mod path_set;
mod policies;
mod precedence;
mod ratelimit;
mod received;
mod regex;
mod report;
mod routes;
mod services;
mod steps;
mod text;
mod trust;
mod yaml;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};

use model::{AccessList, Matcher, Rule};
pub use ratelimit::RatelimitError;
pub use report::SyntaxError;
use report::{Report, Unsupported, unsupported};

/// Arguments of `corelane convert`.
#[derive(Debug, Args)]
pub struct ConvertOptions {
    /// The server whose configuration it is.
    #[arg(value_enum)]
    server: Server,
    /// A whole configuration, or the file of one site; - for standard input. Included files are read, too.
    /// `ratelimit` takes several files, and merges those of one domain.
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Server {
    /// The syntax of nginx.conf.
    Nginx,
    /// A Caddyfile.
    Caddy,
    /// A domain file of Envoy's rate limit service (envoyproxy/ratelimit).
    Ratelimit,
}

/// The result of a conversion.
#[derive(Debug)]
pub struct Conversion {
    /// The documents, as YAML.
    pub documents: String,
    /// The number of directives that change behaviour and are not converted.
    pub unconverted: usize,
}

/// The reason why a file gives no documents at all.
#[derive(Debug, thiserror::Error)]
pub enum ConvertError {
    /// The file cannot be read, for the reason in the second field.
    #[error("{}: {}", .0.display(), .1)]
    Unreadable(PathBuf, String),
    /// The original server would reject the file, too.
    #[error(transparent)]
    Syntax(#[from] SyntaxError),
    /// The file defines no site.
    #[error("{}: there is no site to convert", .0.display())]
    NoSite(PathBuf),
    /// Several files are given for a server that has one main file.
    #[error("nginx and caddy take one file, which may include others")]
    SeveralFiles,
    /// Envoy's rate limit service would reject a file, or there is no limit.
    #[error(transparent)]
    Ratelimit(#[from] RatelimitError),
}

/// Converts a file, and prints everything that was not converted to standard error.
///
/// # Errors
/// If the file is invalid or has no site.
pub fn run(ConvertOptions { server, files }: &ConvertOptions) -> Result<Conversion, ConvertError> {
    let convert = match server {
        Server::Nginx => nginx::convert,
        Server::Caddy => caddy::convert,
        Server::Ratelimit => return ratelimit::run(files),
    };
    let [file] = &files[..] else { return Err(ConvertError::SeveralFiles) };

    let report = Report::default();
    let mut converted = convert(file, &read(file)?, &report)?;
    converted.settle_trust(&report);
    converted.report_loops(&report);
    let (notes, errors) = (report.notes.take(), report.errors.take());
    for (line, text) in notes.iter().chain(&errors) {
        eprintln!("{line}: {text}");
    }
    if converted.sites.is_empty() {
        return Err(ConvertError::NoSite(file.clone()));
    }
    Ok(Conversion { documents: documents::write(converted), unconverted: errors.len() })
}

fn read(file: &Path) -> Result<String, ConvertError> {
    includes::read(file).map_err(|reason| ConvertError::Unreadable(file.into(), reason))
}

fn absolute(dir: &Path, path: &str) -> String {
    let path = dir.join(path);
    std::path::absolute(&path).unwrap_or(path).display().to_string()
}

/// Whether `name` is valid in a route's `hostnames`.
fn is_hostname(name: &str) -> bool {
    let is_label = |label: &str| {
        let is_allowed =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        (1..=63).contains(&label.len())
            && label.bytes().all(is_allowed)
            && label.trim_matches('-') == label
    };
    name.len() <= 253
        && name.parse::<IpAddr>().is_err()
        && name.strip_prefix("*.").unwrap_or(name).split('.').all(is_label)
}

/// Normalizes an IP address or CIDR network, clearing the host bits that nginx and Caddy ignore.
fn network(text: &str) -> Result<String, Unsupported> {
    let parse = || {
        let Some((address, bits)) = text.split_once('/') else {
            return Some(text.parse::<IpAddr>().ok()?.to_string());
        };
        let bits: u32 = bits.parse().ok()?;
        let first: IpAddr = match address.parse().ok()? {
            IpAddr::V4(ip) => Ipv4Addr::from(
                ip.to_bits() & u32::MAX.checked_shl(32_u32.checked_sub(bits)?).unwrap_or(0),
            )
            .into(),
            IpAddr::V6(ip) => Ipv6Addr::from(
                ip.to_bits() & u128::MAX.checked_shl(128_u32.checked_sub(bits)?).unwrap_or(0),
            )
            .into(),
        };
        Some(format!("{first}/{bits}"))
    };
    parse().ok_or_else(|| Unsupported(format!("{text} is no address or network")))
}

/// Returns a single bind address that covers every address in `all`.
fn common_address(all: &[IpAddr]) -> Option<IpAddr> {
    let first = *all.first()?;
    Some(match all {
        _ if all.iter().all(|it| *it == first) => first,
        _ if all.iter().all(IpAddr::is_loopback) => Ipv4Addr::LOCALHOST.into(),
        _ if all.iter().all(|it| it.is_ipv4() || it.is_loopback()) => Ipv4Addr::UNSPECIFIED.into(),
        _ => Ipv6Addr::UNSPECIFIED.into(),
    })
}

/// Restricts a site that listens only on its `own` addresses, so that other clients that reach
/// `bind` cannot access it.
fn restrict_to_address(
    rules: &mut Vec<Rule>,
    own: &[IpAddr],
    bind: IpAddr,
) -> Result<(), Unsupported> {
    if !bind.is_unspecified() || own.iter().any(IpAddr::is_unspecified) {
        return Ok(());
    }
    if !own.iter().all(IpAddr::is_loopback) {
        *rules = Matcher::all().reject(403);
        return unsupported(format!(
            "all ports listen on {bind}, and this site must not, so its requests are denied"
        ));
    }
    let entries =
        vec![(true, Some("127.0.0.0/8".into())), (true, Some("::1".into())), (false, None)];
    let local = AccessList { entries, trust: None, precedes_auth: true };
    rules.iter_mut().for_each(|rule| rule.action.access.push(local.clone()));
    Ok(())
}
