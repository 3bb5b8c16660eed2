//! `corelane certificate`: issues certificates for programs from the cluster's CA.
//!
//! The key is generated locally and never leaves the directory. Files are replaced atomically.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use atomic_file::AtomicFile;
use clap::{Args, Subcommand};
use controlplane::api::{
    AuthorityList, CertificateRequest, IssuedCertificate, POLL_INTERVAL, WorkloadKey,
};

use super::{Server, error_message};
use crate::stdout::print_text;

/// API path for issuing certificates.
const API: &str = "/api/v1/certificates";
/// Flags of `corelane certificate`.
#[derive(Debug, Args)]
pub(crate) struct CertificateOptions {
    #[command(subcommand)]
    command: CertificateCommand,
}

/// The subcommands of `corelane certificate`.
#[derive(Debug, Subcommand)]
enum CertificateCommand {
    /// Create a key and a certificate for a program. The certificate is valid for 72 hours, for clients and
    /// servers.
    Issue(IssueOptions),
}

#[derive(Debug, Args)]
struct IssueOptions {
    /// SPIFFE ID of the program, such as spiffe://example.org/shop.
    #[arg(long, value_name = "URI")]
    name: String,
    /// DNS name for clients that do not check the SPIFFE ID. Can be repeated.
    #[arg(long, value_name = "NAME")]
    dns: Vec<String>,
    /// Directory for tls.key, tls.crt and ca.crt. Existing files are replaced.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Keep running, and replace the files after 36 hours or when the CA of the cluster changes.
    #[arg(long)]
    renew: bool,
    #[command(flatten)]
    server: Server,
}

/// Runs `corelane certificate`.
pub(crate) fn certificate(options: &CertificateOptions) -> Result<(), String> {
    let CertificateCommand::Issue(options) = &options.command;
    let mut issued = issue(options)?;
    if !options.renew {
        return Ok(());
    }
    let mut error_message = None;
    loop {
        std::thread::sleep(POLL_INTERVAL);
        let renewed = match is_old(options, &issued) {
            Ok(false) => {
                error_message = None;
                continue;
            }
            Ok(true) => issue(options),
            Err(reason) => Err(reason),
        };
        match renewed {
            Ok(new) => (issued, error_message) = (new, None),
            Err(reason) if error_message.as_ref() == Some(&reason) => {}
            Err(reason) => {
                eprintln!("corelane: cannot renew the certificate: {reason}");
                error_message = Some(reason);
            }
        }
    }
}

/// Whether the certificate is due for renewal, by age or because the CAs changed.
fn is_old(options: &IssueOptions, issued: &Issued) -> Result<bool, String> {
    if now_ms() >= issued.renew_ms || controlplane::is_premature(issued.until_ms, now_ms()) {
        return Ok(true);
    }
    let path = format!("{API}/authorities");
    let now: AuthorityList = options.server.client()?.get(&path).map_err(error_message)?;
    Ok(now.authorities != issued.authorities)
}

/// Renewal state of the last issued certificate.
struct Issued {
    authorities: String,
    /// Unix time in milliseconds at which half of the lifetime is over.
    renew_ms: u64,
    until_ms: u64,
}

fn issue(options: &IssueOptions) -> Result<Issued, String> {
    let IssueOptions { name, dns, out, server, .. } = options;
    let key = WorkloadKey::create()?;
    let (name, dns_names, public_key) = (name.clone(), dns.clone(), key.public);
    let request = CertificateRequest { name, dns_names, public_key };
    let issued: IssuedCertificate = server.client()?.post(API, &request).map_err(error_message)?;
    let IssuedCertificate { certificate, authorities, until_ms } = issued;
    let text = |error: io::Error| format!("{}: {error}", out.display());
    fs::create_dir_all(out).map_err(text)?;
    for (file, content, mode) in [
        ("ca.crt", controlplane::cluster::certificates_of(&authorities), 0o644),
        ("tls.key", key.private.as_str(), 0o600),
        ("tls.crt", certificate.as_str(), 0o644),
    ] {
        replace(&out.join(file), content, mode).map_err(text)?;
    }
    let until = jiff::Timestamp::from_millisecond(until_ms as i64).map_err(|it| it.to_string())?;
    print_text(&format!(
        "{} in {} is valid until {}\n",
        request.name,
        out.display(),
        until.strftime("%Y-%m-%dT%H:%M:%SZ")
    ))?;

    let renew_ms = controlplane::mesh::renewal_time(until_ms, now_ms());
    Ok(Issued { authorities, renew_ms, until_ms })
}

/// Replaces a file atomically, keeping its owner, group and mode. A new file gets `mode`.
fn replace(path: &Path, content: &str, mode: u32) -> io::Result<()> {
    let new = AtomicFile::create(path, mode)?;
    let mut file = new.file();
    if let Ok(old) = fs::metadata(path) {
        // Only root can give a file away. Others can at least keep a group that they belong to.
        fchown(file, Some(old.uid()), Some(old.gid()))
            .or_else(|_| fchown(file, None, Some(old.gid())))?;
        file.set_permissions(old.permissions())?;
    }
    file.write_all(content.as_bytes())?;
    new.commit().map(drop)
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_renewal_keeps_owner_and_mode() {
        let path = std::env::temp_dir().join(format!("corelane-renewal-{}", std::process::id()));
        let access = || {
            fs::metadata(&path).map(|file| (file.uid(), file.gid(), file.mode() & 0o777)).unwrap()
        };
        replace(&path, "old", 0o600).unwrap();
        assert_eq!(access().2, 0o600);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        if rustix::process::getuid().is_root() {
            std::os::unix::fs::chown(&path, Some(65_534), Some(65_534)).unwrap();
        }
        let before = access();
        replace(&path, "new", 0o600).unwrap();
        assert_eq!((access(), fs::read_to_string(&path).unwrap()), (before, "new".into()));
        fs::remove_file(path).unwrap();
    }
}
