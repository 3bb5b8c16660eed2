//! Pebble, the test CA of Let's Encrypt, with a DNS server that resolves all names to 127.0.0.1.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use super::certificates::Authority;
use super::daemon::Daemon;
use super::peer::free_address;
use super::{Options, tools};

const LIMIT: Duration = Duration::from_secs(20);

/// An ACME CA on loopback. It forgets its accounts and gets a new root at each start.
pub struct Pebble {
    /// The address at which the CA validates HTTP-01 challenges.
    pub http: SocketAddr,
    /// The address at which the CA validates TLS-ALPN-01 challenges.
    pub https: SocketAddr,
    /// The authority that signed the TLS certificate of Pebble's own ports.
    pub authority: Authority,
    /// The MAC key of the external account `shop`, in base64url. If set, the CA requires a binding.
    pub external_account_key: Option<&'static str>,
    directory: SocketAddr,
    management: SocketAddr,
    dns: SocketAddr,
    dns_management: SocketAddr,
    _dns_server: Daemon,
    server: Option<Daemon>,
}

impl Pebble {
    /// Creates a Pebble CA without starting it.
    pub fn stopped() -> Self {
        let [http, https, directory, management, dns, dns_management] =
            [(); 6].map(|()| free_address());
        let authority = Authority::new();
        authority.issue("pebble", "localhost");
        let mut command = Command::new("pebble-challtestsrv");
        command.args([
            "-http01=",
            "-https01=",
            "-tlsalpn01=",
            "-defaultIPv6=",
            "-defaultIPv4=127.0.0.1",
        ]);
        command.args([format!("-dns01={dns}"), format!("-management={dns_management}")]);
        let _dns_server =
            Daemon::start(&mut command, authority.dir.path("dns.log"), &[dns, dns_management]);
        Self {
            http,
            https,
            authority,
            external_account_key: None,
            directory,
            management,
            dns,
            dns_management,
            _dns_server,
            server: None,
        }
    }

    /// Starts a Pebble CA whose certificates are valid for a day.
    pub fn new() -> Self {
        let mut pebble = Self::stopped();
        pebble.start(Duration::from_secs(86_400));
        pebble
    }

    /// Starts or restarts the CA, whose certificates are then valid for `lifetime`.
    pub fn start(&mut self, lifetime: Duration) {
        self.stop();
        let (dir, Self { directory, management, .. }) = (&self.authority.dir, &*self);
        let binding = self.external_account_key.map_or_else(String::new, |key| {
            let keys = format!(r#""externalAccountMACKeys": {{"shop": "{key}"}}"#);
            format!(r#""externalAccountBindingRequired": true, {keys},"#)
        });
        let config = format!(
            r#"{{"pebble": {{"listenAddress": "{directory}", "managementListenAddress": "{management}",
            "certificate": "pebble.crt", "privateKey": "pebble.key", "httpPort": {}, "tlsPort": {},
            {binding} "certificateValidityPeriod": {}, "domainBlocklist": ["blocked.test"]}}}}"#,
            self.http.port(),
            self.https.port(),
            lifetime.as_secs()
        );
        let mut command = Command::new("pebble");
        command.current_dir(&dir.0).arg("-config").arg(dir.write("pebble.json", &config));
        command.arg(format!("-dnsserver={}", self.dns));
        command.envs([
            ("PEBBLE_VA_NOSLEEP", "1"),
            ("PEBBLE_WFE_NONCEREJECT", "0"),
            ("PEBBLE_AUTHZREUSE", "0"),
        ]);
        let server =
            Daemon::start(&mut command, dir.path("pebble.log"), &[*directory, *management]);
        let mut curl = Command::new("curl");
        curl.args(["-sSf", "--noproxy", "*", "--cacert"]).arg(self.authority.file());
        dir.write(
            "root.crt",
            &tools::must(curl.arg(format!("https://{management}/roots/0")), LIMIT),
        );
        self.server = Some(server);
    }

    pub fn stop(&mut self) {
        self.server = None;
    }

    /// Adds the `--acme` flags for this CA, and the addresses of `--http` and `--https`.
    pub fn options(&self, options: Options, http: SocketAddr, https: SocketAddr) -> Options {
        let flags = [
            ("--acme", "admin@example.com".into()),
            ("--acme-directory", format!("https://{}/dir", self.directory)),
            ("--acme-ca", self.authority.file().display().to_string()),
            ("--http", http.to_string()),
            ("--https", https.to_string()),
        ];
        flags.into_iter().fold(options, |options, (flag, value)| options.arg(flag).arg(value))
    }

    /// A command for `--acme-dns-hook`. It appends its first two arguments to `hook.log`.
    pub fn dns_hook(&self) -> String {
        let script = format!(
            "echo $1 $2 >> {}\n[ $1 = present ] && action=set || action=clear\n\
             curl -sSf --noproxy '*' -d \"{{\\\"host\\\": \\\"$2\\\", \\\"value\\\": \\\"$3\\\"}}\" http://{}/$action-txt\n",
            self.authority.dir.path("hook.log").display(),
            self.dns_management
        );
        format!("sh {}", self.authority.dir.write("hook", &script).display())
    }

    /// The path of the root certificate to which the issued certificates chain.
    pub fn root(&self) -> PathBuf {
        self.authority.dir.path("root.crt")
    }

    /// The output of the CA since its last start.
    pub fn log(&self) -> String {
        fs::read_to_string(self.authority.dir.path("pebble.log")).unwrap_or_default()
    }

    /// The number of certificates that the CA has issued since its last start.
    pub fn issued(&self) -> usize {
        self.log().matches("Issued certificate serial").count()
    }
}
