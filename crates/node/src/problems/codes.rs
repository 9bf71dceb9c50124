//! All kinds of problems, each with its subject, its severity, its grace period and its remedy.
//!
//! A test keeps the table in `docs/reference/problems.md` equal to this one.

use std::time::Duration;

use regent_types::cluster::Severity;

// Grace periods, named after the ordinary event that each one covers.
const NONE: Duration = Duration::ZERO;
const ELECTION: Duration = Duration::from_secs(15);
const RESTART: Duration = Duration::from_secs(45);
const LOAD_PEAK: Duration = Duration::from_mins(5);
const MAINTENANCE: Duration = Duration::from_hours(1);

/// Remedy for the absent node or agent of a machine from `regent init` or `join`.
pub(super) const MACHINE_ACTION: &str = "start machine {id} and its services, or repair its network; if its address has changed, run \
     `regent init --address ADDRESS` there; if it or the data of its node is lost, run `regent cluster add --replace {id}`";

/// Properties that all problems of one code share.
pub struct Spec {
    pub name: &'static str,
    /// Kind of the subject.
    pub(crate) subject: &'static str,
    pub severity: Severity,
    /// Time for which a new problem has the severity `info`.
    pub(crate) grace: Duration,
    /// Remedy. `{id}` is replaced by the id of the subject.
    pub(crate) action: &'static str,
}

macro_rules! codes {
    ($($code:ident, $name:literal, $subject:literal, $severity:ident, $grace:ident, $action:literal;)*) => {
        /// Kind of a problem. Causes come before their consequences.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum ProblemCode {
            $($code,)*
        }

        impl ProblemCode {
            pub const ALL: &[Self] = &[$(Self::$code,)*];

            pub fn spec(self) -> Spec {
                match self {
                    $(Self::$code => Spec {
                        name: $name,
                        subject: $subject,
                        severity: Severity::$severity,
                        grace: $grace,
                        action: $action,
                    },)*
                }
            }
        }
    };
}

codes! {
    NoQuorum, "no_quorum", "cluster", Error, ELECTION,
        "start the missing nodes or repair the network; if their data is lost for good, see `regent cluster recover --help`; \
         if they still serve, they may have removed this node";
    NoLeader, "no_leader", "cluster", Error, ELECTION,
        "check that the peer ports of all nodes are reachable in both directions, and read the logs of the nodes";
    StatesDiffer, "states_differ", "cluster", Error, NONE,
        "stop all writes, keep all data folders, and restore from a backup";
    LeasesFrozen, "leases_frozen", "cluster", Error, NONE,
        "wait; or, if all nodes and lease holders of the previous cluster have stopped, run `regent cluster unfreeze \
         --old-cluster-is-dead`";
    AccountsUnconfirmed, "accounts_unconfirmed", "cluster", Error, NONE,
        "repeat the deletions of users, the new passwords and the lower roles since the backup; then run \
         `regent cluster confirm-accounts`";
    BudgetReached, "budget_reached", "cluster", Error, NONE,
        "delete records of that table; or give all nodes more memory, and raise `regent cluster budget`";
    BudgetLow, "budget_low", "cluster", Warning, NONE,
        "delete records of that table; or give all nodes more memory, and raise `regent cluster budget`";
    FoldersDiffer, "folders_differ", "cluster", Warning, NONE,
        "mount the same storage on these agents, or give the folders different names";
    TwoVoters, "two_voters", "cluster", Error, MAINTENANCE,
        "add a third node with `regent cluster add`";
    VotersShareMachine, "voters_share_machine", "cluster", Warning, RESTART,
        "give each voter a machine of its own";
    VersionsDiffer, "versions_differ", "cluster", Error, MAINTENANCE,
        "finish the upgrade on all nodes";
    RecoveryKeyNotKept, "recovery_key_not_kept", "cluster", Error, NONE,
        "run `regent cluster recovery-key` as an admin, and keep its output outside of the cluster";
    NodeUnreachable, "node_unreachable", "node", Error, RESTART,
        "start the node and read its log, or repair its network or its `--advertise-peer`; if its machine or its data is lost, \
         run `regent cluster remove {id}`, and add another node with `regent cluster add`";
    NodeNotServing, "node_not_serving", "node", Error, RESTART,
        "read the log of the node, and check that the peer ports of all nodes are reachable in both directions";
    NodeLagging, "node_lagging", "node", Error, RESTART,
        "read the log of the node, and check its disk, its load and its network; then restart it";
    NodeDiverged, "node_diverged", "node", Error, NONE,
        "run `regent cluster remove {id}`, add another node with `regent cluster add`, and keep the data folder for a bug \
         report";
    NodePanicked, "node_panicked", "node", Error, NONE,
        "report this bug with the log of the node; if a node runs another version, transfer the leadership to it; the problem ends an hour after the last panic, or when the node restarts";
    NodeJoining, "node_joining", "node", Error, MAINTENANCE,
        "read the logs of the node and of the leader, or give it up with `regent cluster remove {id}`";
    NodeLeaving, "node_leaving", "node", Error, MAINTENANCE,
        "keep `regent cluster remove {id}` running, and check that the other stores are online and have room";
    ClockWrong, "clock_wrong", "node", Error, NONE,
        "synchronise the clock with NTP";
    DiskHung, "disk_hung", "node", Error, NONE,
        "repair the disk or replace the node; if the disk is only slow, raise `--election-timeout` on all nodes";
    DiskSlow, "disk_slow", "node", Error, LOAD_PEAK,
        "use a faster disk, or raise `--election-timeout` on all nodes to half the sync time or more";
    NetworkSlow, "network_slow", "node", Error, LOAD_PEAK,
        "raise `--election-timeout` on all nodes to four times the round trip";
    DiskLow, "disk_low", "node", Error, NONE,
        "free some space outside of the data folder, or enlarge the disk";
    SnapshotLacksRoom, "snapshot_lacks_room", "node", Error, NONE,
        "free some space outside of the data folder, or enlarge the disk; without snapshots, the log grows until the node stops";
    OpenFilesLow, "open_files_low", "node", Error, RESTART,
        "raise the limit of the node (`LimitNOFILE=`), or find the client that keeps connections open";
    CertificateExpiring, "certificate_expiring", "node", Error, NONE,
        "replace the file by a new certificate; the node loads it without a restart";
    CertificateUnusable, "certificate_unusable", "node", Error, RESTART,
        "correct the files; the node loads them without a restart";
    KeysNotStored, "keys_not_stored", "node", Error, RESTART,
        "make the data folder of the node writable, or free some space there; check its clock";
    RotationUnfinished, "rotation_unfinished", "node", Error, RESTART,
        "start or repair the node; if it is lost, replace it or run `regent cluster remove {id}`";
    BrowserPortFailing, "browser_port_failing", "node", Error, RESTART,
        "stop the program that has the port, or let the node open it (`AmbientCapabilities=CAP_NET_BIND_SERVICE`)";
    DnsHookMissing, "dns_hook_missing", "node", Error, NONE,
        "install the program on every node, because the leader runs it; the user of the node must be able to execute it";
    CertificateOrderFailing, "certificate_order_failing", "cluster", Error, NONE,
        "remove the cause that the message names; the cluster retries within 6 hours, or at once if you repeat `regent cluster \
         browser-access set`";
    BrowserCertificateExpiring, "browser_certificate_expiring", "cluster", Error, RESTART,
        "run `regent cluster browser-access set` with a new certificate, or with --acme";
    BackupFailing, "backup_failing", "node", Error, NONE,
        "make the folder of `--backup-dir` writable, or free some space there";
    AuditLogFailing, "audit_log_failing", "node", Error, RESTART,
        "make the file of `--audit-log` writable, or free some space there; events are kept for at most an hour";
    ProviderUnreachable, "provider_unreachable", "node", Error, RESTART,
        "repair the provider or the way to it, or correct its settings with `regent provider apply`";
    StoreOffline, "store_offline", "node", Error, RESTART,
        "mount or repair the disk of the store, or the access to its bucket";
    StoreFull, "store_full", "node", Error, NONE,
        "enlarge the disk of the store, or free space on it; `regent home delete` deletes snapshots and erases homes in the trash";
    StoreCopied, "store_copied", "node", Error, RESTART,
        "on the copy, run `regent leave --force` and join again; or give its node an empty folder as `--home-store`";
    StoreKeepsVersions, "store_keeps_versions", "node", Warning, NONE,
        "use a bucket without versioning, or let a lifecycle rule expire noncurrent versions after the time that you accept; with a rule, this warning stays";
    ManifestsOutdated, "manifests_outdated", "node", Error, RESTART,
        "repair the store, so that the node can read and write its folder `manifests`";
    UnknownRepositories, "unknown_repositories", "node", Error, RESTART,
        "check them with `regent cluster read-store`, and delete those that are no longer needed; but if the cluster was \
         restored without `--recovery-key-file`, restore it again with that";
    StoreAwaited, "store_awaited", "store", Error, RESTART,
        "start a node with it as `--home-store`; if it is lost or unreadable, run `regent cluster give-up-store {id}`";
    SingleStore, "single_store", "cluster", Error, RESTART,
        "give a node on another machine a `--home-store`, or use a bucket";
    MirrorsMissing, "mirrors_missing", "cluster", Error, MAINTENANCE,
        "switch off no machine, and check that stores on two machines are online and have room";
    NoRoomForLoss, "no_room_for_loss", "cluster", Error, RESTART,
        "enlarge the disks of the agents or add a machine; or delete homes and snapshots that are no longer needed";
    RotationLacksRoom, "rotation_lacks_room", "cluster", Error, RESTART,
        "enlarge the disks of the stores, raise the quota, or delete snapshots; old history also frees room within a week";
    OldKeyOpensSaves, "old_key_opens_saves", "cluster", Warning, NONE,
        "wait; the homes are uploaded with a new password one at a time, each at one of its next saves";
    AgentCopied, "agent_copied", "agent", Error, NONE,
        "if the refused machine is the copy, run `regent leave` on it, or switch it off; to keep it instead, switch the other one \
         off, and restart its agent with a new token from `regent agent token {id}`";
    AgentOffline, "agent_offline", "agent", Error, RESTART,
        "start the agent or repair its network; if its machine is lost, run `regent agent lost {id}` and then `regent agent \
         delete {id}`; if it is empty and off on purpose, run `regent agent cordon {id}`";
    AgentWithoutLeader, "agent_without_leader", "agent", Error, RESTART,
        "read the logs of its replicas; repair their data folder or their engine";
    AgentUnhealthy, "agent_unhealthy", "agent", Error, RESTART,
        "remove the cause that the message names; the agent notices that, and need not be restarted";
    AgentDiskLow, "agent_disk_low", "agent", Error, NONE,
        "free some space on the machine; `regent home list --agent {id}` shows its homes";
    AgentTokenExpiring, "agent_token_expiring", "agent", Error, NONE,
        "revoke the agent's tokens in `regent token list` that you do not know; then restart each replica with your newest token, or \
         with a new one from `regent agent token {id}`";
    ReplacementsPaused, "replacements_paused", "cluster", Error, RESTART,
        "check the network between agents and nodes, and run `regent agent lost` for each machine that is lost";
    SessionsCannotMove, "sessions_cannot_move", "agent", Error, RESTART,
        "give another machine what it lacks; `regent agent get` shows that for each. If these sessions belong on this machine, give \
         their template a `placement`";
    DrainUnfinished, "drain_unfinished", "agent", Warning, MAINTENANCE,
        "wait for their owners, or move or end them with `regent agent drain {id} --deadline DURATION`";
    CommandsWaiting, "commands_waiting", "agent", Warning, NONE,
        "remove the cause that the message names, or cancel the commands; `regent command list --agent {id}` shows them";
    NoIsolation, "no_isolation", "agent", Warning, NONE,
        "unless these users trust each other, start the agent with `--isolation sandbox`";
    SessionWithoutAgent, "session_without_agent", "session", Error, RESTART,
        "bring its agent back, or make room on another one";
    SessionNotStopping, "session_not_stopping", "session", Error, RESTART,
        "read the log of its agent";
    SessionWaiting, "session_waiting", "session", Error, LOAD_PEAK,
        "remove the cause that the message names; the session continues by itself";
    SessionQueued, "session_queued", "session", Warning, NONE,
        "end other sessions, add an agent, or run `regent session delete {id}`";
    SessionNotReady, "session_not_ready", "session", Warning, NONE,
        "read `regent session logs {id}`, and correct the program or the readiness check of its template";
    SessionLacksSecret, "session_lacks_secret", "session", Warning, NONE,
        "create the secret, or update the session with `regent session restart {id} --update`; otherwise its next crash ends it, \
         and no drain can move it";
    HomeUnprotected, "home_unprotected", "home", Error, RESTART,
        "remove the cause that the message names; the next save follows automatically";
    SavesLate, "saves_late", "home", Error, RESTART,
        "check the load and the log of its agent; if the home is only large, use `saveExclude` or raise `saveInterval` in its \
         template";
    SavesDamaged, "saves_damaged", "home", Error, RESTART,
        "bring back a missing store; otherwise export what is needed from the saves that `regent home history` marks, and \
         delete them";
    HomeNotFullySaved, "home_not_fully_saved", "home", Warning, NONE,
        "its owner can delete what is named; a template can leave files out with `saveExclude`";
    HomeUnknown, "home_unknown", "home", Warning, NONE,
        "give it to its owner with `regent home assign`, or run `regent home delete`";
    ProblemRecurs, "problem_recurs", "problem", Error, NONE,
        "read the log of its subject, which may keep crashing or losing its network; this ends five minutes after the last time";
    HiddenProblems, "hidden_problems", "cluster", Error, NONE,
        "ask an admin to run `regent cluster status`";
}

#[cfg(test)]
mod tests {
    use regent_types::duration::HumanDuration;

    use super::*;

    #[test]
    fn reference_page_lists_all_codes() {
        let page = include_str!("../../../../docs/reference/problems.md");
        let (_, table) = page.split_once("## Codes").unwrap();
        let mut rows = table.lines().filter(|line| line.starts_with("| `"));
        for code in ProblemCode::ALL {
            let Spec {
                name,
                subject,
                severity,
                grace,
                action,
            } = code.spec();
            let grace = match grace.as_secs() {
                0 => String::new(),
                seconds => format!(" after {}", HumanDuration(seconds * 1_000)),
            };
            let action = action.replace("{id}", "ID");
            let expected = format!(
                "| `{name}` | {subject} | {}{grace} | {action} |",
                severity.as_str()
            );
            assert_eq!(rows.next(), Some(expected.as_str()));
        }
        assert_eq!(rows.next(), None);
    }
}
