//! The kinds of problems, each with its severity and its remedy.

use crate::api::{Problem, Severity};

const MAX_CAUSE_CHARS: usize = 1_000;

/// A kind of problem. Its name is a value of the label `kind` of `corelane_problems`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Kind {
    pub(crate) name: &'static str,
    pub(crate) severity: Severity,
    remedy: &'static str,
}

impl Kind {
    pub(super) fn problem(self, subject: impl Into<String>, cause: impl Into<String>) -> Problem {
        Problem {
            kind: self.name.into(),
            severity: self.severity,
            subject: subject.into(),
            // A cause can quote a worker or a backend, and is printed on terminals.
            cause: cause
                .into()
                .replace(char::is_control, " ")
                .chars()
                .take(MAX_CAUSE_CHARS)
                .collect(),
            remedy: self.remedy.into(),
            nodes: Vec::new(),
        }
    }
}

macro_rules! kinds {
    ($($constant:ident $name:literal $severity:ident: $remedy:literal;)*) => {
        $(pub(super) const $constant: Kind =
            Kind { name: $name, severity: Severity::$severity, remedy: $remedy };)*

        /// All kinds of problems.
        pub(crate) const KINDS: &[Kind] = &[$($constant),*];
    };
}

kinds! {
    NO_QUORUM "no_quorum" Critical: "Start the stopped nodes, or repair the network between them. If most voters are gone for good, stop a survivor, and start a new cluster from it with `corelane cluster leave DIR --keep-configuration`.";
    NODE_DOWN "node_down" Critical: "Start the node. If it is gone for good, run `corelane cluster remove`.";
    NODE_REMOVED "node_removed" Critical: "Stop the node. To use it again, run `corelane cluster leave DIR`, and let it join with a new token.";
    CLUSTER_REPLACED "cluster_replaced" Critical: "Apply or restore the routes in the new cluster; the node then joins it by itself. To join without them, stop the node, and run `corelane cluster leave DIR`.";
    NODE_NOT_WORKING "node_not_working" Critical: "Check the node's disk, and that other nodes can connect to its peer port. Its log has the details.";
    TASK_FAILED "task_failed" Critical: "Free disk space, or repair the disk and restart the node. Its log has the details.";
    DISK_STALLED "disk_stalled" Critical: "Check the device of the data directory, and other programs that use it.";
    SHARD_STALLED "shard_stalled" Critical: "The shard serves no client meanwhile. Wait for a long command, or repair the disk that it waits for. Otherwise kill the node and start it again.";
    CONFIG_REJECTED "config_rejected" Critical: "Correct the documents, or run `corelane rollback`.";
    CACHE_UNAVAILABLE "cache_unavailable" Critical: "Start the stopped nodes that hold a copy of the cache, or wait for those that load their keys.";
    TWO_SOURCES "two_sources" Critical: "Move all clients to the cluster with the higher generation. Let the other one reach its peer ports, or apply a new `corelane cluster export NAME --share keys` there; it then becomes the standby.";
    CACHE_FULL "cache_full" Critical: "Raise maxmemory, delete keys, or choose an eviction policy.";
    SCRIPT_BUSY "script_busy" Critical: "End the script with `SCRIPT KILL` or `FUNCTION KILL`. If it has written, restart the node.";
    CONNECTIONS_REFUSED "connections_refused" Critical: "Raise maxclients or the limit of open files, or close idle clients.";
    HTTP_ERRORS "http_errors" Critical: "`corelane tap --status error` shows the failing requests with their endpoints and causes.";
    BACKEND_DOWN "backend_down" Critical: "Start the backend, or correct its address. `/routes` on the admin port has its last error.";
    AUTH_UNAVAILABLE "auth_unavailable" Critical: "Start the authentication service or the issuer of tokens, or correct its URL. `corelane tap --status 4xx` shows the routes.";
    CERTIFICATE_INVALID "certificate_invalid" Critical: "Replace the certificate. With ACME, the log says why it was not renewed.";
    CONFIG_INCOMPLETE "config_incomplete" Warning: "Correct the cause that is named, on the node or in the documents.";
    RELOAD_REJECTED "reload_rejected" Warning: "Correct the file before the node restarts. A configuration file also needs another reload.";
    STARTING "starting" Warning: "Wait until the node has loaded its data. Its log shows the progress.";
    NODE_RESTARTING "node_restarting" Warning: "Read the end of each run in the node's log. If it names no cause, look for the OOM killer in the kernel's log.";
    MEMBERSHIP "membership" Warning: "Wait before you stop another node. If it lasts, check `corelane cluster members`.";
    CLOCK_SKEW "clock_skew" Warning: "Synchronize the clocks of all nodes with NTP.";
    REPLICATION "replication" Warning: "Wait before you stop another node. If it lasts, start the missing node or read its log.";
    REPLICA_SLOW "replica_slow" Warning: "Check the node's disk, CPU and network. The warning ends when it has kept up for 5 to 60 s.";
    REPLICA_TOO_SMALL "replica_too_small" Warning: "Give the replica the memory and the maxmemory of its primary.";
    REMOTE_CLUSTER_DOWN "remote_cluster_down" Warning: "Start that cluster, or repair the network or the token. If it is gone for good, delete its RemoteCluster.";
    STANDBY "standby" Warning: "Correct the cause that is named. Until then the standby's copy gets older.";
    STANDBY_TOO_SMALL "standby_too_small" Warning: "Raise maxmemory of the standby to that of its source.";
    CACHE_SPLIT "cache_split" Warning: "Empty all nodes but one, and apply spec.cluster again. To keep separate caches, apply any other change of the Keyspace.";
    COPIES_IN_ONE_ZONE "copies_in_one_zone" Warning: "Stop a replica in that zone until a spare has replaced it, which takes 30 s. Then start it again.";
    SIDECARS_CUT_OFF "sidecars_cut_off" Warning: "Start the sidecars, or repair their network to the peer ports before their certificates expire. If the service is gone for good, run `corelane cluster revoke NAME`.";
    SIDECAR_CLOCK_SKEW "sidecar_clock_skew" Warning: "Synchronize the clocks of the sidecar's machine and of the node with NTP.";
    INTERCEPTION_OUTDATED "interception_outdated" Warning: "Run `corelane intercept` of this release on that machine, with the sidecar's --user. If it warns, upgrade the kernel or nftables.";
    CREDENTIAL_EXPIRING "credential_expiring" Warning: "Restart the sidecars or workers with a new token from `corelane cluster token`.";
    USAGE_MISSING "usage_missing" Warning: "List all fields with a number of tokens in chargeAfter.jsonField, or set chargeAfter.default, which may be 0.";
    SHARED_LIMIT_DIFFERS "shared_limit_differs" Warning: "Give the limit the same name, algorithm, period and timeZone in all clusters, and list each of them in the others' sharedWith.";
    BUDGET_EXHAUSTED "budget_exhausted" Warning: "`corelane status --budgets` shows what holds the resource. Repair or limit that consumer, or give the node more.";
    MEMORY_HIGH "memory_high" Warning: "Delete keys or choose an eviction policy, or raise the limit that is named. `corelane status --budgets` shows what else holds memory.";
    DISK_LOW "disk_low" Warning: "Free disk space or enlarge the volume. Writes fail when it is full.";
    DISK_SLOW "disk_slow" Warning: "Use a faster disk, write less, or add primaries. A cache that may lose its keys can use `--durability none`.";
    SNAPSHOT_FAILED "snapshot_failed" Warning: "Correct the cause in the node's log, and run `BGSAVE`. Until then the journal grows.";
    BACKEND_DEGRADED "backend_degraded" Warning: "Restart or remove the failing endpoints.";
    CERTIFICATE_EXPIRING "certificate_expiring" Warning: "Renew the certificate. With ACME, the log says why it was not renewed.";
    JOB_FAILED "job_failed" Warning: "Read `corelane job logs RUN`, and repeat a run with `corelane job run --again RUN`, or tasks with `corelane job retry JOB`.";
    JOB_ABSENT "job_absent" Warning: "Load its document again, or drop its state with `corelane job forget JOB`.";
    JOB_SCHEDULE_HELD "job_schedule_held" Warning: "Once the clock is right, run `corelane job release`. With `--dry-run` it only prints which runs may then repeat.";
    JOB_TASKS_HELD "job_tasks_held" Warning: "Once the clock is right, `corelane job release --tasks` starts all such tasks at once, whatever their delay. To keep the delay of one, delete it with `corelane job purge JOB ID`, and enqueue it again.";
    JOB_TASKS_FAILING "job_tasks_failing" Warning: "Repair the handler, and end the backoff with `corelane job retry JOB`. `maxActiveRuns` protects a handler that times out, and `queue.maxLostAttempts` stops a task that ends its workers.";
    JOB_HANDLER_OVERLOADED "job_handler_overloaded" Warning: "Set the job's `maxActiveRuns` to the number of tasks that its handler serves at a time.";
    JOB_HOLDS_SLOTS "job_holds_slots" Warning: "Repair the handler, set the job's `maxActiveRuns` or a shorter `timeout`, or add workers. Other jobs have only the spare slots.";
    WEBHOOKS_REJECTED "webhooks_rejected" Warning: "If they are genuine, correct the route's Secret (also white space around a key), `queue.maxBodySize` or the limits of the job, and have the sender deliver them again.";
    JOB_RUNS_DROPPED "job_runs_dropped" Warning: "Add workers or slots, or raise the job's priority. `corelane job backfill` starts the missing runs.";
    JOB_TASKS_HIGH "job_tasks_high" Warning: "Add workers, repeat or purge failed tasks, or raise maxTasks and maxTaskMebibytes. At the limit, new tasks are rejected.";
    JOB_WORKERS_SILENT "job_workers_silent" Warning: "Check the network between workers and nodes. Their runs are repeated elsewhere unless they return soon.";
    JOB_BLOCKED "job_blocked" Warning: "Add a suitable worker, or change the job. `corelane job workers` lists the workers.";
}
