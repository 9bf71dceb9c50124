//! All permissions: for writes, reads, lists, events and streams.
//!
//! Writes are authorized when they are evaluated. So a revoked token cannot change anything, even through a node that has
//! not applied the revocation yet. `docs/reference/permissions.md` has the resulting table, which a test compares with the API.

use std::collections::BTreeSet;

use regent_types::{AgentId, LeaseName, Principal, Revision, UserName};

use crate::actor::Identity;
use crate::outcome::Rejection;
use crate::record::{
    Agent, Command, Home, JoinScope, Lease, Role, Rollout, SecretOwner, Session, Subject, Template, User,
    Writers,
};
use crate::state::State;
use crate::store::tables::AnyRecord;

/// An action, with the record that it applies to.
#[derive(Debug, Clone, Copy)]
#[allow(missing_docs, reason = "the names say everything")]
pub enum Permission<'a> {
    /// Operations of gateways and of the leader's periodic tasks.
    ActAsCluster,
    /// Seeing an event of this revision about this record.
    WatchEvent(Revision, &'a AnyRecord),

    /// Creating a session for this owner.
    CreateSession(&'a UserName),
    /// Listing the sessions of this user, or of all.
    ListSessions(Option<&'a UserName>),
    ReadSession(&'a Session),
    /// The values of the variables that its creator has set.
    ReadSessionVariables(&'a Session),
    /// Pages in a browser. Also for the users and groups with which the session is shared.
    OpenSessionPage(&'a Session),
    /// Ports, logs and the last output.
    UseSession(&'a Session),
    /// Programs and files. Includes [`Permission::UseSession`].
    ExecInSession(&'a Session),
    ShareSession(&'a Session),
    ChangeSession(&'a Session),
    DeleteSession(&'a Session),
    RestartSession(&'a Session),
    HibernateSession(&'a Session),
    WakeSession(&'a Session),

    /// Listing the homes of this user, or of all.
    ListHomes(Option<&'a UserName>),
    ReadHome(&'a Home),
    DeleteHome(&'a Home),
    /// Deleting a saved home or an automatic save before its retention is over. A stolen token must not destroy the way back.
    EraseSaves,
    /// Saving, reverting and copying a home, and deleting its snapshots.
    ChangeSaves(&'a Home),
    /// Reading its saved files or their key. Like [`Permission::ExecInSession`].
    ExportHome(&'a Home),
    AssignHome,

    /// Knowing why agents cannot run a template.
    DiagnoseAgents,
    /// Also for its senders.
    ReadAgent(&'a AgentId),
    /// Its events, the addresses and tokens of its replicas, and the users that it lists.
    ReadAgentDetails(&'a AgentId),
    RegisterAgent(&'a AgentId),
    /// Setting properties of an agent that the agent itself cannot change.
    PinAgentProperties,
    ConnectAgent(&'a AgentId),
    ScheduleAgent,
    DeclareAgentLost,
    ReadBudget,
    DeleteAgent,

    ReadCommand(&'a Command),
    /// Sending a custom action to this agent. Naming a session in it also needs [`Permission::UseSession`].
    SendCustomAction(&'a AgentId),
    /// Sending an action on sessions as a command.
    SendSessionAction,
    CancelCommand(&'a Command),
    RetryCommand(&'a Command),
    DeleteCommand(&'a Command),
    /// Reading, cancelling, retrying and deleting it. Starting one needs [`Permission::SendCustomAction`] for each of its agents.
    UseRollout(&'a Rollout),

    HoldLease(&'a LeaseName),
    /// Renewing or releasing a lease of this owner.
    KeepLease(&'a LeaseName, &'a Principal),
    /// Moving or withdrawing a candidate of this owner.
    KeepCandidate(&'a Principal),
    /// Seeing the leases and candidates of this owner in lists and events.
    ListLeases(&'a Principal),
    ReadLease(&'a Lease),
    /// Watching a name. Each holder is shown only with [`Permission::ReadLease`].
    WatchLease(&'a LeaseName),
    RevokeLease,
    ListLeasePrefixes,
    ReserveLeaseNames,

    /// Seeing a template, and owning sessions of it.
    UseTemplate(&'a Template),
    ReadTemplateVariables,
    ChangeTemplate,
    DeleteTemplate,

    /// Listing, setting and deleting the secrets of this owner, and referring to them. No permission covers reading a value.
    ManageSecrets(&'a SecretOwner),

    ReadUser(&'a UserName),
    CreateUser,
    DeleteUser,
    SetPassword(&'a UserName),
    SetQuota,
    SetRoleOrGroups,

    /// Listing the tokens of this user, or all tokens.
    ListTokens(Option<&'a UserName>),
    CreateToken(&'a Subject),
    /// Creating a token that outlives the caller's.
    CreatePermanentToken(&'a Subject),
    /// `None` is a token that does not exist, so that callers cannot find out which ids do.
    RevokeToken(Option<&'a Subject>),

    /// Reading and changing identity providers.
    ManageProviders,

    ReadMetricHistory,
    TransferLeadership,
    RemoveMember,
    TakeBackup,
    ReadRecoveryKey,
    ManageCluster,
    Unfreeze,
    ConfirmAccounts,
}

/// Returns true if the caller has the permission.
pub fn may(state: &State, caller: &Identity, permission: Permission<'_>) -> bool {
    decide(state, &caller.principal, caller.role, permission).is_ok()
}

/// Returns a rejection with the reason unless the caller has the permission.
pub fn authorize(state: &State, caller: &Identity, permission: Permission<'_>) -> Result<(), Rejection> {
    let who = &caller.principal;
    let Err(denial) = decide(state, who, caller.role, permission) else {
        return Ok(());
    };
    Err(Rejection::Forbidden(match denial {
        Denial::Role(role, what) => format!("{who} may not {what}: this requires the role {}", role.as_str()),
        Denial::Other(message) => message,
    }))
}

/// Like [`may`], for the owner of a record, who is not the caller. Returns false if that user was deleted.
pub(crate) fn owner_may(state: &State, owner: &Principal, permission: Permission<'_>) -> bool {
    let role = match owner {
        Principal::User(name) => state.user(name).map(|user| user.role),
        Principal::Agent(_) => Some(Role::Agent),
    };
    role.is_some_and(|role| decide(state, owner, role, permission).is_ok())
}

/// Returns why a session must neither start nor be used: its owner has lost access to its template, its size, a folder to
/// which it writes, or this agent.
pub(crate) fn exclusion(state: &State, session: &Session, agent: Option<&AgentId>) -> Option<String> {
    let name = &session.user;
    let template = &session.template;
    let Some(owner) = state.owner_of(session) else {
        return Some(format!("user {name} was deleted"));
    };
    // A later template of the same name gives no access to a restricted session.
    let own_template = state
        .template(template)
        .filter(|template| !session.options.is_restricted || template.id == session.options.template_id);
    let may_use_template = match own_template {
        Some(template) => owner_may(
            state,
            &Principal::User(name.clone()),
            Permission::UseTemplate(template),
        ),
        None => !session.options.is_restricted || owner.role >= Role::Operator,
    };
    if !may_use_template {
        return Some(format!("user {name} may no longer use template {template}"));
    }
    if let Some(right) = own_template.and_then(|template| lost_right(owner, session, template)) {
        return Some(format!(
            "user {name} may no longer {right}; an update of the session continues without that"
        ));
    }
    exclusion_from_agent(state, owner, agent?)
}

/// Returns a right that a session uses, and that its template no longer gives to its owner. It completes "may no longer".
fn lost_right(owner: &User, session: &Session, template: &Template) -> Option<String> {
    let options = &session.options;
    let settings = &template.settings;
    let size = settings
        .sizes
        .iter()
        .find(|size| Some(&size.name) == options.size.as_ref());
    // A size that was renamed or removed keeps the groups that it had.
    let groups = size.map_or(&options.size_groups, |size| &size.groups);
    if let Some(name) = &options.size
        && !may_use_size(owner, groups)
    {
        return Some(format!("use size {name}"));
    }
    let folder = options
        .writable_folders
        .iter()
        .find(|folder| !may_write(owner, template, folder))?;
    Some(format!("write to folder {folder}"))
}

/// Returns true if the sessions of a user may have a size that is for these groups.
pub fn may_use_size(user: &User, groups: &BTreeSet<String>) -> bool {
    groups.is_empty() || user.role >= Role::Operator || !groups.is_disjoint(&user.groups)
}

/// Returns true if a template lets the sessions of a user write to a shared folder. No role is exempt.
pub(crate) fn may_write(user: &User, template: &Template, folder: &str) -> bool {
    match template.settings.folders.get(folder) {
        Some(Writers::All) => true,
        Some(Writers::Groups(groups)) => !groups.is_disjoint(&user.groups),
        None => false,
    }
}

/// Returns why a user may no longer read what her sessions have written on an agent.
fn exclusion_from_agent(state: &State, owner: &User, id: &AgentId) -> Option<String> {
    (!may_run_on(owner, state.agent(id)?))
        .then(|| format!("user {} may no longer use agent {id}", owner.name))
}

/// Returns why a home must stay on its agent: its owner has lost access to that, and a move would give her the files anyway. Only
/// an operator ends that, by draining or deleting the agent.
pub(crate) fn confinement(state: &State, home: &Home) -> Option<String> {
    let owner = state
        .user(&home.user)
        .filter(|user| Some(user.id) == home.user_id)?;
    let agent = state.agent(home.files.agent()?)?;
    if owner.role >= Role::Operator || agent.is_draining() {
        return None;
    }
    exclusion_from_agent(state, owner, &agent.id)
}

/// Returns true if the agent may run sessions of this user. No role is exempt, because placement would otherwise put the
/// sessions of operators on reserved machines.
pub(crate) fn may_run_on(owner: &User, agent: &Agent) -> bool {
    agent
        .allowed
        .as_ref()
        .is_none_or(|allowed| allowed.contains(owner))
}

/// Returns true if the limits per user or agent apply to this role. They protect users from each other.
pub fn has_limits(role: Role) -> bool {
    role < Role::Operator
}

/// Returns true if a role has all rights of another.
pub(crate) fn includes(role: Role, other: Role) -> bool {
    role >= other
}

/// Returns a role, or the maximum if that is lower.
pub(crate) fn limited(role: Role, max: Option<Role>) -> Role {
    role.min(max.unwrap_or(role))
}

/// Returns true if the rate limit of requests applies to this role.
pub fn has_rate_limit(role: Role) -> bool {
    role < Role::Admin
}

enum Denial {
    /// The missing role, and the action as the end of "may not ...". Needs no allocation, because lists deny many records.
    Role(Role, &'static str),
    Other(String),
}

fn decide(state: &State, who: &Principal, role: Role, permission: Permission<'_>) -> Result<(), Denial> {
    use Permission as P;
    let at_least = |needed: Role| {
        move |is_own: bool, what| {
            if is_own || role >= needed {
                Ok(())
            } else {
                Err(Denial::Role(needed, what))
            }
        }
    };
    // Each takes a condition under which the role is not needed, and the action.
    let operator = at_least(Role::Operator);
    let admin = at_least(Role::Admin);
    let only = |is_permitted: bool, message: &dyn Fn() -> String| {
        if is_permitted {
            Ok(())
        } else {
            Err(Denial::Other(message()))
        }
    };
    let same_as = |other| decide(state, who, role, other);
    let is_user = |name: &UserName| matches!(who, Principal::User(own) if own == name);
    let is_agent = |id: &AgentId| matches!(who, Principal::Agent(own) if own == id);
    let owns = |session: &Session| is_user(&session.user) && state.owner_of(session).is_some();
    let user = || match who {
        Principal::User(name) => state.user(name).map(AsRef::as_ref),
        Principal::Agent(_) => None,
    };
    let has_sent = |command: &Command| {
        let sender = command.custom().map(|custom| custom.sender_id);
        user().is_some_and(|user| Some(user.id) == sender)
    };
    let is_sender_of = |id: &AgentId| {
        let senders = state.agent(id).and_then(|agent| agent.senders.as_ref());
        senders
            .zip(user())
            .is_some_and(|(senders, user)| senders.contains(user))
    };
    let is_reader = |name: &LeaseName| {
        let readers = state.prefix_of(name).map(|prefix| &prefix.readers);
        // No prefix opens the leases of a user or an agent.
        let is_private = name.user().is_some() || name.agent().or_else(|| name.host()).is_some();
        !is_private
            && readers
                .zip(user())
                .is_some_and(|(readers, user)| readers.contains(&user.name))
    };
    let while_admitted = |session: &Session| match exclusion(state, session, session.agent.as_ref()) {
        Some(why) if role < Role::Operator => Err(Denial::Other(why)),
        _ => Ok(()),
    };
    let is_reserved = |name: &LeaseName| match name.user() {
        Some(user) => matches!(who, Principal::User(own) if own.as_str() == user),
        None => state
            .prefix_of(name)
            .is_some_and(|prefix| prefix.holders.contains(who)),
    };
    match permission {
        P::ActAsCluster => Err(Denial::Other("only the cluster itself may do this".to_owned())),
        P::WatchEvent(revision, record) => {
            let is_of_former_user = user().is_some_and(|user| revision.0 < user.id.0);
            if is_of_former_user && !matches!(record, AnyRecord::Template(_)) {
                operator(false, "watch events from before its creation")?;
            }
            match record {
                AnyRecord::Session(session) => same_as(P::ReadSession(session)),
                AnyRecord::Home(home) => same_as(P::ReadHome(home)),
                AnyRecord::Saves(saves) => match state.home(&saves.id) {
                    Some(home) => same_as(P::ReadHome(home)),
                    None => operator(false, "watch saves of other users"),
                },
                AnyRecord::Repository(_) | AnyRecord::Origin(_) | AnyRecord::Recipient(_) => {
                    same_as(P::ActAsCluster)
                }
                AnyRecord::Agent(agent) => same_as(P::ReadAgentDetails(&agent.id)),
                AnyRecord::Rollout(rollout) => same_as(P::UseRollout(rollout)),
                AnyRecord::Command(command) => same_as(P::ReadCommand(command)),
                AnyRecord::Lease(lease) => same_as(P::ListLeases(&lease.owner)),
                AnyRecord::Candidate(candidate) => same_as(P::ListLeases(&candidate.owner)),
                AnyRecord::LeasePrefix(_) => same_as(P::ListLeasePrefixes),
                AnyRecord::Template(template) => {
                    // Earlier versions are hidden once the template is restricted.
                    same_as(P::UseTemplate(state.template(&template.name).unwrap_or(template)))?;
                    same_as(P::UseTemplate(template))
                }
                AnyRecord::Secret(secret) => match &secret.key.owner {
                    SecretOwner::User(_, name) => same_as(P::ReadUser(name)),
                    SecretOwner::Templates => same_as(P::ManageSecrets(&SecretOwner::Templates)),
                },
                AnyRecord::Provider(_) => same_as(P::ManageProviders),
                AnyRecord::User(user) => same_as(P::ReadUser(&user.name)),
                AnyRecord::Token(token) => match &token.subject {
                    Subject::User(name) => same_as(P::ListTokens(Some(name))),
                    Subject::Agent(_) => admin(false, "watch tokens of agents"),
                    Subject::Join(_) => operator(false, "watch join tokens"),
                },
                AnyRecord::Member(_) | AnyRecord::Restored(_) | AnyRecord::Cluster(_) => {
                    operator(false, "watch the cluster")
                }
            }
        }

        P::CreateSession(owner) => operator(is_user(owner), "create sessions for other users"),
        P::ListSessions(owner) => operator(owner.is_some_and(is_user), "list sessions of other users"),
        P::ReadSession(session) => operator(owns(session), "read sessions of other users"),
        P::ReadSessionVariables(session) => only(owns(session), &|| {
            "only the owner of a session may read its variables".to_owned()
        }),
        P::OpenSessionPage(session) => {
            let shared_with = session.options.shared_with.as_ref();
            let is_guest = shared_with
                .zip(user())
                .is_some_and(|(guests, user)| guests.contains(user));
            operator(
                owns(session) || is_guest,
                "open sessions that are not shared with it",
            )?;
            while_admitted(session)
        }
        P::UseSession(session) => {
            // Names are unique across users, so the caller has probably meant a session of her own.
            only(owns(session) || role >= Role::Operator, &|| {
                format!(
                    "session {} belongs to another user; the list of sessions has the names of yours",
                    session.name
                )
            })?;
            while_admitted(session)
        }
        P::ExecInSession(session) => {
            same_as(P::UseSession(session))?;
            operator(
                state.allows_exec(session),
                "start programs or copy files if the template sets `allowExec: false`",
            )
        }
        P::ShareSession(session) => operator(owns(session), "share sessions of other users"),
        P::ChangeSession(session) => operator(owns(session), "change sessions of other users"),
        P::DeleteSession(session) => operator(owns(session), "delete sessions of other users"),
        P::RestartSession(session) => operator(owns(session), "restart sessions of other users"),
        P::HibernateSession(session) => operator(owns(session), "hibernate sessions of other users"),
        P::WakeSession(session) => operator(owns(session), "wake sessions of other users"),

        P::ListHomes(owner) => operator(owner.is_some_and(is_user), "list homes of other users"),
        P::ReadHome(home) | P::DeleteHome(home) | P::ChangeSaves(home) => match home.user_id {
            Some(id) => operator(
                user().is_some_and(|user| user.id == id),
                "access homes of other users",
            ),
            // This includes unknown homes, because they may belong to deleted users.
            None => admin(false, "access homes without an owner"),
        },
        P::ExportHome(home) => {
            same_as(P::ReadHome(home))?;
            if role < Role::Operator
                && let Some((owner, agent)) = user().zip(home.files.agent())
                && let Some(why) = exclusion_from_agent(state, owner, agent)
            {
                return Err(Denial::Other(why));
            }
            let template = state.template_of_home(home);
            let is_open = |template: &Template| {
                !template.settings.forbids_exec && decide(state, who, role, P::UseTemplate(template)).is_ok()
            };
            operator(
                !home.is_locked && template.is_some_and(|template| is_open(template)),
                "read the files of a home whose template sets `allowExec: false`, is reserved for others or was deleted",
            )
        }
        P::EraseSaves => admin(false, "erase a saved home or an automatic save before it expires"),
        P::AssignHome => operator(false, "assign homes"),

        P::DiagnoseAgents => operator(role == Role::Agent, "see why agents cannot run a template"),
        P::ReadAgent(id) => operator(
            is_agent(id) || is_sender_of(id),
            "read agents that do not list it as a sender",
        ),
        P::ReadAgentDetails(id) => operator(is_agent(id), "read the details of other agents"),
        P::RegisterAgent(id) => operator(is_agent(id), "register other agents"),
        P::PinAgentProperties => operator(false, "set properties of agents"),
        P::ConnectAgent(id) => only(is_agent(id) || role == Role::Admin, &|| {
            format!("the token of {who} cannot be used to connect agent {id}")
        }),
        P::ScheduleAgent => operator(false, "cordon or drain agents"),
        P::ReadBudget => operator(false, "read the budget of the records"),
        P::DeclareAgentLost => operator(false, "declare agents lost"),
        P::DeleteAgent => operator(false, "delete agents"),

        P::ReadCommand(command) => {
            let is_of_own_session = || state.session_of(command).is_some_and(|session| owns(session));
            operator(
                has_sent(command) || is_of_own_session(),
                "read commands of other users",
            )
        }
        P::SendCustomAction(id) => only(is_sender_of(id) || role >= Role::Operator, &|| {
            format!(
                "{who} is not a sender of agent {id}; an operator can list all its senders anew with `regent agent register {id} --sender NAME...`"
            )
        }),
        P::SendSessionAction => operator(false, "send the actions of sessions as commands"),
        P::CancelCommand(command) => operator(has_sent(command), "cancel commands that it has not sent"),
        P::RetryCommand(command) => {
            operator(has_sent(command), "retry commands that it has not sent")?;
            // A retry sends it again, so it needs the same rights.
            same_as(P::SendCustomAction(&command.agent))?;
            match state.session_of(command) {
                Some(session) => same_as(P::UseSession(session)),
                None => operator(
                    command.session.is_none(),
                    "retry commands of sessions that were deleted",
                ),
            }
        }
        P::UseRollout(rollout) => operator(
            user().is_some_and(|user| user.id == rollout.sender_id),
            "use rollouts of other users",
        ),
        P::DeleteCommand(command) => operator(has_sent(command), "delete commands that it has not sent"),

        // Another holder would prevent the agent's own connections from leading.
        P::HoldLease(name) if name.as_str().starts_with("agent/") => Err(Denial::Other(format!(
            "{name} is reserved for the connections of that agent"
        ))),
        P::HoldLease(name) if name.as_str().starts_with("host/") => Err(Denial::Other(format!(
            "{name} is reserved for the exclusive sessions of that agent"
        ))),
        P::HoldLease(name) => match (name.user(), state.prefix_of(name)) {
            (Some(user), _) => only(is_reserved(name), &|| {
                format!("lease {name} is reserved for user {user}")
            }),
            (None, Some(prefix)) => only(is_reserved(name) || role >= Role::Operator, &|| {
                format!(
                    "leases with the prefix {} are reserved, and not for {who}; an operator can change that with \
                     `regent lease prefix set`",
                    prefix.name
                )
            }),
            (None, None) => Ok(()),
        },
        // Its fencing token is no secret, so any copy of the agent's API token could depose the leading replica.
        P::KeepLease(name, _) if name.agent().is_some() => Err(Denial::Other(format!(
            "only the connection that holds {name} can renew or release it"
        ))),
        P::KeepLease(_, owner) => only(owner == who, &|| format!("the lease belongs to {owner}")),
        P::KeepCandidate(owner) => only(owner == who, &|| format!("the candidate belongs to {owner}")),
        P::ListLeases(owner) => operator(owner == who, "list leases of others"),
        P::ReadLease(lease) => operator(
            lease.owner == *who || is_reserved(&lease.name) || is_reader(&lease.name),
            "read leases of others",
        ),
        P::WatchLease(name) => operator(
            name.agent().or_else(|| name.host()).as_ref().is_none_or(is_agent),
            "watch leases of other agents",
        ),
        P::RevokeLease => operator(false, "revoke leases"),
        P::ListLeasePrefixes => operator(false, "list lease prefixes"),
        P::ReserveLeaseNames => operator(false, "reserve lease names"),

        P::UseTemplate(template) => {
            let allowed = template.settings.allowed.as_ref();
            let is_listed = allowed.is_none_or(|allowed| user().is_some_and(|user| allowed.contains(user)));
            operator(is_listed, "use templates that are reserved for others")
        }
        P::ReadTemplateVariables => operator(false, "read variables of templates"),
        P::ChangeTemplate => operator(false, "change templates"),
        P::DeleteTemplate => operator(false, "delete templates"),

        P::ManageSecrets(SecretOwner::Templates) => operator(false, "manage the secrets of templates"),
        P::ManageSecrets(SecretOwner::User(id, name)) => {
            let is_own = user().is_some_and(|user| user.id == *id && user.name == *name);
            only(is_own, &|| format!("only {name} may use the secrets of {name}"))
        }

        P::ReadUser(name) => admin(is_user(name), "read other users"),
        P::CreateUser => admin(false, "create users"),
        P::DeleteUser => admin(false, "delete users"),
        P::SetPassword(name) => {
            admin(is_user(name), "change another user's password")?;
            // A token would otherwise outlive itself through the logins with that password.
            admin(
                user().is_some_and(|user| user.password_hash.is_some()),
                "set its first password",
            )
        }
        P::SetQuota => admin(false, "change quotas"),
        P::SetRoleOrGroups => admin(false, "change roles or groups"),

        P::ListTokens(owner) => admin(owner.is_some_and(is_user), "list tokens of other users"),
        P::CreateToken(subject) => match subject {
            Subject::User(name) => admin(is_user(name), "create tokens for other users"),
            Subject::Agent(_) => operator(false, "create tokens for agents"),
            Subject::Join(JoinScope::Agent { .. }) => operator(false, "create join tokens for agents"),
            Subject::Join(JoinScope::Node) => admin(false, "create join tokens for nodes"),
            Subject::Join(JoinScope::ReplacingNode(_) | JoinScope::ReplacingAgent(_)) => {
                admin(false, "replace machines")
            }
            Subject::Join(JoinScope::Console) => admin(false, "create links that log in as an admin"),
        },
        P::CreatePermanentToken(subject) => {
            operator(false, "create tokens that outlive its own")?;
            // The cluster does not learn that a provider has locked an account.
            let has_provider = |name| state.user(name).is_some_and(|user| user.account.is_some());
            only(
                !matches!(subject, Subject::User(name) if has_provider(name)),
                &|| {
                    "users of an identity provider have no permanent tokens; give a service a local user"
                        .to_owned()
                },
            )
        }
        P::RevokeToken(subject) => {
            let is_own = match subject {
                Some(Subject::User(name)) => is_user(name),
                // Not the agent itself, because a stolen token could end the connection of the leading replica.
                Some(Subject::Agent(_)) => role >= Role::Operator,
                Some(Subject::Join(_)) | None => false,
            };
            admin(is_own, "revoke tokens of other users")
        }

        P::ManageProviders => admin(false, "manage identity providers"),

        P::ReadMetricHistory => operator(false, "read the metrics of the cluster"),
        P::TransferLeadership => operator(false, "transfer the leadership"),
        P::RemoveMember => admin(false, "remove members"),
        P::TakeBackup => admin(false, "take backups"),
        P::ReadRecoveryKey => admin(false, "read the recovery key"),
        P::ManageCluster => admin(false, "manage the settings and keys of the cluster"),
        P::Unfreeze => admin(false, "end the wait after a restore"),
        P::ConfirmAccounts => admin(false, "confirm the accounts after a restore"),
    }
}
