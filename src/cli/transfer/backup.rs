//! `corelane cluster backup --all` and `restore --all`: the configuration, quotas and tasks through
//! the admin port, and users, functions and keys through the Redis port.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use atomic_file::stored_file::FileError;
use clap::Args;
use controlplane::Backup;
use controlplane::api::{Client, ServerAddress, Status};
use jobs::{Collisions, JobList, RestoredTasks, TaskRestoreError};
use transfer::address::Address;
use transfer::counts::keys as counted;
use transfer::destination::Destination;
use transfer::server::Server;
use transfer::target::{OnExisting, Target};
use transfer::{LeftOut, source, users};

use super::address::{TlsFiles, parse_address};
use super::backup_dir::{
    BackupDirError, CONFIGURATION, KEYS, NewBackup, OptionalFiles, TASKS, USERS, locate, verify,
};
use super::documents::{DocumentClient, DocumentError};
use super::export_to_file;
use super::quotas::QuotaClient;
use super::runs::{RunClient, RunOptions, is_older_release};
use super::tasks::{self, TaskClient, TaskFile};
use crate::stdout::print_text;

/// How long a restore waits for the replica sets before it writes keys.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Flags that say how `--all` reaches the cache.
#[derive(Debug, Args)]
pub(crate) struct CacheAccess {
    /// Redis port of a node, as HOST:PORT or a URL. Default: that of the node at --server.
    #[arg(long, value_name = "ADDRESS", requires = "all")]
    resp: Option<String>,
    /// File with the password of the Redis port. Default: the node's --requirepass-file, if it is on this
    /// machine.
    #[arg(long, value_name = "FILE", requires = "all")]
    password_file: Option<PathBuf>,
    /// PEM file with the CAs that may sign the certificates of a rediss:// URL. Default: those of the system.
    #[arg(long, value_name = "FILE", requires = "resp")]
    cacert: Option<PathBuf>,
}

impl CacheAccess {
    fn address(&self, admin: &Client, status: &Status) -> Result<Address, String> {
        // Without replication, such a node relays nothing, and sets its own keys aside later.
        let is_replicated = status.nodes.iter().any(|node| node.cache.is_some());
        if status.proxy_only && !is_replicated && self.resp.is_none() {
            return Err(
                "this node has joined with --proxy-only, and the cache is not replicated; \
                        name a node that holds keys with --server"
                    .into(),
            );
        }

        let port = status.redis_port.as_ref();
        let text = match (&self.resp, admin.server(), port.map(|port| port.address)) {
            (Some(text), ..) => text.clone(),
            (None, _, None) => return Err("the node names no Redis port; add --resp".into()),
            (None, ServerAddress::Plain(_), Some(address)) => on_this_machine(address).to_string(),
            (None, _, Some(address)) if address.ip().is_loopback() => {
                return Err(format!("the node's Redis port is on its {address}; add --resp"));
            }
            (None, ServerAddress::Secure(host, _), Some(address)) if host.contains(':') => {
                format!("[{host}]:{}", address.port())
            }
            (None, ServerAddress::Secure(host, _), Some(address)) => {
                format!("{host}:{}", address.port())
            }
        };
        let is_here = self.resp.is_none() && matches!(admin.server(), ServerAddress::Plain(_));
        let own_file = port.and_then(|port| port.password_file.as_deref()).filter(|_| is_here);
        let password_file = self.password_file.as_deref().or(own_file.map(Path::new));
        let tls = TlsFiles::trusting(self.cacert.clone());
        let address = parse_address(&text, password_file, &tls).map_err(|it| it.to_string())?;
        match address.db {
            Some(_) => Err("--resp names a database, and --all covers all of them".into()),
            None => Ok(address),
        }
    }
}

fn on_this_machine(address: SocketAddr) -> SocketAddr {
    match address {
        _ if !address.ip().is_unspecified() => address,
        SocketAddr::V4(_) => (Ipv4Addr::LOCALHOST, address.port()).into(),
        SocketAddr::V6(_) => (Ipv6Addr::LOCALHOST, address.port()).into(),
    }
}

pub(crate) fn status_of(admin: &Client) -> Result<Status, String> {
    admin.get("/api/v1/status").map_err(|error| error.to_string())
}

/// The node's status with its token file, which a node with `--config` names only for its jobs.
fn status_with_token(admin: &Client) -> Result<Status, String> {
    let mut status = status_of(admin)?;

    if status.token_file.is_none() {
        let list = admin.get::<JobList>("/api/v1/jobs?limit=0").ok();
        status.token_file = list.and_then(|list| list.token_file);
    }
    Ok(status)
}

/// Writes the configuration, quotas, tasks, users, functions and keys into a directory.
///
/// # Errors
/// A message with the cause. An earlier backup in the directory is left unchanged, unless only
/// quotas, tasks or runs are missing.
pub(crate) fn backup_all(
    directory: &Path,
    admin: &Client,
    access: &CacheAccess,
) -> Result<(), String> {
    let status = status_with_token(admin)?;
    let cache = access.address(admin, &status)?;
    // A backup also works on a node that rejects changes, such as one with --config.
    let mut configuration: Backup =
        tasks::fetch_when_room(admin, &status, "/api/v1/cluster/backup", &())
            .map_err(|error| error.to_string())?;
    let new = NewBackup::create(directory)?;
    let quotas = QuotaClient(admin, &status).export().map_err(|error| error.to_string())?;
    // Before the keys, so that a task which ends meanwhile is repeated, and its writes are not lost.
    let exported = TaskClient { admin, status: &status }.export();
    let task_error = exported.as_ref().err().map(ToString::to_string);
    // A broken scheduler must not prevent a backup of the keys, nor cost the last copy of the tasks.
    if let Some(error) = task_error.as_ref().filter(|_| new.replaces_tasks()) {
        return Err(format!("{error}\nthe earlier backup has tasks; choose another directory"));
    }
    let tasks = exported.unwrap_or_default();
    let runs = RunClient { admin, status: &status }.export();
    let run_error = runs.as_ref().err().map(ToString::to_string);

    configuration.has_no_tasks = task_error.is_none() && tasks.is_empty();
    let path = new.path(CONFIGURATION);
    configuration.save(&path).map_err(|error| format!("{}: {error}", path.display()))?;

    let mut left_out = LeftOut::default();
    let keys = export_to_file(&new.path(KEYS), atomic_file::PRIVATE, &cache, &mut left_out)?;
    left_out.result()?;
    let users = users::list_all(&cache)?;
    new.write(
        USERS,
        &users.iter().flat_map(|line| [line, &b"\n"[..]]).collect::<Vec<_>>().concat(),
    )?;
    let task_count = tasks.tasks();
    let optional =
        OptionalFiles { quotas, tasks: tasks.into_content(), runs: runs.unwrap_or_default() };
    new.commit(&optional)?;
    if status.nodes.len() > 1 && !configuration.is_replicated() {
        eprintln!(
            "warning: the cache is not replicated, so the backup has only the keys of {}",
            cache.name()
        );
    }
    let contents = contents(&configuration, users.len(), &left_out, keys);
    print_text(&format!("{contents} are in {}\n", directory.display()))?;
    if task_count > 0 {
        print_text(&format!(
            "it also has {}, for `restore --tasks`\n",
            tasks::counted(task_count)
        ))?;
    }
    print_text(report_secrets(&configuration))?;

    if let Some(error) = task_error {
        return Err(format!("the backup lacks the tasks: {error}"));
    }
    if let Some(error) = run_error {
        return Err(format!("the backup lacks the unfinished runs: {error}"));
    }
    let down = status.nodes.iter().filter(|node| node.silent.is_some()).count();
    if down > 1 && !optional.quotas.is_empty() {
        return Err(format!("{down} nodes are down, so the backup may lack some usage of quotas"));
    }
    Ok(())
}

/// Warns if a new backup lacks a part of the cluster's identity. Returns the note about its secrets.
pub(crate) fn report_secrets(backup: &Backup) -> &'static str {
    if let Some(missing) = backup.missing_identity() {
        eprintln!("warning: {missing}");
    }
    "the backup holds secrets and private keys unencrypted; only its owner can read it\n"
}

fn contents(configuration: &Backup, users: usize, left_out: &LeftOut, keys: u64) -> String {
    let count =
        |n: usize, one: &str, many: &str| format!("{n} {}", if n == 1 { one } else { many });
    format!(
        "{}, {}, {} and {}",
        count(configuration.documents(), "document", "documents"),
        count(users, "user", "users"),
        count(left_out.libraries.len(), "library", "libraries"),
        counted(keys)
    )
}

/// The parts of a directory of [`backup_all`] that go to the admin port.
pub(crate) struct FullBackup {
    pub(crate) configuration: Backup,
    quotas: String,
    tasks: TaskFile,
    runs: String,
    /// Whether `runs` is derived from the documents, because the backup has no such file.
    pub(crate) has_assumed_runs: bool,
}

/// The flags of `restore --all`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RestoreScope {
    /// Whether the cache may already have keys.
    pub(crate) replaces_keys: bool,
    /// Whether to restore the tasks, some of which may have run since the backup.
    pub(crate) has_tasks: bool,
    /// Whether the jobs that may run twice continue from the backup.
    pub(crate) continues_schedules: bool,
}

impl RestoreScope {
    /// The flags that repeat this restore.
    fn flags(self) -> String {
        let tasks = if self.has_tasks { " --tasks" } else { "" };
        let runs = if self.continues_schedules { " --runs" } else { "" };
        format!("--replace{tasks}{runs}")
    }
}

/// Why a directory of [`backup_all`] cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FullBackupError {
    #[error(transparent)]
    Directory(#[from] BackupDirError),
    #[error(transparent)]
    Configuration(#[from] FileError),
    #[error("the tasks of the backup are from a later release: {0}")]
    Tasks(#[from] serde_json::Error),
    #[error("the backup lacks its {}, like all backups of 0.4.0 and earlier; leave out --tasks to restore the rest", .0.display())]
    NoTasks(PathBuf),
}

impl FullBackup {
    /// Checks all files of the directory, and reads these parts.
    ///
    /// # Errors
    /// If a file is missing or damaged. The file of the tasks may be missing unless `needs_tasks`.
    pub(crate) fn read(directory: &Path, needs_tasks: bool) -> Result<Self, FullBackupError> {
        let OptionalFiles { quotas, tasks, runs } = verify(directory)?;
        let configuration = Backup::read(&locate(directory, CONFIGURATION))?.with_replication();

        if needs_tasks && tasks.is_empty() && !configuration.has_no_tasks {
            return Err(FullBackupError::NoTasks(directory.join(TASKS)));
        }

        let has_assumed_runs = runs.is_empty();
        let runs = if has_assumed_runs { configuration.assumed_runs() } else { runs };
        Ok(Self { configuration, quotas, tasks: TaskFile::parse(tasks)?, runs, has_assumed_runs })
    }

    /// The number of tasks, for messages.
    pub(crate) fn counted_tasks(&self) -> String {
        tasks::counted(self.tasks.tasks())
    }
}

/// Restores a directory of [`backup_all`].
///
/// # Errors
/// A message with the cause, which says whether a part was restored.
pub(crate) fn restore_all(
    directory: &Path,
    backup: &FullBackup,
    admin: &Client,
    access: &CacheAccess,
    scope: RestoreScope,
) -> Result<(), String> {
    let FullBackup { configuration, quotas, tasks, runs, .. } = backup;
    let status = status_with_token(admin)?;
    if let Some(reason) = status.read_only.as_ref().filter(|_| configuration.documents() > 0) {
        return Err(format!("the backup has documents, and {reason}"));
    }

    let cache = access.address(admin, &status)?;
    for mut server in Server::connect_all(&cache)? {
        if !server.databases()?.is_empty() && !scope.replaces_keys {
            return Err(
                "the cache has keys; add --replace to overwrite those that the backup has too"
                    .into(),
            );
        }
    }
    if Server::connect(&cache)?.is_sharded()? {
        require_database_zero(directory)?;
    }

    let document_client =
        DocumentClient::prepare(admin, &status, configuration).map_err(not_begun)?;
    let task_client = TaskClient { admin, status: &status };
    let run_client = RunClient { admin, status: &status };
    let imports_tasks = scope.has_tasks && !tasks.is_empty();
    let imports_jobs = imports_tasks || !runs.is_empty();

    // A cluster that refuses the documents must not be left with the state of their jobs.
    if imports_jobs {
        document_client.check().map_err(not_begun)?;
    }
    if imports_tasks {
        task_client.begin(tasks).map_err(|error| not_begun(format!("--tasks: {error}")))?;
    } else if !tasks.is_empty() {
        task_client.reserve(tasks);
    }

    let flags = scope.flags();
    let incomplete =
        |reason: String| format!("{reason}\nthe restore is incomplete; repeat it with {flags}");

    // Before the documents, whose schedules can start runs, and whose routes can enqueue tasks.
    let has_documents = configuration.documents() > 0;
    let options = RunOptions { continues: scope.continues_schedules, has_documents };
    let unfinished = run_client.restore_schedules(runs, options);
    let unfinished = unfinished.map_err(|error| match is_older_release(&error) {
        true => not_begun("--runs: an older release schedules jobs; upgrade it"),
        false => incomplete(error.to_string()),
    })?;
    let imported = imports_tasks.then(|| task_client.import(tasks)).transpose();
    let imported = imported.map_err(|error| incomplete(error.to_string()))?;

    let written = document_client.restore().map_err(|error| {
        let has_begun = imports_jobs || matches!(error, DocumentError::Incomplete { .. });
        if has_begun { incomplete(error.to_string()) } else { error.to_string() }
    })?;
    written.warnings.iter().for_each(|warning| eprintln!("warning: {}", warning.text));
    let quota_errors = QuotaClient(admin, &status).import(quotas);
    let restored = wait_for_replica_sets(admin).and_then(|()| restore_cache(directory, &cache));
    let (users, left_out, keys) = restored.map_err(|error| {
        let reason = format!("{error}\nthe documents are restored, but not all keys and users");
        if !error.contains(" OOM ") {
            return incomplete(reason);
        }

        // A repeat alone would fail, too: to replace a key, the cache needs room for both values.
        format!(
            "{reason}\nthe restore is incomplete; add memory, or delete keys (FLUSHALL deletes \
             all, also those that the backup lacks), and then repeat it with {flags}"
        )
    })?;
    print_text(&format!("{} restored\n", contents(configuration, users, &left_out, keys)))?;

    let added = run_client.restore_unfinished(&unfinished);
    if let runs @ 1.. = added.map_err(|error| incomplete(error.to_string()))? {
        print_text(&format!(
            "{runs} unfinished {} restored\n",
            if runs == 1 { "run" } else { "runs" }
        ))?;
    }
    match imported {
        Some(added) => start_tasks(&task_client, tasks, added)?,
        None if scope.has_tasks => print_text("0 tasks restored, since the backup has none\n")?,
        None if tasks.tasks() > 0 => eprintln!(
            "warning: {} skipped, since tasks may have run after the backup; to run them again, \
             restore with --tasks into a new cluster, since this one now takes their IDs as new",
            tasks::counted(tasks.tasks())
        ),
        None => {}
    }

    if quota_errors.is_empty() {
        return Ok(());
    }
    let reasons = quota_errors.join("; ");
    Err(format!(
        "some usage of quotas is not restored: {reasons}\nrepeat the restore with --replace"
    ))
}

/// The message for an error before the first change.
pub(crate) fn not_begun(error: impl std::fmt::Display) -> String {
    format!("{error}\nnothing was restored")
}

/// Lets the imported tasks start, and reports them. Fails if some were dropped.
fn start_tasks(client: &TaskClient<'_>, file: &TaskFile, added: u64) -> Result<(), String> {
    // A node that the restore has turned into a cluster forgets a restore that holds no task.
    let not_begun = TaskRestoreError::NotBegun.to_string();
    let finished = match client.finish(file) {
        Err(error) if file.tasks() == 0 && error.to_string().contains(&not_begun) => {
            Ok(RestoredTasks::default())
        }
        finished => finished,
    };
    let finished = finished.map_err(|error| {
        format!("{error}\nthe tasks have not started; repeat the restore with --replace --tasks")
    })?;
    let RestoredTasks { released_jobs, absent_jobs, collisions, .. } = finished;
    let Collisions { dropped, repeated } = collisions;

    for job in absent_jobs {
        eprintln!("warning: job {job} has no document; its tasks wait seven days for one");
    }
    if repeated > 0 {
        eprintln!(
            "warning: {} had finished before the backup, and got enqueued again before this restore",
            tasks::counted(repeated)
        );
    }

    // `added` lacks the pages whose response was lost in an election, so it is not shown.
    let restored = file.tasks().saturating_sub(dropped);
    if restored > 0 && added == 0 && released_jobs == 0 {
        print_text("0 tasks restored, since the cluster has had them already\n")?;
    } else {
        print_text(&format!("{} restored\n", tasks::counted(restored)))?;
    }

    if dropped > 0 {
        return Err(format!(
            "{} dropped, since newer tasks have the same IDs; a restore into a new cluster keeps all",
            tasks::counted(dropped)
        ));
    }
    Ok(())
}

/// Fails if the backup has keys that a sharded cache cannot take.
fn require_database_zero(directory: &Path) -> Result<(), String> {
    source::read_file(&locate(directory, KEYS), &mut LeftOut::default(), &mut |keys| {
        keys.iter().find(|key| key.db != 0).map_or(Ok(()), |key| {
            Err(format!(
                "the backup has keys in database {}, and a sharded cache has only database 0; \
                 nothing was restored; apply `primaries: 1` first",
                key.db
            ))
        })
    })
}

/// Waits until the sets have their slots and replicas. A degraded cache is used after a timeout.
fn wait_for_replica_sets(admin: &Client) -> Result<(), String> {
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        let nodes = status_of(admin)?.nodes;
        let mut running = nodes.iter().filter(|node| node.silent.is_none());
        let is_ready = running.all(|node| {
            let share = node.cache.as_ref().and_then(|cache| cache.share);
            node.sync_fault().is_none()
                && share.is_none_or(|it| it.is_balanced() && it.takes_clients)
        });
        if is_ready || Instant::now() >= deadline {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the number of users, the libraries, and the number of keys.
fn restore_cache(directory: &Path, cache: &Address) -> Result<(usize, LeftOut, u64), String> {
    let mut target = Target::new(Destination::connect(cache)?, None, OnExisting::Replace)?;
    let mut left_out = LeftOut::default();
    source::read_file(&locate(directory, KEYS), &mut left_out, &mut |keys| {
        target.write(keys, None)
    })?;
    left_out.result()?;
    target.load_libraries(&left_out.libraries)?;
    target.check_evictions()?;
    // Last, because the users may deny this connection its commands.
    let path = locate(directory, USERS);
    let lines = std::fs::read(&path).map_err(|error| format!("{}: {error}", path.display()))?;
    let users = users::restore(&lines, target.destination().servers())?;
    Ok((users, left_out, target.written))
}
