//! Timeouts, backoffs and limits of the state machine. All durations are in milliseconds.
//!
//! Only the leader runs rules, so these values can change without a feature level, unless an older leader would mishandle the
//! records (decision 0060). During an upgrade, those of the current leader apply.
//!
//! Invariant: a command times out before the session that waits for it, because the failure of the command explains
//! more. The session's own deadline covers only cases in which no command fails.

/// Time until a start command must have been sent to an agent that is online. Gateways send immediately, so this only
/// catches lost ones.
pub const SEND_TIMEOUT_MS: u64 = 60_000;
/// Time limit of one run of a start. `StreamSpace` agents allow 120 s. A start that waits for longer takes several runs.
pub const START_TIMEOUT_MS: u64 = 180_000;
/// Pause between the runs of a start or wake that waits. Each run takes up to three entries of the log.
pub const WAIT_INTERVAL_MS: u64 = 5_000;
/// Time limit of hibernation: a signal, or a stop of the program.
pub const HIBERNATE_TIMEOUT_MS: u64 = STOP_TIMEOUT_MS;
/// Time limit of waking. On some platforms waking is a start.
pub const WAKE_TIMEOUT_MS: u64 = 180_000;
/// Time limit of a stop: SIGTERM, a grace period, SIGKILL, and cleanup.
pub const STOP_TIMEOUT_MS: u64 = 120_000;
/// Time after which a session that is being stopped on an offline agent no longer counts against its user's quota.
/// Longer than a reboot of the agent's host.
pub const OFFLINE_QUOTA_TIMEOUT_MS: u64 = 300_000;
/// Time limit of custom actions that name a session, because the stop of that session waits behind them.
pub const CUSTOM_ACTION_TIMEOUT_MS: u64 = 300_000;
/// Number of leases under which a custom action is handed out, unless its sender sets another. A handler that ends its process then
/// holds its queue for three TTLs.
pub const DEFAULT_MAX_ATTEMPTS: u32 = 3;
/// Maximum of that number.
pub const MAX_ATTEMPTS: u32 = 100;
/// Maximum number of earlier runs in the record of a command. Each change of the record logs them again.
pub const MAX_EARLIER_RUNS: usize = 10;
/// Maximum size of the error of such a run in bytes.
pub const MAX_RUN_ERROR: usize = 500;
/// Time by which a session's deadline is later than that of its command.
pub const SESSION_MARGIN_MS: u64 = 5_000;

/// Number of restarts in a row after which a failure ends a session, unless its template sets another.
pub const DEFAULT_MAX_RESTARTS: u32 = 10;
/// Running time after which earlier restarts no longer count.
pub const RESTART_RESET_MS: u64 = 600_000;
/// Maximum delay of a restart.
const RESTART_BACKOFF_MAX_MS: u64 = 60_000;
/// Time offline after which the machine of an agent counts as lost, unless the agent reports another.
pub const DEFAULT_HOST_TIMEOUT_MS: u64 = 60_000;
/// Time for which sessions wait for a machine that has announced its shutdown. Covers the reboot of a slow server.
pub const SHUTDOWN_WAIT_MS: u64 = 10 * 60_000;
/// Minimum of that time. An agent needs a few seconds to find another node.
pub const MIN_HOST_TIMEOUT_MS: u64 = 5_000;

/// Acknowledgement timeout. Agents acknowledge a command before they execute it.
pub const ACK_TIMEOUT_MS: u64 = 10_000;
/// Acknowledgement timeout of `StreamSpace` agents, which do not read while they start a session (up to 120 s).
pub const ACK_TIMEOUT_V2_MS: u64 = 180_000;
/// Maximum number of unacknowledged attempts per run over connections that stay open. Then the run fails.
pub const MAX_UNANSWERED: u16 = 5;
/// Maximum number of automatic retries after retryable failures.
pub const MAX_AUTOMATIC_RUNS: u32 = 3;
/// Maximum number of runs of a stop that no session waits for, such as the cleanup after a failed start. Together they
/// take longer than the restart of a container engine (about a minute).
pub const MAX_STOP_RUNS: u32 = 5;

/// Delay before the first retry. Doubles with each retry.
const BACKOFF_BASE_MS: u64 = 1_000;
/// Maximum delay between retries.
const BACKOFF_MAX_MS: u64 = 30_000;
/// Delay before the first retry of a stop. Quadruples with each retry: 2, 8, 32, 60 s.
const STOP_BACKOFF_BASE_MS: u64 = 2_000;
/// Maximum delay between retries of a stop.
const STOP_BACKOFF_MAX_MS: u64 = 60_000;

/// Maximum number of agents that a rejected placement lists, because users read it.
pub const MAX_PLACEMENT_REASONS: usize = 50;
/// Maximum number of sessions that wait for capacity.
pub const MAX_WAITING: usize = 10_000;
/// Maximum number of open commands per agent that operators may create.
pub const MAX_QUEUE: usize = 10_000;
/// Number of open commands of an agent from which its senders are refused. The rest of the queue is for sessions and operators.
pub const MAX_QUEUE_FOR_SENDERS: usize = MAX_QUEUE / 2;
/// Maximum number of open commands per sender.
pub const MAX_OPEN_COMMANDS_EACH: usize = 100;
/// Maximum number of commands per sender. Beyond it, the oldest ended one is deleted.
pub const MAX_SENT_COMMANDS_EACH: usize = 1_000;
/// Maximum size of the payloads of open commands in bytes, per user of any role. Fits 128 of the largest.
pub const MAX_OPEN_COMMAND_BYTES_EACH: u64 = 64 << 20;
/// Size of the payloads and results of ended commands per user, from which the oldest ones are removed.
pub const MAX_ENDED_COMMAND_BYTES_EACH: u64 = 8 << 20;
/// The same for all users together. Beyond it, each gets an equal share.
pub const MAX_ENDED_COMMAND_BYTES: u64 = 256 << 20;
/// Time for which a result stays in spite of these limits, so that its sender can read it.
pub const MIN_RESULT_RETENTION_MS: u64 = 60_000;
/// Maximum number of agents of a rollout. Its start and its removal are one change set each.
pub const MAX_ROLLOUT_AGENTS: usize = 50_000;
/// Maximum number of rollouts per user. Beyond it, the oldest ended one is deleted.
pub const MAX_ROLLOUTS_EACH: usize = 1_000;
/// The same for their bytes: the payloads, and [`ROLLOUT_AGENT_BYTES`] for each agent.
pub const MAX_ROLLOUT_BYTES_EACH: u64 = 128 << 20;
/// Size of a recipient with its command.
pub const ROLLOUT_AGENT_BYTES: u64 = 1 << 10;
/// Time for which a started command of a rollout keeps its place while no replica can continue it. Covers a reboot.
pub const ABANDONED_TIMEOUT_MS: u64 = 300_000;
/// Maximum number of sessions per `PlaceQueued`, which bounds the time to apply it.
pub const MAX_PLACED_AT_ONCE: usize = 256;
/// Maximum number of tags per session.
pub const MAX_TAGS: usize = 64;
/// Maximum number of users, and of groups, in a list that grants access. Also the maximum number of groups of a local user.
pub const MAX_AUDIENCE: usize = 128;
/// Maximum size of the name of a group in bytes, including the name of its identity provider.
pub const MAX_GROUP_NAME: usize = 320;
/// Maximum size of a tag in bytes.
pub const MAX_TAG: usize = 256;
/// Maximum size of reasons and errors in bytes. They are part of every listing and event.
pub const MAX_TEXT: usize = 2_000;
/// Maximum size of the metadata of an agent or session in bytes. Each change of the record logs it again.
pub const MAX_METADATA: usize = 64 << 10;
/// Maximum size of a template's manifest in bytes. Every session has a reference to it.
pub const MAX_MANIFEST: usize = 64 << 10;
/// Maximum size of the icons of all templates together, in bytes of their URLs. Fits 240 icons of the largest size.
pub const MAX_ICONS: usize = 21 << 20;
/// Maximum size of the name of a custom action in bytes.
pub const MAX_ACTION: usize = 64;
/// Maximum of all timeouts and durations in requests: ten years. Prevents overflows.
pub const MAX_SPAN_MS: u64 = 10 * 366 * 24 * 3_600_000;

// Limits per table. The total protects the memory of the nodes. The limit per user or agent (`..._EACH`) protects users
// from each other; operators and admins are exempt from it.

/// Budget of all records in bytes, unless an admin sets another. Admits a million sessions, and fits the 4 GiB of the chart.
pub const DEFAULT_BUDGET: u64 = 2_560 << 20;
/// Smallest budget. A smaller number probably lacks its unit.
pub const MIN_BUDGET: u64 = 16 << 20;
/// Ended commands, and the results of idempotency keys, can each take one part in this many of the budget.
pub const HISTORY_PART: u64 = 8;
/// Results can exceed the budget by one part in this many, because their commands were admitted.
pub const RESULT_RESERVE_PART: u64 = 8;
/// Maximum number of sessions or homes of a lost agent that one operation changes, which bounds the time to apply it.
pub const MAX_GIVEN_UP_AT_ONCE: usize = 100;
/// Maximum number of leases.
pub const MAX_LEASES: usize = 50_000;
/// Maximum number of leases per user or agent.
pub const MAX_LEASES_EACH: usize = 1_000;
/// Maximum number of candidates in all lease queues.
pub const MAX_CANDIDACIES: usize = 50_000;
/// Maximum number of candidates per user or agent.
pub const MAX_CANDIDACIES_EACH: usize = 1_000;
/// Maximum number of reserved lease prefixes.
pub const MAX_PREFIXES: usize = 1_000;
/// Maximum number of users and agents per reserved prefix.
pub const MAX_PREFIX_HOLDERS: usize = 100;
/// Maximum number of sessions. Beyond it, the session that ended first is deleted, unless it has files.
pub const MAX_SESSIONS: usize = 2_000_000;
/// Maximum number of live sessions of a user without a quota for sessions.
pub const MAX_LIVE_EACH: u32 = 1_000;
/// Maximum number of sessions per user that wait for capacity.
pub const MAX_WAITING_EACH: usize = 500;
/// Maximum number of sessions per user. Beyond it, the session that ended first is deleted, unless it has files.
pub const MAX_SESSIONS_EACH: usize = 2_000;
/// Maximum of [`Session::bytes`](crate::record::Session::bytes) per user. Beyond it, the sessions that ended first are deleted.
pub const MAX_SESSION_BYTES_EACH: u64 = 8 << 20;
/// Bytes for each session of a quota. They raise the maximum of a user with a quota above a thousand sessions.
pub const SESSION_BYTES_PER_QUOTA: u64 = 8 << 10;
/// Maximum number of ended sessions that are deleted for one limit in one operation, which bounds the time to apply it.
pub const MAX_EVICTED: usize = 1_000;
/// Maximum number of session names that are reserved for one user, because browsers have opened them.
pub const MAX_ORIGINS_EACH: usize = 2_000;
/// Maximum number of secrets.
pub const MAX_SECRETS: usize = 20_000;
/// Maximum number of secrets of each user, and of the templates together.
pub const MAX_SECRETS_EACH: usize = 200;
/// Maximum size of a secret in bytes. Fits a kubeconfig with ten clusters. Linux allows 128 KiB for one variable.
pub const MAX_SECRET_BYTES: usize = 64 << 10;
/// Maximum size of all secrets of one start in bytes. They must fit into one frame, in which JSON can double them.
pub const MAX_SECRET_BYTES_PER_START: usize = 256 << 10;
/// Maximum number of secrets to which a template refers, and a session besides.
pub const MAX_SECRET_REFERENCES: usize = 16;
/// Maximum number of records of homes. Only requests are rejected at this limit; a home that is left behind always gets one.
pub const MAX_HOMES: usize = 1_000_000;
/// Maximum number of persistent homes per user.
pub const MAX_HOMES_EACH: usize = 100;
/// Maximum number of unknown homes that are recorded per agent. The others are recorded once these are gone.
pub const MAX_UNKNOWN_HOMES: usize = 10_000;
/// Retention of ended sessions with their temporary homes, and of ended commands.
pub const ENDED_RETENTION_MS: u64 = 24 * 3_600_000;
/// Retention of a completed command that the cluster has sent for a session. It takes as much memory as the session, whose record
/// has the outcome.
pub const ROUTINE_RETENTION_MS: u64 = 3_600_000;
/// Retention of the homes of a deleted user.
pub const ORPHAN_RETENTION_MS: u64 = 30 * 24 * 3_600_000;
/// Maximum number of commands. Beyond it, the command that ended first is deleted.
pub const MAX_COMMANDS: usize = 4_000_000;
/// Maximum number of commands per session.
pub const MAX_COMMANDS_EACH: usize = 32;
/// Maximum number of templates.
pub const MAX_TEMPLATES: usize = 1_000;
/// Maximum number of users.
pub const MAX_USERS: usize = 100_000;
/// Maximum number of identity providers. One response lists them all.
pub const MAX_PROVIDERS: usize = 32;
/// Maximum number of agents.
pub const MAX_AGENTS: usize = 200_000;
/// Maximum number of API tokens.
pub const MAX_TOKENS: usize = 500_000;

/// Returns the delay before retry `n`, from 1.
pub(crate) fn backoff(n: u32) -> u64 {
    exponential(BACKOFF_BASE_MS, 2, BACKOFF_MAX_MS, n)
}

/// Returns the delay before retry `n` of a stop, from 1.
pub(crate) fn stop_backoff(n: u32) -> u64 {
    exponential(STOP_BACKOFF_BASE_MS, 4, STOP_BACKOFF_MAX_MS, n)
}

/// Returns the delay of a restart that follows `n` others.
pub(crate) fn restart_backoff(n: u32) -> u64 {
    if n == 0 {
        0
    } else {
        exponential(BACKOFF_BASE_MS, 2, RESTART_BACKOFF_MAX_MS, n)
    }
}

/// Returns delay `n`, from 1. Rules cannot use `regent_dial::Backoff`, which keeps a state and draws random numbers.
pub(crate) fn exponential(base: u64, factor: u64, max: u64, n: u32) -> u64 {
    base.saturating_mul(factor.saturating_pow(n.saturating_sub(1)))
        .min(max)
}

/// Truncates a text to [`MAX_TEXT`] bytes, at a character boundary.
pub fn cut(mut text: String) -> String {
    if text.len() > MAX_TEXT {
        let edge = (0..=MAX_TEXT)
            .rev()
            .find(|at| text.is_char_boundary(*at))
            .unwrap_or(0);
        text.truncate(edge);
    }
    text
}

/// Queued sessions that a request checks before it takes free room. The leader does that for every start.
pub const MAX_PROMISED: usize = 256;
/// The same for each user, from the oldest session on.
pub const MAX_PROMISED_EACH: usize = 4;

/// Smallest limit of disk space, in bytes. A smaller number probably lacks its unit.
pub const MIN_DISK: u64 = 1 << 20;
/// Part of a quota, in bytes, that a session without a disk limit gets at most. The rest stays for other sessions.
pub const DEFAULT_DISK: u64 = 10 << 30;

/// Length of a day.
pub const DAY_MS: u64 = 24 * 3_600_000;
/// Time between the saves of a home, unless its template sets another.
pub const DEFAULT_SAVE_INTERVAL_MS: u64 = 300_000;
/// Minimum of that time, because each save of a changed home is an entry in the log.
pub const MIN_SAVE_INTERVAL_MS: u64 = 5_000;
/// Maximum of the summed lengths of the files in a save. Holes count, so a sparse file cannot occupy an agent for hours.
pub const MAX_SAVE_BYTES: u64 = 256 << 30;
/// Unused bytes of a repository from which a fork is worth its job. That is the size of one pack.
pub const MIN_UNUSED_BYTES: u64 = 4 << 20;
/// Saves after which a home forks its repository in any case. Each adds about five files, which nodes list after each save.
pub const MAX_REPOSITORY_SAVES: u32 = 2_000;
/// Multiple of a user's disk quota that her repositories can take, with all history.
pub const STORE_QUOTA_FACTOR: u64 = 10;
/// Bytes that the repositories of a user can take however small her disk quota is.
pub const MIN_STORE_QUOTA_BYTES: u64 = 640 << 20;
/// Age up to which a home keeps its automatic saves although it is short of room.
pub const MIN_HISTORY_MS: u64 = DAY_MS;
/// Free space that saves leave on a disk, because the log may be on it: a tenth, and at most this many bytes.
pub const MAX_STORE_RESERVE_BYTES: u64 = 4 << 30;
/// Time until the log has the free space of all disks after an upload. Covers two heartbeats of agents at the default interval.
pub const DISK_REPORT_DELAY_MS: u64 = 25_000;
/// Notices about lost and rescued work that a home keeps. One loss usually causes two.
pub const MAX_HOME_NOTICES: usize = 4;
/// Number of folder stores that have each repository.
pub const MIRRORS: usize = 2;
/// Time after which the repositories of an offline store get another one. A reboot must be shorter.
pub const STORE_REPLACE_TIMEOUT_MS: u64 = 600_000;
/// Time between the checks of all files of a mirror.
pub const MIRROR_CHECK_INTERVAL_MS: u64 = 7 * DAY_MS;
/// Time for which a store is emptied after a request to remove its node. Clients repeat that request until it has finished.
pub const STORE_LEAVE_TIMEOUT_MS: u64 = 60_000;
/// Retention of a replaced repository. A backup of the cluster may still refer to it.
pub const REPOSITORY_RETENTION_MS: u64 = DAY_MS;
/// Maximum number of named snapshots per home. Each event of its saves lists them all.
pub const MAX_SNAPSHOTS: usize = 32;
/// Maximum number of named snapshots per user.
pub const MAX_SNAPSHOTS_EACH: usize = 100;
/// Number of the last saves that a home keeps.
pub const RECENT_SAVES: usize = 12;
/// Number of earlier hours of which a home keeps the last save. Hours without a save do not count.
pub const HOURLY_SAVES: usize = 24;
/// Number of earlier days of which a home keeps the last save. Days without a save do not count.
pub const DAILY_SAVES: usize = 7;
/// Number of snapshots from before a step back that a home keeps.
pub const UNDO_SNAPSHOTS: usize = 10;
/// Maximum number of rescued snapshots per home. Further copies stay on their machines.
pub const MAX_RESCUED_SNAPSHOTS: usize = 16;
/// Retention of a deleted home.
pub const TRASH_RETENTION_MS: u64 = 7 * DAY_MS;
/// Maximum number of temporary homes in the trash. Beyond it, the oldest one is erased.
pub const MAX_DISCARDED: usize = 100_000;
/// The same for each user, whatever her role is.
pub const MAX_DISCARDED_EACH: usize = MAX_SESSIONS_EACH;
/// Maximum number of such homes that one operation erases for a disk, which bounds its change set.
pub const MAX_ERASED_AT_ONCE: usize = 64;
/// Retention of the rescued files of a temporary home.
pub const RESCUE_RETENTION_MS: u64 = 7 * DAY_MS;
/// Maximum number of old copies that are remembered per home. Lost machines never confirm a deletion.
pub const MAX_OLD_COPIES: usize = 16;
/// Number of homes with running sessions that a drain copies at a time. Their targets reserve no capacity yet.
pub const MAX_PREFETCHES: usize = 4;
/// Time for which the restores of a target can fail before another agent is tried. That one has to copy all files again.
pub const TARGET_TIMEOUT_MS: u64 = 30_000;
/// Maximum number of such targets that a move remembers.
pub const MAX_FAILED_TARGETS: usize = 16;
/// Time for which a session runs again after its move has failed.
pub const MOVE_BACKOFF_MS: u64 = 15_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_a_bound() {
        assert_eq!(
            (1..=7).map(backoff).collect::<Vec<_>>(),
            [1000, 2000, 4000, 8000, 16000, 30000, 30000]
        );
        assert_eq!(
            (1..=5).map(stop_backoff).collect::<Vec<_>>(),
            [2000, 8000, 32000, 60000, 60000]
        );
        assert_eq!(backoff(u32::MAX), BACKOFF_MAX_MS);
    }

    #[test]
    fn texts_are_truncated_between_characters() {
        let long = "ä".repeat(MAX_TEXT);
        let short = cut(format!("x{long}"));
        assert!(short.len() <= MAX_TEXT && short.ends_with('ä'));
        assert_eq!(cut("short".to_owned()), "short");
    }
}
