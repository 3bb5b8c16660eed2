//! Translates the directives of Redis into the flags of `corelane serve` and a [`RedisServerSetup`].

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr, TcpListener, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dataplane::storage::directory::DirectoryError;
use dataplane::storage::text_file;
use rustix::fs::{Access, access};
use shards::acl::file::ConfiguredUsers;
use shards::command::{RenameError, Renames};
use shards::settings::lasting::{SettingError, Values, add_value};
use shards::settings::{RedisServer, Settings, UNUSED};

use super::append_only::AppendOnlyFiles;
use super::directives::{Directive, Directives, Origin};
use super::dump_file::OwnCommands;
use super::inventory::{Inventory, is_used};
use super::process::Detachment;
use super::{DataFiles, RedisServerSetup, known};
use crate::node::startup::{data_dir, storage};

/// Flags of `corelane serve` that `corelane redis-server` also accepts as directives.
const OWN_FLAGS: &str = "shards key-shards connection-shards driver cpus drain-timeout \
    memcached memcached-max-item-size";
/// Flags of `corelane serve` without a value, which as directives take `yes` or `no`.
const OWN_SWITCHES: [&str; 2] = ["memcached-no-auth", "memcached-flush-all"];
/// Redis directives that are translated individually, each by its own code.
const READ_BY_NAME: &str = "aclfile aof-load-truncated appenddirname appendfilename appendonly \
    availability-zone bind daemonize dbfilename logfile loglevel pidfile port protected-mode \
    rename-command requirepass supervised tls-auth-clients tls-ca-cert-file tls-cert-file tls-key-file tls-port \
    unixsocket unixsocketperm user";
/// Directives that CONFIG GET reports as they were given, with their defaults.
const REPORTED: [(&str, &str); 10] = [
    ("aclfile", ""),
    ("appenddirname", "appendonlydir"),
    ("appendfilename", "appendonly.aof"),
    ("daemonize", "no"),
    ("dbfilename", "dump.rdb"),
    ("logfile", ""),
    ("loglevel", "notice"),
    ("pidfile", ""),
    ("tls-port", "0"),
    ("unixsocketperm", "0"),
];

/// Redis directives, translated into the flags and settings of `corelane serve`.
#[derive(Debug)]
pub(crate) struct Translation {
    /// The arguments of `corelane serve`.
    pub(crate) flags: Vec<OsString>,
    pub(crate) setup: RedisServerSetup,
    pub(crate) detachment: Detachment,
    /// The names of the Redis directives that were given but have no effect in Corelane.
    pub(crate) ignored: BTreeSet<String>,
}

/// The values of those Redis directives that are CONFIG parameters, split into configuration files
/// and command line.
#[derive(Default)]
struct Parameters {
    /// The parameter values from the configuration files.
    document: Values,
    /// The parameter values from the command line.
    flags: Values,
    ignored: BTreeSet<String>,
}

impl Parameters {
    fn get(&self, name: &str) -> Option<&[u8]> {
        self.flags.get(name).or(self.document.get(name)).map(Vec::as_slice)
    }

    fn add(&mut self, directive: &Directive) -> Result<(), String> {
        let (name, mut value) = (&*directive.name, directive.text());
        match name {
            "replicaof" | "slaveof" => return Ok(()), // all values but `no one` have been rejected
            "proto-max-bulk-len"
                if crate::node::options::bytes(&value.to_lowercase())
                    .is_ok_and(|bytes| bytes > 512 << 20) =>
            {
                self.ignored.insert("proto-max-bulk-len above 512mb".into());
                value = "512mb".into();
            }
            // The journal is synced every second at least, which is safer.
            "appendfsync" if value.eq_ignore_ascii_case("no") => value = "everysec".into(),
            "masterauth" | "masteruser" => {
                self.ignored.insert(name.into());
                return Ok(());
            }
            "databases" if value.parse::<u32>().is_ok_and(|count| count > u8::MAX.into()) => {
                self.ignored.insert("databases above 255".into());
                value = u8::MAX.to_string();
            }
            "save" if !value.is_empty() => {
                value = format!(
                    "{} {value}",
                    String::from_utf8_lossy(self.get(name).unwrap_or_default())
                );
            }
            "save" | "client-output-buffer-limit" | "latency-tracking-info-percentiles" => {}
            _ if shards::settings::parameter(name).is_some() => drop(directive.value()?),
            _ => {}
        }
        let values = match directive.origin {
            Origin::CommandLine => &mut self.flags,
            Origin::File { .. } => &mut self.document,
        };
        let is_unused = UNUSED.iter().any(|it| it.name() == name)
            || ["list-compress-depth", "repl-backlog-size"].contains(&name);
        match add_value(values, name, value.as_bytes()) {
            Ok(()) if !is_unused => {}
            _ if is_unused => drop(self.ignored.insert(name.into())),
            Err(SettingError::Invalid(reason)) => return Err(directive.error(reason)),
            _ if known::is_ignored(name) => drop(self.ignored.insert(name.into())),
            _ => return Err(directive.error("bad directive or wrong number of arguments")),
        }
        Ok(())
    }
}

impl Directives {
    /// Validates the directives and translates them.
    ///
    /// # Errors
    /// One line that names the file and line, or the flag.
    pub(crate) fn translate(&self) -> Result<Translation, String> {
        let (parameters, mut renames) = (self.parameters()?, self.renames()?);
        let appendonly = self.is_yes("appendonly", false)?;
        let has_journal = appendonly || parameters.get("save").is_none_or(|it| !it.is_empty());
        let (addresses, bind) = self.addresses()?;
        let files = self.data_files()?;
        let mut flags = self.listener_flags(addresses.first().copied())?;
        let mut flag =
            |name: &str, value: OsString| flags.extend([format!("--{name}").into(), value]);
        flag("durability", if has_journal { "everysec" } else { "none" }.into());
        if has_journal {
            flag("data-dir", self.data_dir(&files, appendonly)?.into());
        }
        flag("log-level", self.log_level()?.into());
        for directive in OWN_FLAGS.split(' ').filter_map(|name| self.last(name)) {
            flag(&directive.name, directive.path()?.into());
        }
        for name in OWN_SWITCHES {
            flags.extend(self.is_yes(name, false)?.then(|| format!("--{name}").into()));
        }
        let Parameters { mut document, flags: mut values, ignored } = parameters;
        let mut shared = self.shared(appendonly)?;
        if !appendonly {
            shared.has_pending_fsync_always =
                self.last("appendfsync").is_some_and(|it| it.text().eq_ignore_ascii_case("always"));
            [&mut document, &mut values].into_iter().for_each(|it| drop(it.remove("appendfsync")));
        }
        let bytes = |name| {
            Ok::<_, String>(
                self.last(name).map(Directive::value).transpose()?.unwrap_or_default().to_vec(),
            )
        };
        let mut setup = RedisServerSetup {
            own_commands: OwnCommands::new(&mut renames)?,
            renames,
            addresses,
            bind,
            socket_mode: self.socket_mode()?,
            pid_file: self.path("pidfile")?,
            files,
            requirepass: bytes("requirepass")?,
            availability_zone: bytes("availability-zone")?,
            document,
            flags: values,
            shared,
        };
        setup.shared.users = Arc::new(self.users(&setup)?);
        Ok(Translation { flags, setup, detachment: self.detachment()?, ignored })
    }

    fn renames(&self) -> Result<Renames, String> {
        let mut renames = Renames::default();
        for directive in self.list.iter().filter(|it| it.name == "rename-command") {
            let [old, new] = &directive.args[..] else {
                return Err(directive.error("expected a command and its new name, or \"\""));
            };
            match renames.add(old, new) {
                // Redis has commands that Corelane lacks, such as DEBUG. They are disabled anyway.
                Err(RenameError::Unknown) if shards::acl::is_unsupported_command(old) => {}
                added => added.map_err(|error| directive.error(error))?,
            }
        }
        Ok(renames)
    }

    fn last(&self, name: &str) -> Option<&Directive> {
        self.list.iter().rfind(|directive| directive.name == name)
    }

    fn is_yes(&self, name: &str, default: bool) -> Result<bool, String> {
        self.last(name).map_or(Ok(default), Directive::is_yes)
    }

    /// The value of the directive `name` as an absolute path; `None` if it is absent or empty.
    fn path(&self, name: &str) -> Result<Option<PathBuf>, String> {
        let path = self.last(name).map(Directive::path).transpose()?;
        Ok(path.filter(|path| !path.as_os_str().is_empty()).map(|path| self.dir.join(path)))
    }

    fn port(&self, name: &str, default: u16) -> Result<u16, String> {
        let Some(directive) = self.last(name) else { return Ok(default) };
        directive
            .text()
            .parse()
            .map_err(|_| directive.error("argument must be between 0 and 65535 inclusive"))
    }

    fn parameters(&self) -> Result<Parameters, String> {
        let (mut parameters, has_tls) = (Parameters::default(), self.port("tls-port", 0)? != 0);
        let last: BTreeMap<_, _> = self.list.iter().map(|it| (&*it.name, it)).collect();
        for directive in &self.list {
            if let Some(reason) = known::rejection(last[&*directive.name], has_tls) {
                return Err(last[&*directive.name].error(reason));
            }
            if !READ_BY_NAME
                .split(' ')
                .chain(OWN_FLAGS.split(' '))
                .chain(OWN_SWITCHES)
                .any(|it| it == directive.name)
            {
                parameters.add(directive)?;
            }
        }
        Ok(parameters)
    }

    /// The addresses of `bind`, and their text for CONFIG GET. Optional addresses are omitted if
    /// this machine lacks them.
    fn addresses(&self) -> Result<(Vec<IpAddr>, String), String> {
        let (mut addresses, mut words) = (Vec::new(), Vec::new());
        let directive = self.last("bind");
        for word in directive.map_or("* -::*".into(), Directive::text).split_whitespace() {
            let (host, is_optional) = word.strip_prefix('-').map_or((word, false), |it| (it, true));
            let literal = match host {
                "*" => Some(IpAddr::from([0; 4])),
                "::*" => Some(IpAddr::from([0; 16])),
                _ => host.parse().ok(),
            };
            let resolve = || (host, 0).to_socket_addrs().ok()?.map(|it| it.ip()).min();
            match literal
                .or_else(resolve)
                .filter(|ip| !is_optional || TcpListener::bind((*ip, 0)).is_ok())
            {
                Some(ip) if !addresses.contains(&ip) => {
                    addresses.push(ip);
                    words.push(if literal.is_some() { word.to_owned() } else { ip.to_string() });
                }
                None if !is_optional => {
                    let reason = format!("cannot resolve {host}");
                    return Err(directive.map_or_else(String::new, |it| it.error(reason)));
                }
                _ => {}
            }
        }
        Ok((addresses, words.join(" ")))
    }

    fn listener_flags(&self, ip: Option<IpAddr>) -> Result<Vec<OsString>, String> {
        let mut flags = Vec::new();
        let mut flag = |name: &str, value: OsString| flags.extend([name.into(), value]);
        ["--admin", "--http", "--cluster"].into_iter().for_each(|name| flag(name, "off".into()));
        let address =
            |port| ip.filter(|_| port != 0).map(|ip| SocketAddr::new(ip, port).to_string());
        let (plain, tls) = (address(self.port("port", 6379)?), address(self.port("tls-port", 0)?));
        match self.path("unixsocket")? {
            Some(path) => flag("--resp-socket", path.into()),
            None if plain.is_none() && tls.is_none() => {
                return Err(
                    "configured to not listen anywhere: set port, tls-port or unixsocket".into()
                );
            }
            None => {}
        }
        flag("--resp", plain.unwrap_or("off".into()).into());
        let Some((address, port)) = tls.zip(self.last("tls-port")) else { return Ok(flags) };
        let file = |name| self.path(name)?.ok_or_else(|| port.error(format!("{name} is missing")));
        flag("--resp-tls", address.into());
        flag("--https", "off".into());
        flag("--tls-cert", file("tls-cert-file")?.into());
        flag("--tls-key", file("tls-key-file")?.into());
        let is_optional = self
            .last("tls-auth-clients")
            .is_some_and(|it| it.text().eq_ignore_ascii_case("optional"));
        if !is_optional && self.is_yes("tls-auth-clients", true)? {
            flag("--tls-client-ca", file("tls-ca-cert-file")?.into());
        }
        Ok(flags)
    }

    fn socket_mode(&self) -> Result<Option<u32>, String> {
        let Some(directive) = self.last("unixsocketperm") else { return Ok(None) };
        let mode = u32::from_str_radix(&directive.text(), 8).ok().filter(|mode| *mode <= 0o777);
        let mode =
            mode.ok_or_else(|| directive.error("argument must be an octal number up to 777"))?;
        Ok((mode != 0).then_some(mode))
    }

    fn log_level(&self) -> Result<&'static str, String> {
        let Some(directive) = self.last("loglevel") else { return Ok("info") };
        match &*directive.text().to_lowercase() {
            "debug" => Ok("debug"),
            "verbose" | "notice" => Ok("info"),
            "warning" => Ok("warn"),
            "nothing" => Ok("off"),
            _ => Err(directive.error("expected debug, verbose, notice, warning or nothing")),
        }
    }

    fn data_files(&self) -> Result<DataFiles, String> {
        let name = |name, default| match self.last(name) {
            None => Ok(Path::new(default)),
            Some(it) if it.path()?.file_name() == Some(it.path()?.as_os_str()) => it.path(),
            Some(it) => Err(it.error("expected the name of a file in dir, not a path")),
        };
        let aof = name("appendfilename", "appendonly.aof")?;
        let parts = self.dir.join(name("appenddirname", "appendonlydir")?);
        Ok(DataFiles {
            dump: self.dir.join(name("dbfilename", "dump.rdb")?),
            aof: AppendOnlyFiles {
                manifest: parts.join(aof).with_added_extension("manifest"),
                single: self.dir.join(aof),
                allows_truncation: self.is_yes("aof-load-truncated", true)?,
            },
        })
    }

    /// The data directory, which is named after the Redis data files. If a running server on
    /// another port uses the same files, this server gets a separate directory, and reuses it on
    /// later starts.
    fn data_dir(&self, files: &DataFiles, appendonly: bool) -> Result<PathBuf, String> {
        let port = self.port("port", 6379)?;
        if !self.dir.join(data_dir::DEFAULT).exists()
            && let Err(error) = access(&self.dir, Access::WRITE_OK)
        {
            return Err(format!(
                "dir {}: {error}; choose another one, or store nothing with `save \"\"` and `appendonly no`",
                self.dir.display()
            ));
        }
        let mut shared =
            self.dir.join(data_dir::DEFAULT).join(files.dump.file_name().unwrap_or_default());
        for (name, default) in REPORTED.into_iter().filter(|(name, _)| name.starts_with("append")) {
            if let Some(directive) = self.last(name).filter(|it| it.text() != default) {
                shared.add_extension(directive.path()?);
            }
        }
        // With `appendonly yes`, Redis keeps its keys when `dbfilename` changes.
        let owner = files.aof.owner().filter(|_| appendonly && !is_used(&shared).unwrap_or(true));
        if let Some(dir) =
            owner.map(|it| shared.with_file_name(it)).filter(|it| *it != shared && it.exists())
            && !matches!(
                storage::open_directory(&dir, "a starting server"),
                Err(DirectoryError::InUse { .. })
            )
        {
            return Ok(dir);
        }
        let has_own_port = |owner: &str| {
            let mut numbers =
                owner.split(':').filter_map(|it| it.split(|c: char| !c.is_ascii_digit()).next());
            numbers.any(|number| number == port.to_string())
        };
        let own = shared.with_added_extension(port.to_string());
        let is_taken = || match storage::open_directory(&shared, "a starting server") {
            Err(DirectoryError::InUse { by, .. }) => port != 0 && !has_own_port(&by),
            _ => false,
        };
        if own.exists() {
            return Ok(own);
        }
        if !shared.exists() || !is_taken() {
            return Ok(shared);
        }
        let user = Inventory::read(&shared).ok().flatten().and_then(|it| it.dump_name);
        match user.filter(|name| appendonly && !files.dump.ends_with(name)) {
            Some(name) => Err(format!(
                "the keys in {} are in use by the server with dbfilename {name}, which has the same \
                 append-only files; give each server its own appendfilename",
                shared.display()
            )),
            None => Ok(own),
        }
    }

    fn shared(&self, appendonly: bool) -> Result<RedisServer, String> {
        let value = |(name, default): (&str, &str)| {
            (name.into(), self.last(name).map_or(default.into(), Directive::text))
        };
        let dir = ("dir".into(), self.dir.display().to_string());
        let rewritten_file = self.file.as_ref().and_then(|it| it.canonicalize().ok());
        let command_line = self.list.iter().filter(|it| it.origin == Origin::CommandLine);
        Ok(RedisServer {
            rewritten_file: rewritten_file.filter(|it| it.is_file()),
            command_line: Arc::new(command_line.map(|it| it.name.clone()).collect()),
            protected_mode: self.is_yes("protected-mode", true)?,
            appendonly,
            config_file: self.file.as_ref().map_or_else(String::new, |it| it.display().to_string()),
            acl_file: self.path("aclfile")?,
            reported: Arc::new(REPORTED.into_iter().map(value).chain([dir]).collect()),
            ..RedisServer::default()
        })
    }

    fn users(&self, setup: &RedisServerSetup) -> Result<ConfiguredUsers, String> {
        let mut settings = Settings::default();
        setup.configure(&mut settings);
        let mut users = ConfiguredUsers::default();
        for directive in self.list.iter().filter(|it| it.name == "user") {
            if setup.shared.acl_file.is_some() {
                return Err(directive.error("users are either here or in aclfile, not in both"));
            }
            let words = directive.args.iter().map(Vec::as_slice);
            users.add(words, &settings).map_err(|error| directive.error(error))?;
        }
        let Some((path, directive)) = setup.shared.acl_file.as_ref().zip(self.last("aclfile"))
        else {
            return Ok(users);
        };
        let name = path.display();
        let text =
            text_file::read(path).map_err(|error| directive.error(format!("{name}: {error}")))?;
        ConfiguredUsers::parse(&text, &settings)
            .map_err(|(line, error)| format!("{name}:{line}: {error}"))
    }

    fn detachment(&self) -> Result<Detachment, String> {
        let is_supervised = std::env::var_os("NOTIFY_SOCKET").is_some()
            && self.last("supervised").is_some_and(|it| !it.text().eq_ignore_ascii_case("no"));
        Ok(Detachment {
            is_daemon: self.is_yes("daemonize", false)? && !is_supervised,
            log_file: self.path("logfile")?,
            stdin: self.stdin.clone(),
        })
    }
}
