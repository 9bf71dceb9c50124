//! Serves `/users`: accounts, passwords, roles, groups and quotas.
//!
//! Most operations require the role admin. Users can read their own account and change their own password.

use axum::http::StatusCode;
use axum::response::Response;
use regent_node::api::error::{ApiError, Result, find};
use regent_node::api::openapi::{ReadProblems, WriteProblems};
use regent_node::api::paging::Keys;
use regent_node::api::query::{Name, NoQuery, Query, Read};
use regent_node::api::{response, validate};
use regent_node::auth::login_limiter::LOGIN_LIMITER;
use regent_node::auth::passwords;
use regent_node::request::{Committed, ReadRequest, WriteRequest};
use regent_state::operation::{ChangeQuota, ChangeUser, CreateUser, Guarded};
use regent_state::record::{self, Role};
use regent_state::{Operation, Permission, Record as _};
use regent_types::agent::AllocatedResources;
use regent_types::{Cpu, Memory, Principal, UserName, auth as api};

use crate::search::Search;
use crate::unchanged::{self, Unchanged};

/// Password length in characters. The maximum bounds the work of hashing.
const PASSWORD_CHARS: std::ops::RangeInclusive<usize> = 8..=256;

regent_node::list_query! {
    /// Query of `GET /users`.
    pub(super) struct ListUsers {
        /// Only users with this text in their name, role, display name, provider or a group.
        #[serde(default)]
        #[param(value_type = Option<String>, max_length = 256)]
        search: Search,
    }
}

/// List users
///
/// Sorted by user name. Admins see all users; others see only themselves.
#[utoipa::path(get, path = "/api/v1/users", tag = "users", operation_id = "listUsers",
    params(ListUsers),
    responses((status = 200, description = "One page", body = api::UserList), ReadProblems))]
pub(super) async fn list(request: ReadRequest, Query(query): Query<ListUsers>) -> Result<Response> {
    let page = query.page("users")?;
    let snapshot = request.view(query.read()).await?;
    snapshot.caller.user()?;
    let users = snapshot.state().users();
    let records = |keys: Keys<'_>| {
        let found = users.range::<_, str>(keys).map(|(_, user)| user);
        found.filter(|user| {
            snapshot.may(Permission::ReadUser(&user.name)) && query.search.matches(searched_texts(user))
        })
    };
    let (records, total, next_cursor) =
        page.take(None, records, |user| user.name.to_string(), |user| user.memory());
    let users = records
        .into_iter()
        .map(|user| view_with_disk(snapshot.state(), user))
        .collect();
    Ok(snapshot.json(&api::UserList {
        users,
        total,
        next_cursor,
    }))
}

fn searched_texts(user: &record::User) -> impl Iterator<Item = &str> {
    let of_account = user.account.iter().flat_map(|account| {
        [
            account.provider.as_str(),
            account.display_name.as_deref().unwrap_or_default(),
        ]
    });
    let own = [user.name.as_str(), user.role.as_str()].into_iter();
    own.chain(of_account)
        .chain(user.groups.iter().map(String::as_str))
}

/// Create a user
///
/// Requires the role admin.
#[utoipa::path(post, path = "/api/v1/users", tag = "users", operation_id = "createUser",
    request_body = api::CreateUser,
    params(("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~][ -~]{0,127}$", description = "Makes retries safe: for 24 h, the same key returns the original result")),
    responses((status = 201, description = "The user", body = api::User), WriteProblems))]
pub(super) async fn create(_: NoQuery, request: WriteRequest) -> Result<Response> {
    request.authorize(Permission::CreateUser)?;
    let body: api::CreateUser = request.json()?;
    let role = validate::role(body.role)?;
    let quota = validate::quota("quota.", &body.quota)?;
    let mut password_hash = None;
    if let Some(password) = body.password {
        check_password(&password)?;
        password_hash = Some(passwords::hash(&request.caller.principal, password).await?);
    }
    let operation = CreateUser {
        name: body.username,
        password_hash,
        role,
        quota,
    };
    let done = request.propose(Operation::CreateUser(operation)).await?;
    let record = done.record::<record::User>()?;
    Ok(response::record(
        StatusCode::CREATED,
        done.revision,
        record.changed,
        &view(record),
    ))
}

/// Delete a user
///
/// Revokes the user's tokens, releases their leases and terminates their sessions. `unchangedSince` also covers those. Requires the role admin.
#[utoipa::path(delete, path = "/api/v1/users/{name}", tag = "users", operation_id = "deleteUser",
    params(("name" = UserName, Path, description = "User name"), Unchanged),
    responses((status = 204, description = "The user was deleted"), WriteProblems))]
pub(super) async fn delete(
    Name(name): Name<UserName>,
    Query(query): Query<Unchanged>,
    request: WriteRequest,
) -> Result<Response> {
    let done = unchanged::propose(&request, Guarded::DeleteUser { name }, query.unchanged_since).await?;
    Ok(response::no_content(done.revision))
}

/// Change a user
///
/// Changes the role, limits of the quota, and the password together, or nothing. Each has the effects of its own request. Missing fields
/// keep their values. Requires the role admin.
#[utoipa::path(patch, path = "/api/v1/users/{name}", tag = "users", operation_id = "updateUser",
    request_body = api::PatchUser,
    params(("name" = UserName, Path, description = "User name"), Unchanged),
    responses((status = 200, description = "The user", body = api::User), WriteProblems))]
pub(super) async fn patch(
    Name(name): Name<UserName>,
    Query(query): Query<Unchanged>,
    request: WriteRequest,
) -> Result<Response> {
    request.authorize(Permission::SetRoleOrGroups)?;
    let body: api::PatchUser = request.json()?;
    let mut operation = ChangeUser {
        name,
        unchanged_since: query.unchanged_since,
        role: body.role.map(validate::role).transpose()?,
        quota: body
            .quota
            .map(|patch| quota_change("quota.", None, patch))
            .transpose()?,
        password_hash: None,
    };
    if let Some(password) = body.password {
        if request.caller.principal == Principal::User(operation.name.clone()) {
            let message =
                "is your own; change it with PUT /users/{name}/password, which asks for the current one";
            return Err(ApiError::field("password", message));
        }
        check_password(&password)?;
        operation.password_hash = Some(passwords::hash(&request.caller.principal, password).await?);
    }
    user_reply(&request.propose(Operation::ChangeUser(operation)).await?)
}

/// Change a password
///
/// Revokes the tokens from the user's logins and the tokens created with them, or all of the user's tokens with
/// `revokeTokens`. Users must provide their current password; admins can change any other user's password
/// without it.
#[utoipa::path(put, path = "/api/v1/users/{name}/password", tag = "users", operation_id = "setUserPassword",
    request_body = api::SetPassword,
    params(("name" = UserName, Path, description = "User name")),
    responses((status = 204, description = "The password was changed"), WriteProblems))]
pub(super) async fn set_password(
    Name(name): Name<UserName>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    let body: api::SetPassword = request.json()?;
    check_password(&body.password)?;
    let caller = &request.caller;
    let view = request.api.read().await?;
    caller.authorize(&view.state, Permission::SetPassword(&name))?;
    let user = find::<record::User>(&view.state, &name)?;
    if caller.principal == Principal::User(name.clone()) {
        // A stolen token must not suffice to lock the user out.
        let current = user.password_hash.clone();
        if current.is_some() {
            let given = body.current_password.ok_or_else(|| {
                ApiError::field("currentPassword", "is required to change your own password")
            })?;
            let attempt = LOGIN_LIMITER.begin(name.as_str(), None, std::time::Instant::now())?;
            if !passwords::verify(&request.caller.principal, given, current).await? {
                return Err(ApiError::forbidden("the current password is wrong"));
            }
            attempt.discard();
        }
    }
    let password_hash = passwords::hash(&request.caller.principal, body.password).await?;
    let done = request
        .propose(Operation::SetPassword {
            name,
            password_hash,
            revoke_tokens: body.revoke_tokens,
        })
        .await?;
    Ok(response::no_content(done.revision))
}

/// Get the default quota
///
/// Requires the role admin.
#[utoipa::path(get, path = "/api/v1/cluster/default-quota", tag = "users", operation_id = "getDefaultQuota",
    params(Read),
    responses((status = 200, description = "The quota", body = api::Quota), ReadProblems))]
pub(super) async fn get_default_quota(request: ReadRequest, Query(read): Query<Read>) -> Result<Response> {
    let snapshot = request.view(read).await?;
    snapshot.authorize(Permission::ManageCluster)?;
    Ok(snapshot.json(&view_quota(snapshot.state().default_quota())))
}

/// Set the default quota
///
/// Its limits apply to each user with the role `user` whose own quota lacks them. Running sessions continue. Requires the role
/// admin.
#[utoipa::path(put, path = "/api/v1/cluster/default-quota", tag = "users", operation_id = "setDefaultQuota",
    request_body = api::Quota,
    responses((status = 204, description = "The quota was set"), WriteProblems))]
pub(super) async fn set_default_quota(_: NoQuery, request: WriteRequest) -> Result<Response> {
    let quota = validate::quota("", &request.json::<api::Quota>()?)?;
    let done = request.propose(Operation::SetDefaultQuota(quota)).await?;
    Ok(response::no_content(done.revision))
}

/// Change limits of the default quota
///
/// Missing fields keep their limits; `null` removes one. Requires the role admin.
#[utoipa::path(patch, path = "/api/v1/cluster/default-quota", tag = "users", operation_id = "updateDefaultQuota",
    request_body = api::PatchQuota,
    responses((status = 204, description = "The quota was changed"), WriteProblems))]
pub(super) async fn patch_default_quota(_: NoQuery, request: WriteRequest) -> Result<Response> {
    request.authorize(Permission::ManageCluster)?;
    let change = quota_change("", None, request.json()?)?;
    let done = request.propose(Operation::ChangeQuota(change)).await?;
    Ok(response::no_content(done.revision))
}

/// Change limits of a user's quota
///
/// Missing fields keep their limits. `null` removes the user's own limit, so that the default applies. Requires the role admin.
#[utoipa::path(patch, path = "/api/v1/users/{name}/quota", tag = "users", operation_id = "updateUserQuota",
    request_body = api::PatchQuota,
    params(("name" = UserName, Path, description = "User name")),
    responses((status = 200, description = "The user", body = api::User), WriteProblems))]
pub(super) async fn patch_quota(
    Name(name): Name<UserName>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    request.authorize(Permission::SetQuota)?;
    let change = quota_change("", Some(name), request.json()?)?;
    user_reply(&request.propose(Operation::ChangeQuota(change)).await?)
}

/// `prefix` precedes the names of fields in errors.
fn quota_change(prefix: &str, user: Option<UserName>, patch: api::PatchQuota) -> Result<ChangeQuota> {
    let named = validate::quota(prefix, &patch.applied_to(api::Quota::default()))?;
    Ok(ChangeQuota {
        user,
        sessions: patch.sessions.map(|_| named.sessions),
        cpu: patch.cpu.map(|_| named.cpu),
        memory: patch.memory.map(|_| named.memory),
        disk: patch.disk.map(|_| named.disk),
        gpu: patch.gpu.map(|_| named.gpu),
    })
}

/// Set a user's quota
///
/// Limits the resources of all the user's sessions together. A missing field means no limit. Requires the role
/// admin.
#[utoipa::path(put, path = "/api/v1/users/{name}/quota", tag = "users", operation_id = "setUserQuota",
    request_body = api::Quota,
    params(("name" = UserName, Path, description = "User name")),
    responses((status = 200, description = "The user", body = api::User), WriteProblems))]
pub(super) async fn set_quota(
    Name(name): Name<UserName>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    let body: api::Quota = request.json()?;
    let quota = validate::quota("", &body)?;
    let done = request.propose(Operation::SetQuota { name, quota }).await?;
    user_reply(&done)
}

/// Set a user's role
///
/// Applies to the user's existing tokens immediately. For the user of an identity provider, sets the maximum of what its rules
/// grant; `admin` lifts it. Answers 409 for the last local admin, and for an attempt to exceed those rules. Requires the role admin.
#[utoipa::path(put, path = "/api/v1/users/{name}/role", tag = "users", operation_id = "setUserRole",
    request_body = api::SetRole,
    params(("name" = UserName, Path, description = "User name")),
    responses((status = 200, description = "The user", body = api::User), WriteProblems))]
pub(super) async fn set_role(
    Name(name): Name<UserName>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    let role = validate::role(request.json::<api::SetRole>()?.role)?;
    user_reply(&request.propose(Operation::SetRole { name, role }).await?)
}

/// Set a user's groups
///
/// Replaces all groups. Applies to the user's existing tokens immediately. Answers 409 for users of an identity provider.
/// Requires the role admin.
#[utoipa::path(put, path = "/api/v1/users/{name}/groups", tag = "users", operation_id = "setUserGroups",
    request_body = api::SetGroups,
    params(("name" = UserName, Path, description = "User name")),
    responses((status = 200, description = "The user", body = api::User), WriteProblems))]
pub(super) async fn set_groups(
    Name(name): Name<UserName>,
    _: NoQuery,
    request: WriteRequest,
) -> Result<Response> {
    request.authorize(Permission::SetRoleOrGroups)?;
    let groups = request.json::<api::SetGroups>()?.groups.into_iter().collect();
    user_reply(&request.propose(Operation::SetGroups { name, groups }).await?)
}

fn user_reply(done: &Committed) -> Result<Response> {
    let record = done.record::<record::User>()?;
    Ok(response::record(
        StatusCode::OK,
        done.revision,
        record.changed,
        &view(record),
    ))
}

fn check_password(password: &str) -> Result<()> {
    if PASSWORD_CHARS.contains(&password.chars().count()) {
        Ok(())
    } else {
        Err(ApiError::field("password", "must have 8 to 256 characters"))
    }
}

/// Converts a user, without the password hash.
pub(super) fn view(record: &record::User) -> api::User {
    let account = record.account.as_ref();
    api::User {
        username: record.name.clone(),
        id: record.id,
        role: role(record.role),
        groups: record.groups.iter().cloned().collect(),
        provider: account.map(|account| account.provider.clone()),
        subject: account.map(|account| account.subject.clone()),
        max_role: account
            .and_then(|account| account.max_role)
            .filter(|max| *max != Role::Admin)
            .map(|max| max.as_str().to_owned()),
        display_name: account.and_then(|account| account.display_name.clone()),
        quota: view_quota(record.quota),
        own_quota: view_quota(record.quota),
        used: allocated(record.used),
        created_at: record.created_at.into(),
    }
}

fn view_quota(quota: record::Quota) -> api::Quota {
    api::Quota {
        sessions: quota.sessions,
        cpu: quota.cpu.map(Cpu),
        memory: quota.memory.map(Memory),
        disk: quota.disk.map(Memory),
        gpu: quota.gpu,
    }
}

/// Adds the default quota and the disk space that counts against a quota, which are not in the user's record.
pub(super) fn view_with_disk(state: &regent_state::State, user: &record::User) -> api::User {
    let mut shown = view(user);
    shown.quota = view_quota(state.quota_of(user));
    shown.used.disk = shown.quota.disk.map(|_| Memory::rounded(state.disk_of(user)));
    shown
}

pub(super) fn role(role: Role) -> api::Role {
    match role {
        Role::Agent => api::Role::Agent,
        Role::User => api::Role::User,
        Role::Operator => api::Role::Operator,
        Role::Admin => api::Role::Admin,
    }
}

/// Returns the users and the groups of an audience.
pub(super) fn names(audience: Option<&record::Audience>) -> (Vec<UserName>, Vec<String>) {
    let record::Audience { users, groups } = audience.cloned().unwrap_or_default();
    (users.into_keys().collect(), groups.into_iter().collect())
}

/// Like [`names`], without those that would seem to admit a later user of that name.
pub(super) fn current_names(
    audience: Option<&record::Audience>,
    state: &regent_state::State,
) -> (Vec<UserName>, Vec<String>) {
    let (mut users, groups) = names(audience);
    users.retain(|name| !audience.is_some_and(|audience| audience.excludes_namesake(name, state)));
    (users, groups)
}

pub(super) fn allocated(usage: record::Usage) -> AllocatedResources {
    AllocatedResources {
        sessions: usage.sessions,
        stopped: usage.stopped,
        cpu: Cpu(usage.cpu),
        memory: Memory(usage.memory),
        gpu: usage.gpu,
        disk: None,
    }
}
