//! A certificate authority and certificates for tests. Only unusual ones need `openssl`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair, SanType,
};

use super::http_node::Folder;
use super::tools;

const VALIDITY: Duration = Duration::from_secs(30 * 86_400);

/// A certificate authority private to one test.
pub struct Authority {
    pub dir: Folder,
    issuer: Issuer<'static, KeyPair>,
}

/// Paths of a certificate and its private key.
pub struct Certificate {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl Certificate {
    /// Returns the flags that make a node present this certificate.
    pub fn flags(&self) -> [String; 4] {
        let path = |path: &PathBuf| path.display().to_string();
        ["--tls-cert".into(), path(&self.certificate), "--tls-key".into(), path(&self.key)]
    }
}

fn openssl(dir: &Folder, args: &[&str]) {
    let mut command = Command::new("openssl");
    tools::must(command.current_dir(&dir.0).args(args), Duration::from_secs(20));
}

/// The parameters of a certificate that is valid from now on.
fn parameters(common_name: &str, names: &[&str]) -> CertificateParams {
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    let mut parameters = CertificateParams::new(names).expect("valid names");

    parameters.distinguished_name = DistinguishedName::new();
    parameters.distinguished_name.push(DnType::CommonName, common_name);

    let now = SystemTime::now();
    parameters.not_before = now.into();
    parameters.not_after = (now + VALIDITY).into();

    parameters.is_ca = IsCa::ExplicitNoCa;
    parameters.use_authority_key_identifier_extension = true;
    parameters
}

/// Writes `FILE.crt` and `FILE.key`.
fn save(dir: &Folder, file: &str, certificate: &rcgen::Certificate, key: &KeyPair) -> Certificate {
    let certificate = dir.write(&format!("{file}.crt"), &certificate.pem());
    let key = dir.write(&format!("{file}.key"), &key.serialize_pem());
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).expect("a private key file");
    Certificate { certificate, key }
}

impl Authority {
    pub fn new() -> Self {
        let mut parameters = parameters("authority", &[]);
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("a key");

        let dir = Folder::new();
        save(&dir, "ca", &parameters.self_signed(&key).expect("a certificate"), &key);
        Self { dir, issuer: Issuer::new(parameters, key) }
    }

    /// Returns the path of the CA certificate.
    pub fn file(&self) -> PathBuf {
        self.dir.path("ca.crt")
    }

    fn sign(&self, file: &str, parameters: &CertificateParams) -> Certificate {
        let key = KeyPair::generate().expect("a key");
        let certificate = parameters.signed_by(&key, &self.issuer).expect("a certificate");
        save(&self.dir, file, &certificate, &key)
    }

    /// Issues a certificate for the DNS name `name` and 127.0.0.1.
    pub fn issue(&self, file: &str, name: &str) -> Certificate {
        self.sign(file, &parameters(name, &[name, "127.0.0.1"]))
    }

    /// Issues a certificate with a URI SAN, like that of a mesh workload.
    pub fn issue_uri(&self, file: &str, uri: &str) -> Certificate {
        let mut parameters = parameters("program", &[]);
        parameters.subject_alt_names.push(SanType::URI(uri.try_into().expect("an ASCII URI")));
        self.sign(file, &parameters)
    }

    /// Creates a self-signed certificate for localhost with `openssl req -x509`.
    pub fn issue_alone(&self, file: &str) -> Certificate {
        let certificate = format!("{file}.crt");
        let key = format!("{file}.key");
        let args = format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 30 \
             -keyout {key} -out {certificate} -subj /CN=localhost -addext subjectAltName=DNS:localhost"
        );

        openssl(&self.dir, &args.split(' ').collect::<Vec<_>>());
        Certificate { certificate: self.dir.path(&certificate), key: self.dir.path(&key) }
    }

    /// Issues a certificate for localhost that was valid only in January 2020.
    pub fn issue_expired(&self, file: &str) -> Certificate {
        self.issue_between(file, "localhost", "20200101000000Z", "20200201000000Z")
    }

    /// A self-signed RSA certificate for a name, with the subject `CN=rsa`.
    pub fn issue_rsa(&self, file: &str, name: &str) -> Certificate {
        let (certificate, key) = (format!("{file}.crt"), format!("{file}.key"));
        let args = format!(
            "req -x509 -newkey rsa:2048 -nodes -keyout {key} -out {certificate} -subj /CN=rsa \
             -addext subjectAltName=DNS:{name},IP:127.0.0.1"
        );
        openssl(&self.dir, &args.split(' ').collect::<Vec<_>>());
        Certificate { certificate: self.dir.path(&certificate), key: self.dir.path(&key) }
    }

    /// Issues a certificate for localhost with the subject `CN=name`, valid between two times such
    /// as `20200101000000Z`.
    pub fn issue_between(&self, file: &str, name: &str, from: &str, to: &str) -> Certificate {
        let (certificate, key) = (format!("{file}.crt"), format!("{file}.key"));
        let subject = &format!("/CN={name}");
        let request = ["req", "-new", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1"];
        let out = ["-nodes", "-keyout", &key, "-out", "request", "-subj", subject];
        openssl(&self.dir, &[&request[..], &out[..]].concat());
        let settings = "[ca]\ndefault_ca=a\n[a]\ndatabase=issued\nnew_certs_dir=.\nrand_serial=yes\n\
                        default_md=sha256\npolicy=p\nx509_extensions=e\n[p]\ncommonName=supplied\n[e]\n\
                        subjectAltName=DNS:localhost,IP:127.0.0.1\n";
        self.dir.write("ca.conf", settings);
        self.dir.write("issued", "");
        openssl(
            &self.dir,
            &[
                "ca",
                "-config",
                "ca.conf",
                "-cert",
                "ca.crt",
                "-keyfile",
                "ca.key",
                "-in",
                "request",
                "-out",
                &certificate,
                "-startdate",
                from,
                "-enddate",
                to,
                "-batch",
                "-notext",
            ],
        );
        Certificate { certificate: self.dir.path(&certificate), key: self.dir.path(&key) }
    }
}
