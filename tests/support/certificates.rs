//! A certificate authority and certificates for tests, generated with `openssl`.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use super::http_node::Folder;
use super::tools;

/// A certificate authority private to one test.
pub struct Authority {
    pub dir: Folder,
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

impl Authority {
    pub fn new() -> Self {
        let new = Self { dir: Folder::new() };
        new.make("ca", "CN=authority", "basicConstraints=critical,CA:TRUE", &[]);
        new
    }

    /// Returns the path of the CA certificate.
    pub fn file(&self) -> PathBuf {
        self.dir.path("ca.crt")
    }

    fn make(&self, file: &str, subject: &str, extension: &str, more: &[&str]) -> Certificate {
        let (certificate, key) = (format!("{file}.crt"), format!("{file}.key"));
        let subject = format!("/{subject}");
        let args = [
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:prime256v1",
            "-nodes",
            "-days",
            "30",
            "-keyout",
            &key,
            "-out",
            &certificate,
            "-subj",
            &subject,
            "-addext",
            extension,
        ];
        openssl(&self.dir, &[&args, more].concat());
        Certificate { certificate: self.dir.path(&certificate), key: self.dir.path(&key) }
    }

    /// Issues a certificate for the DNS name `name` and 127.0.0.1.
    pub fn issue(&self, file: &str, name: &str) -> Certificate {
        let names = format!("subjectAltName=DNS:{name},IP:127.0.0.1");
        let more =
            ["-addext", "basicConstraints=critical,CA:FALSE", "-CA", "ca.crt", "-CAkey", "ca.key"];
        self.make(file, &format!("CN={name}"), &names, &more)
    }

    /// Issues a certificate with a URI SAN, like that of a mesh workload.
    pub fn issue_uri(&self, file: &str, uri: &str) -> Certificate {
        let more =
            ["-addext", "basicConstraints=critical,CA:FALSE", "-CA", "ca.crt", "-CAkey", "ca.key"];
        self.make(file, "CN=program", &format!("subjectAltName=URI:{uri}"), &more)
    }

    /// Creates a self-signed certificate for localhost, as `openssl req -x509` does.
    pub fn issue_alone(&self, file: &str) -> Certificate {
        self.make(file, "CN=localhost", "subjectAltName=DNS:localhost", &[])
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
