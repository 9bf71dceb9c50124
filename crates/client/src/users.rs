//! Calls for users.

#[cfg(doc)]
use regent_types::Code;
use regent_types::UserName;
use regent_types::auth::{
    CreateUser, PatchQuota, Quota, Role, SetGroups, SetPassword, SetRole, User, UserList,
};
use reqwest::Method;

use crate::page::{Page, fetch_all};
use crate::request::ApiRequest;
use crate::{Client, Error};

impl Client {
    /// Creates a user.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins; [`Code::AlreadyExists`]; [`Code::InvalidRequest`] for a password
    /// that is too short.
    pub async fn create_user(&self, user: &CreateUser) -> Result<User, Error> {
        self.fetch(ApiRequest::post(["users"]).body(user)).await
    }

    /// Returns one page of the users, in alphabetical order.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for agents.
    pub async fn users(&self, page: &Page) -> Result<UserList, Error> {
        self.fetch(ApiRequest::get(["users"]).query(page.query())).await
    }

    /// Returns all users.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for agents.
    pub async fn all_users(&self) -> Result<Vec<User>, Error> {
        fetch_all(|page| async move {
            let list = self.users(&page).await?;
            Ok((list.users, list.next_cursor))
        })
        .await
    }

    /// Deletes a user with their tokens and leases, and stops their sessions.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins; [`Code::UserNotFound`]; [`Code::WrongState`] for the last admin.
    pub async fn delete_user(&self, name: &UserName) -> Result<(), Error> {
        self.send(ApiRequest::delete(["users", name.as_str()]))
            .await
            .map(drop)
    }

    /// Changes the password of a user.
    ///
    /// # Errors
    /// [`Code::Forbidden`] if the current password is wrong, or a caller other than an admin names another user;
    /// [`Code::UserNotFound`].
    pub async fn set_password(&self, name: &UserName, password: &SetPassword) -> Result<(), Error> {
        self.send(ApiRequest::put(["users", name.as_str(), "password"]).body(password))
            .await
            .map(drop)
    }

    /// Changes the role of a user, also for their existing tokens.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins; [`Code::UserNotFound`]; [`Code::WrongState`] for the last admin.
    pub async fn set_role(&self, name: &UserName, role: Role) -> Result<User, Error> {
        self.fetch(ApiRequest::put(["users", name.as_str(), "role"]).body(&SetRole { role }))
            .await
    }

    /// Replaces the groups of a user.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins; [`Code::UserNotFound`].
    pub async fn set_groups(&self, name: &UserName, groups: Vec<String>) -> Result<User, Error> {
        self.fetch(ApiRequest::put(["users", name.as_str(), "groups"]).body(&SetGroups { groups }))
            .await
    }

    /// Changes some limits of a user, and keeps the others.
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins; [`Code::UserNotFound`].
    pub async fn patch_quota(&self, name: &UserName, patch: &PatchQuota) -> Result<User, Error> {
        self.fetch(ApiRequest::new(Method::PATCH, ["users", name.as_str(), "quota"]).body(patch))
            .await
    }

    /// Replaces all limits for the sum over all sessions of a user.
    ///
    /// ```no_run
    /// # async fn example(client: regent_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use regent_client::types::auth::Quota;
    ///
    /// let quota = Quota { sessions: Some(5), ..Quota::default() };
    /// client.set_quota(&"alice".parse()?, &quota).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Code::Forbidden`] for callers other than admins; [`Code::UserNotFound`].
    pub async fn set_quota(&self, name: &UserName, quota: &Quota) -> Result<(), Error> {
        self.send(ApiRequest::put(["users", name.as_str(), "quota"]).body(quota))
            .await
            .map(drop)
    }
}
