//! `corelane cluster`: membership, join tokens and backups.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use controlplane::Backup;
use controlplane::api::{Management, MembersRequest};
use controlplane::stopped::Keep;

use super::{Server, error_message, report, standby, status, token, verify};
use crate::cli::stopped::leave;
use crate::cli::transfer::backup::{
    CacheAccess, FullBackup, RestoreScope, backup_all, not_begun, report_secrets, restore_all,
    status_of,
};
use crate::cli::transfer::documents::{DocumentClient, DocumentError};
use crate::cli::transfer::runs::{RunClient, RunOptions};
use crate::stdout::print_text;

/// Flags of `corelane cluster`.
#[derive(Debug, Args)]
pub(crate) struct ClusterOptions {
    #[command(subcommand)]
    command: ClusterCommand,
}

/// The subcommands of `corelane cluster`.
#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Print the command that starts a new node of the cluster. It is valid for a day. The first token
    /// turns a single node into a cluster. With --service or --worker the token is for a sidecar or a worker.
    Token(token::TokenOptions),
    /// List the tokens of sidecars, workers and linked clusters.
    Tokens(token::ListOptions),
    /// End all existing tokens of a service or of workers, or one token, and stop the members that use them.
    Revoke(token::RevokeOptions),
    /// Print a RemoteCluster document that describes this cluster, to apply in other clusters.
    Export(token::ExportOptions),
    /// List the nodes.
    Members(super::StatusOptions),
    /// Make a node a voter. The first three nodes are voters automatically. With five voters, two can fail.
    Promote(Node),
    /// Remove a node permanently.
    Remove(Node),
    /// Make a node the leader, for example before you stop the current one.
    Transfer(Node),
    /// Make a replica the primary of the cache, without losing a write. Redis clients must reconnect.
    Failover {
        /// Number of the replica, as `corelane status` lists it. Default with one primary: any replica that
        /// is in sync.
        #[arg(value_name = "NODE")]
        node: Option<u64>,
        /// Fail over even if the keys exceed the maxmemory of the replica, which then evicts keys or rejects
        /// writes.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        server: Server,
    },
    /// Make this standby cluster the source of the cache, and the source its standby, without losing a write.
    /// Redis clients must reconnect.
    Switchover(standby::SwitchoverOptions),
    /// Compare the keys of the cache's primary with those of its replicas and its standby, while they serve.
    /// Exits with 1 if a slot differs, or if a copy was not compared completely.
    Verify(verify::VerifyOptions),
    /// Replace the CA that signs the certificates of the nodes. A second call prints the nodes for which the
    /// change waits.
    Rotate {
        /// Also replace the key that signs the tokens of sidecars, workers and linked clusters. Those that are
        /// connected get new tokens, and all others need one.
        #[arg(long)]
        token_key: bool,
        /// Let your own CA sign for sidecars and programs. The directory has its tls.crt and tls.key, and
        /// the roots in ca.crt.
        #[arg(long, value_name = "DIR", conflicts_with = "token_key")]
        workload_ca: Option<PathBuf>,
        /// Let the CA of the nodes sign for sidecars and programs again.
        #[arg(long, conflicts_with_all = ["token_key", "workload_ca"])]
        builtin_workload_ca: bool,
        #[command(flatten)]
        server: Server,
    },
    /// Write the configuration with its history, its secrets and the identity of the cluster to a file. With
    /// --all, write it to a directory together with the tasks, and the users, functions and keys of the cache.
    Backup(BackupFile),
    /// Restore the documents of a backup and delete all others. The cluster keeps its spec.cluster and its
    /// standby or source. Without tokens or links of its own, it takes over the backup's identity. With --all,
    /// also restore the users, functions and keys of the cache, and replicate it as far as the nodes suffice.
    Restore(RestoreOptions),
    /// Remove a stopped node from its cluster, so that it can join another one. With --keep-configuration it
    /// can start a new cluster after the majority was lost.
    Leave {
        /// Data directory of the node. Its keys stay, and what it does not keep moves to DIR/before-leave-N.
        #[arg(value_name = "DIR")]
        directory: PathBuf,
        /// Keep the newest configuration and tasks that the node knows, and the identity of the cluster.
        #[arg(long)]
        keep_configuration: bool,
        /// Give the new cluster a new CA, token key and trust domain. All tokens become invalid.
        #[arg(long, requires = "keep_configuration")]
        new_identity: bool,
    },
}

#[derive(Debug, Args)]
struct BackupFile {
    /// Backup file, or with --all its directory.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Include the cache: its users, functions and keys. A backup then has the tasks, too.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    cache: CacheAccess,
    #[command(flatten)]
    server: Server,
}

#[derive(Debug, Args)]
struct RestoreOptions {
    #[command(flatten)]
    backup: BackupFile,
    /// Restore into a cache that has keys, and overwrite those that the backup has too.
    #[arg(long, requires = "all")]
    replace: bool,
    /// Also restore the waiting and failed tasks. Those that have run since the backup run again.
    #[arg(long, requires = "all")]
    tasks: bool,
    /// Let jobs with `delivery: atLeastOnce` continue from the backup, as after a restart. Their runs since
    /// then run again.
    #[arg(long, requires = "all")]
    runs: bool,
    /// Do not take over the CA, token key and trust domain of the backup, as for a test copy of a cluster.
    #[arg(long)]
    new_identity: bool,
    /// Only show the changes of the documents, and their effects.
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Args)]
struct Node {
    /// Number of the node, as `members` lists it.
    node: u64,
    #[command(flatten)]
    server: Server,
}

/// Runs `corelane cluster`.
pub(crate) fn cluster(options: &ClusterOptions) -> Result<(), String> {
    let (change, server) = match &options.command {
        ClusterCommand::Members(options) => return status(options),
        ClusterCommand::Token(options) => return token::token(options),
        ClusterCommand::Export(options) => return token::export(options),
        ClusterCommand::Revoke(options) => return token::revoke(options),
        ClusterCommand::Switchover(options) => return print_text(&standby::switchover(options)?),
        ClusterCommand::Tokens(options) => return print_text(&token::list(options)?),
        ClusterCommand::Verify(options) => {
            let verification = verify::verify(options)?;
            print_text(&verification.format(options)?)?;
            return verification.verdict().map_err(|failure| failure.to_string());
        }
        ClusterCommand::Rotate { workload_ca, builtin_workload_ca, server, .. }
            if workload_ca.is_some() || *builtin_workload_ca =>
        {
            let changed = super::workload_ca::set(workload_ca.as_deref(), server);
            return print_text(changed.map_err(|error| error.to_string())?);
        }
        ClusterCommand::Rotate { token_key: false, server, .. } => (Management::Rotate, server),
        ClusterCommand::Rotate { token_key: true, server, .. } => {
            (Management::RotateTokenKey, server)
        }
        ClusterCommand::Backup(options) => return backup(options),
        ClusterCommand::Restore(options) => return restore(options),
        ClusterCommand::Leave { directory, keep_configuration, new_identity } => {
            let keep = match (keep_configuration, new_identity) {
                (false, _) => Keep::Nothing,
                (true, true) => Keep::Configuration,
                (true, false) => Keep::ConfigurationAndIdentity,
            };
            return leave::run(directory, keep).map_err(|error| error.to_string());
        }
        ClusterCommand::Promote(Node { node, server }) => (Management::Promote(*node), server),
        ClusterCommand::Remove(Node { node, server }) => (Management::Remove(*node), server),
        ClusterCommand::Transfer(Node { node, server }) => (Management::Transfer(*node), server),
        ClusterCommand::Failover { node, server, .. } => (Management::Failover(*node), server),
    };
    let force = matches!(options.command, ClusterCommand::Failover { force: true, .. });
    let request = MembersRequest { change, force };
    server.client()?.post::<()>("/api/v1/cluster/members", &request).map_err(error_message)?;
    print_text(&match change {
        Management::Promote(node) => format!("node {node} is a voter\n"),
        Management::Remove(node) => format!(
            "node {node} is removed; stop it, because it continues to serve its last configuration. \
             It keeps its join token, and a voter keeps the key of the CA: if you no longer trust the machine, run \
             `corelane cluster rotate --token-key`\n"
        ),
        Management::Transfer(node) => format!("node {node} becomes the leader\n"),
        Management::Failover(Some(node)) => format!("node {node} is the primary\n"),
        Management::Failover(None) => "a replica has become the primary\n".into(),
        Management::RotateTokenKey => {
            "the nodes replace the CA and the token key now, which takes a minute. Connected sidecars, \
             workers and linked clusters get new tokens. For their next start, create new ones with \
             `corelane cluster token`\n"
                .into()
        }
        Management::Rotate => {
            "the nodes replace the CA now, which takes some seconds, or a minute if \
            programs renew their certificates\n"
                .into()
        }
    })
}

fn backup(BackupFile { file, all, cache, server }: &BackupFile) -> Result<(), String> {
    if *all {
        return backup_all(file, &server.client()?, cache);
    }
    let backup: Backup =
        server.client()?.post("/api/v1/cluster/backup", &()).map_err(error_message)?;
    backup.save(file).map_err(|error| format!("{}: {error}", file.display()))?;
    let (revision, documents) = (backup.revision(), backup.documents());
    print_text(&format!(
        "revision {revision} with {documents} documents is in {}\n",
        file.display()
    ))?;
    print_text(report_secrets(&backup))
}

fn restore(options: &RestoreOptions) -> Result<(), String> {
    let BackupFile { file, all, cache, server } = &options.backup;
    let client = server.client()?;

    match (*all, file.is_dir(), file.is_file()) {
        (false, true, _) => return Err(format!("{} is a directory; add --all", file.display())),
        (true, _, true) => return Err(format!("{} is a file; leave out --all", file.display())),
        _ => {}
    }

    let select = |it: Backup| if options.new_identity { it.without_identity() } else { it };

    let backup = if *all {
        let mut backup =
            FullBackup::read(file, options.tasks).map_err(|error| error.to_string())?;
        backup.configuration = select(backup.configuration);

        if options.runs && backup.has_assumed_runs {
            eprintln!(
                "warning: --runs: the backup has no unfinished runs; if it is from 0.5.0 or \
                 earlier, they were not saved"
            );
        }

        if !options.dry_run {
            let scope = RestoreScope {
                replaces_keys: options.replace,
                has_tasks: options.tasks,
                continues_schedules: options.runs,
            };
            return restore_all(file, &backup, &client, cache, scope);
        }
        if options.tasks {
            print_text(&format!("{} restored (dry run)\n", backup.counted_tasks()))?;
        }
        backup.configuration
    } else {
        select(Backup::read(file).map_err(|error| error.to_string())?)
    };

    let status = status_of(&client)?;
    // A node with --config can restore the rest of `--all`, if the backup has no documents.
    if let Some(reason) = status.read_only.as_ref().filter(|_| !*all || backup.documents() > 0) {
        return Err(reason.clone());
    }

    let documents = DocumentClient::prepare(&client, &status, &backup).map_err(not_begun)?;
    let runs = if options.dry_run { String::new() } else { backup.assumed_runs() };
    if !runs.is_empty() {
        documents.check().map_err(not_begun)?;

        let options = RunOptions { continues: false, has_documents: true };
        let restored =
            RunClient { admin: &client, status: &status }.restore_schedules(&runs, options);
        restored.map_err(error_message)?;
    }

    let restored = match options.dry_run {
        true => documents.preview(),
        false => documents.restore(),
    };
    let restored = restored.map_err(|error| match error {
        DocumentError::Incomplete { .. } => {
            format!("{error}\nthe restore is incomplete; repeat it")
        }
        error => error.to_string(),
    })?;

    restored.warnings.iter().for_each(|warning| eprintln!("warning: {}", warning.text));
    if restored.documents.is_empty() {
        return print_text("no document differs from the backup\n");
    }
    report(&restored, options.dry_run)
}
