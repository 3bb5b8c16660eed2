//! openraft's settings, each with the reason for its value.
//!
//! The advice in openraft's FAQ is followed in these places:
//!
//! | subject | here |
//! | --- | --- |
//! | a member that has lost entries | `reversion` |
//! | a leader without a quorum | `heartbeat`; [`Group::leaderless_for`](crate::Group::leaderless_for) tells whether a leader is valid |
//! | members that are down | [`GroupStatus::unanswered`](crate::GroupStatus::unanswered); failed calls back off (`network`) |
//! | the ID of a removed node | It is never reused: a node that joins gets a new number. |
//! | concurrent or interrupted changes of voters | They wait for each other (`group`), and are completed (`joint_consensus`). |
//! | `initialize` on several nodes | Only the founder calls it. |
//! | a state machine in memory | Snapshots and the committed position are stored (`machine`, `log_store`). |
//! | a borrowed `metrics()` blocks Raft | No borrow lasts across an `await`. |
//! | restoring a backup | It starts a new group, and never replaces a log. |

use openraft::{Config, SnapshotPolicy};

/// How long a leader waits for the response to a heartbeat, in milliseconds. It must be above the
/// round trip between voters, and below the election timeout.
pub(crate) const HEARTBEAT_MS: u64 = 290;
/// The range of the randomized election timeout.
pub(crate) const ELECTION_MS: (u64, u64) = (300, 600);
/// Timeout of a snapshot transfer, which may be hundreds of megabytes.
pub(crate) const SNAPSHOT_MS: u64 = 60_000;
/// Number of log entries between snapshots.
const SNAPSHOT_ENTRIES: u64 = 5_000;
/// Number of entries retained after a snapshot, for followers that lag slightly.
const KEPT_ENTRIES: u64 = 500;

/// The settings of every group. Each field is named, so that a new one fails to compile until it has
/// been reviewed.
pub(crate) fn config() -> Config {
    let default = Config::default();

    Config {
        // Unused: certificates tell clusters apart, and service numbers tell groups apart.
        cluster_name: default.cluster_name,

        election_timeout_min: ELECTION_MS.0,
        election_timeout_max: ELECTION_MS.1,
        heartbeat_interval: HEARTBEAT_MS,
        // Skipping heartbeats under load would leave no margin below the election timeout.
        heartbeat_min_interval: default.heartbeat_min_interval,
        // The tick would send heartbeats during the pauses of `heartbeat`, which triggers them instead.
        // That also turns elections off while a leader is heard.
        enable_tick: false,
        enable_heartbeat: true,
        enable_elect: true,
        // A node that returns from a partition must not depose a working leader.
        enable_pre_vote: Some(true),
        // A former leader that campaigned at its start would depose its successor.
        enable_leader_restore: Some(false),
        // openraft would fall silent after 600 ms without a quorum, which turns a short stall of the
        // leader into an election. `heartbeat` pauses in the same way, but later.
        quorum_loss_probe_interval: None,
        // The removal of a leader is refused, so this is only a fallback.
        removed_leader_step_down: default.removed_leader_step_down,

        // openraft sees a reversion only after `reversion` has restricted that member's vote, so this
        // equals a call of `allow_next_revert` at that moment.
        allow_log_reversion: Some(true),
        // From 200 ms up to 1 s, so a member that returns gets entries within a second.
        backoff: default.backoff,
        // The successor may be a member that has just returned.
        reset_backoff_on_transfer_leader: Some(true),
        // Timeouts grow with the size of a message, so 300 entries in one are safe.
        max_payload_entries: default.max_payload_entries,
        // It only affects callers that wait for a new learner, and we have none.
        replication_lag_threshold: default.replication_lag_threshold,

        // `compaction` adds limits in bytes.
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_ENTRIES),
        max_in_snapshot_log_to_keep: KEPT_ENTRIES,
        // A purge is one small record, so it need not wait for more entries.
        purge_batch_size: default.purge_batch_size,
        install_snapshot_timeout: SNAPSHOT_MS,
        // Unused: a snapshot travels in one message.
        snapshot_max_chunk_size: default.snapshot_max_chunk_size,

        // The log's thread joins all waiting records into one sync, so openraft need not wait for more.
        max_append_entries: default.max_append_entries,
        api_batch_capacity: default.api_batch_capacity,
        api_batch_linger_ms: Some(0),
        broadcast_submitted_on_append: None,
        // Callers wait for their proposals, so these queues stay far below their bounds.
        api_channel_size: default.api_channel_size,
        notification_channel_size: default.notification_channel_size,
        state_machine_channel_size: default.state_machine_channel_size,
        enable_unbounded_state_machine_buffer: None,
        // Reads that must be current ask a majority, and need no clock.
        enable_local_lease_read: None,
        enable_relaxed_read: None,
        // Only for the feature `runtime-stats`, which is off.
        log_stage_capacity: None,
    }
}
